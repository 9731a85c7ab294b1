"""Sends copies of entries and bodies to a node that repairs its data directory.

The repairing node checks each copy against what is left of its own records before it takes the
copy; see docs/internals/storage.md. If a record is missing or damaged on this node too, the
answer omits the record, because another node may have it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from broker.cluster.cluster import Cluster
from broker.cluster.peers import RemoteNode
from broker.shard.shard import has_commands
from broker.wire.commands import Batch, index_of, offset_of
from broker.wire.peers import EntryPart, EntryPull
from raftlog.errors import Compacted, Unavailable
from raftlog.messages import Entry
from raftlog.storage import GroupStorage
from raftlog.store_errors import CorruptRecord

T = TypeVar("T")

PART_BYTES = 1 << 20
"""Size of the data in one answer. One entry always fits, however large."""


class RepairSource:
    """Answers `EntryPull`, a request for copies."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def lend(self, peer: RemoteNode, pull: EntryPull) -> None:
        """Send the requested records that this node has, up to the size of one part."""
        shard = self._cluster.shards.get(pull.group)
        if shard is None:
            return
        storage = shard.storage
        if storage.incarnation != pull.incarnation:
            self._cluster.counters.other_incarnation += 1
            return
        part = EntryPart(pull.number, pull.group, [], [])
        size = 0
        for index in pull.entries:
            entry = self._entry(storage, pull.group, index)
            if entry is not None:
                part.entries.append(entry)
                size += len(entry.data)
            if size >= PART_BYTES:
                break
        for id in pull.bodies:
            if size >= PART_BYTES:
                break
            body = self._body(storage, pull.group, id)
            if body is not None:
                part.bodies.append((id, body))
                size += len(body)
        self._cluster.log(
            f"sends {len(part.entries)} entries and {len(part.bodies)} bodies of shard "
            f"{pull.group} to node {peer.node}, which is repairing its data directory"
        )
        peer.records.append(part)

    def _entry(self, storage: GroupStorage, group: int, index: int) -> Entry | None:
        return self._read(f"entry {index} of shard {group}", lambda: storage.entry(index))

    def _body(self, storage: GroupStorage, group: int, id: int) -> bytes | None:
        """Return a body from the table of bodies, or from its entry.

        The bytes are the same, unless a removed task was trimmed. The receiver checks that.
        """
        body = self._read(f"body {id} of shard {group}", lambda: storage.body(id))
        if body is not None:
            return body
        entry = self._entry(storage, group, index_of(id))
        if entry is None or not has_commands(entry):
            return None
        batch = Batch(entry.data)
        return bytes(batch.command(offset_of(id))) if offset_of(id) < batch.count else None

    def _read(self, what: str, read: Callable[[], T]) -> T | None:
        """Return a record; None if it is not here, or damaged.

        A request for a copy is no reason to stop: this record serves no client here.
        """
        try:
            return read()
        except (Compacted, Unavailable):
            return None
        except CorruptRecord as error:
            self._cluster.counters.damaged_records += 1
            self._cluster.log(f"cannot send a copy of {what}: {error}")
            return None
