"""Measures the size of a node's simulated disk."""

from raftlog.memory_store import MemoryStore


def stored_bytes(store: MemoryStore) -> int:
    total = 0
    for group in store.storages.values():
        total += sum(len(entry.data) for entry in group._entries.values())
        total += sum(map(len, group._bodies.values()))
        total += sum(len(chunk) for chunks in group._chunks.values() for chunk in chunks.values())
    return total
