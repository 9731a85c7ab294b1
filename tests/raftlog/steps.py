"""Drives a single Raft node step by step."""

from raftlog.config import Config
from raftlog.messages import Entry, HardState, Membership, Message
from raftlog.node import RawNode
from raftlog.storage import MemoryStorage

TRIO = Membership(voters=(1, 2, 3))


def follower(*terms: int, term: int = 1, commit: int = 0) -> tuple[RawNode, MemoryStorage]:
    storage = MemoryStorage(TRIO)
    storage.append([Entry(index, number, 0, b"x") for index, number in enumerate(terms, 1)])
    storage.set_hard_state(HardState(term, 0, commit))
    return RawNode(Config(id=3), storage), storage


def carry_out(node: RawNode, storage: MemoryStorage) -> list[Message]:
    """Process one `Ready` and return the messages that it sends."""
    ready = node.ready()
    if ready.snapshot is not None:
        storage.apply_snapshot(ready.snapshot)
    storage.append(ready.entries)
    if ready.hard_state is not None:
        storage.set_hard_state(ready.hard_state)
    node.advance(ready)
    return [*ready.messages, *ready.messages_after]
