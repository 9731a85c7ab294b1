"""Replaces the log entries of a new backup with the state that they lead to.

The log after a node's checkpoint still has acknowledged messages, forgotten results and erased
runs. A backup must not, because it is kept for much longer. The entries therefore go to a temporary
file, and the backup gets a later checkpoint and only those bodies that are still needed. Blocks of
archived results go there too, because only that state shows which of their results are deleted.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import IO, Final

import msgspec

from broker.backup.file_format import BackupEnd, ShardEnd
from broker.backup.restored_state import bodies_in_entries, replay_shard
from broker.core.cluster.backup import (
    PART_BYTES,
    BackupPart,
    BodiesPart,
    CheckpointPart,
    EntriesPart,
)
from broker.services.results.archive.erasure import block_rewrites
from broker.services.results.machine import ResultMachine
from broker.wire.commands import last_id
from broker.wire.results import ResultsSeal


class _CommandHead(msgspec.Struct, array_like=True):
    tag: int


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_head: Final = msgspec.msgpack.Decoder(_CommandHead).decode


def _is_result_block(command: bytes) -> bool:
    return _decode_head(command).tag == ResultsSeal.__struct_config__.tag


class LogSpool:
    """Keeps the fetched parts that may contain deleted data out of a backup."""

    def __init__(self, file: IO[bytes], write: Callable[[BackupPart], None], version: str) -> None:
        """Spool to an empty `file`. `write` adds a part to the backup of nodes with `version`."""
        self._file, self._write, self._version = file, write, version
        self._extents: dict[tuple[type, int], list[tuple[int, int]]] = {}

    def add(self, part: BackupPart) -> None:
        """Write or spool a fetched part. All must be added before `compact` is called."""
        if isinstance(part, BodiesPart):
            blocks = {id: body for id, body in part.bodies if _is_result_block(body)}
            self._write(BodiesPart(part.shard, [e for e in part.bodies if e[0] not in blocks]))
            part = BodiesPart(part.shard, list(blocks.items()))
        extent = self._file.tell(), self._file.write(_encode(part))
        self._extents.setdefault((type(part), part.shard), []).append(extent)

    def parts[Part: (CheckpointPart, BodiesPart, EntriesPart)](
        self, kind: type[Part], shard: int
    ) -> Iterator[Part]:
        for offset, length in self._extents.get((kind, shard), ()):
            self._file.seek(offset)
            yield msgspec.msgpack.decode(self._file.read(length), type=kind)

    def compact(self, end: BackupEnd) -> BackupEnd:
        """Write each shard's state at the cut-off, and return the record that refers to it.

        Raises `CorruptBackup` or `FormatTooNew` if the entries cannot be replayed.
        """
        shards = [self._compact_shard(end, each) for each in end.shards]
        return BackupEnd(end.until_ms, shards)

    def _compact_shard(self, end: BackupEnd, shard: ShardEnd) -> ShardEnd:
        replay, number = replay_shard(self, end, shard, self._version), shard.shard
        state, index = replay.machine.snapshot(), replay.index
        for chunk, at in enumerate(range(0, len(state), PART_BYTES)):
            data = state[at : at + PART_BYTES]
            self._write(CheckpointPart(number, index, replay.term, chunk, data))
        needed = replay.machine.ids_between(0, last_id(index))
        blocks = replay.machine[ResultMachine].blocks.by_id
        rewrites = block_rewrites(replay.machine)
        archived = (
            [(id, body) for id, body in part.bodies if id in blocks]
            for part in self.parts(BodiesPart, number)
        )
        logged = (bodies_in_entries(part, needed) for part in self.parts(EntriesPart, number))
        for bodies in filter(None, chain(archived, logged)):
            cleaned = [
                (id, rewrites[id](body) if id in blocks and blocks[id].vacant else body)
                for id, body in bodies
            ]
            self._write(BodiesPart(number, cleaned))
        return ShardEnd(number, index, index, index)
