"""All replicated commands, and how they are encoded. A log entry carries them to a state machine.

A command is encoded once, by the node that received the client's frame. The same bytes travel to
the leader, into the log and to every replica. Tags are part of the storage format: never reuse one.
Add fields only at the end, and with a default.

    10-29  queues and consumers       (every shard)
    30-39  upkeep of a shard          (every shard, proposed by its leader)
    40-49  sessions                   (shard 0)
    50-59  topology                   (shard 0)
    60-69  the cluster's nodes        (shard 0)
    70-77  locks                      (every shard but 0; up to 89 reserved)
    90-99  cache                      (every shard but 0; up to 109 reserved)
    110-119  results                  (every shard but 0)
    120-129  users and security       (shard 0)
    130-139  history of tasks         (every shard)

Each service defines its commands in a module of its own. This module hands on all their names.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final, TypeAlias

import msgspec

from broker.wire.access import *
from broker.wire.base import *
from broker.wire.cache import *
from broker.wire.keys import *
from broker.wire.locks import *
from broker.wire.metadata import *
from broker.wire.queues import *
from broker.wire.results import *
from broker.wire.tasks import *

QueueCommand: TypeAlias = MessageCommand | KeyCommand | UpkeepCommand
_MetadataCommand: TypeAlias = SessionCommand | TopologyCommand | ClusterCommand | AccessCommand
_ServiceCommand: TypeAlias = QueueCommand | ResultCommand | LockCommand | CacheCommand | TaskCommand
AnyCommand: TypeAlias = _ServiceCommand | _MetadataCommand | ResultUpkeep

COMMANDS: Final[Mapping[type[ClientOperation], type[Command]]] = {
    **METADATA_CHANGES,
    **ACCESS_CHANGES,
    **QUEUE_CHANGES,
    **RESULT_CHANGES,
    **LOCK_CHANGES,
    **CACHE_CHANGES,
}
"""Operation -> the command that has its fields."""


def command_for(operation: ClientOperation, caller: Any, **others: Any) -> Command:
    """Return the command that an operation becomes. The arguments are those of `converted`."""
    return converted(COMMANDS[type(operation)], operation, caller, **others)


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyCommand] = msgspec.msgpack.Decoder(AnyCommand)


def encode(command: Command) -> bytes:
    """Return the bytes of a command, as they are in an entry."""
    return _encoder.encode(command)


def decode(data: bytes | memoryview) -> AnyCommand:
    """Return the command in these bytes. Raise `msgspec.DecodeError` if there is none."""
    return _decoder.decode(data)


def encode_arguments(arguments: Arguments) -> bytes:
    """Return the bytes of an arguments table. Its size limit counts these bytes."""
    return _encoder.encode(arguments)


# --- All answers that a node can send to a client ---


_SessionAnswer: TypeAlias = Welcome | Denied | Resync | Beat
_OperationAnswer: TypeAlias = Confirmed | Replied | RefusedAnswer | Fetched
_News: TypeAlias = MessageDelivery | Cancelled | Stored | LockNews | Invalidated | TasksRevoked
AnyAnswer: TypeAlias = _SessionAnswer | _OperationAnswer | _News


# --- The data of one log entry: a batch of commands, and where each of them ends ---
#
#     0      1        4          8            16              16 + 4 * count
#     +------+--------+----------+------------+---------------+------------------+
#     | 0x01 | 0 0 0  | count u32| now_ms u64 | end u32 ...   | command ...      |
#     +------+--------+----------+------------+---------------+------------------+
#
# All numbers are little-endian. `end[i]` counts from the first byte of the first command. The
# leader sets `now_ms` (Unix time in ms).
#
# With the offsets, one command can be read without the others. So the body of a message can be
# found by the message's id alone.


FORMAT = 1
OFFSET_BITS = 20
COMMANDS_MAX = 1 << OFFSET_BITS
_OFFSET_MASK = COMMANDS_MAX - 1
_HEAD = struct.Struct("<BxxxIQ")
TABLE_START = _HEAD.size
"""Where the offset table of an entry begins."""


def command_id(index: int, offset: int) -> int:
    """The id of the command at `offset` of the entry at `index`; ids grow with the log."""
    return index << OFFSET_BITS | offset


def last_id(index: int) -> int:
    """The highest id that a command in the entries up to `index` can have."""
    return command_id(index + 1, 0) - 1


def index_of(id: int) -> int:
    """The entry that carried the command with this id."""
    return id >> OFFSET_BITS


def offset_of(id: int) -> int:
    """The place within its entry of the command with this id."""
    return id & _OFFSET_MASK


class BatchError(ValueError):
    """The bytes of an entry are not a batch of commands."""


def encode_batch(now_ms: int, commands: Sequence[bytes]) -> bytes:
    """Return the data of an entry with 1 to `COMMANDS_MAX` encoded commands."""
    count = len(commands)
    assert 0 < count <= COMMANDS_MAX
    ends = struct.pack(f"<{count}I", *accumulate(map(len, commands)))
    return b"".join((_HEAD.pack(FORMAT, count, now_ms), ends, *commands))


def table_bytes(head: bytes) -> int:
    """Return where the commands begin, from the first `TABLE_START` bytes of an entry.

    Raise `BatchError` if these bytes do not begin a batch.
    """
    if len(head) < TABLE_START or head[0] != FORMAT:
        raise BatchError(f"{len(head)} bytes are not the beginning of a batch of format {FORMAT}")
    count: int = _HEAD.unpack_from(head)[1]
    return TABLE_START + 4 * count


def command_ends(head: bytes) -> tuple[int, ...]:
    """Return the offset table. `head` must have as many bytes as `table_bytes` says."""
    count = (table_bytes(head) - TABLE_START) // 4
    return struct.unpack_from(f"<{count}I", head, TABLE_START)


class Batch:
    """The data of an entry: `now_ms`, `count` and the commands, or the bytes of each."""

    __slots__ = ("_ends", "_start", "_view", "count", "now_ms")

    def __init__(self, data: bytes) -> None:
        """Raise `BatchError` when `data` is not a batch."""
        if len(data) < _HEAD.size or data[0] != FORMAT:
            raise BatchError(f"an entry of {len(data)} bytes is not a batch of format {FORMAT}")
        _, self.count, self.now_ms = _HEAD.unpack_from(data)
        self._start = _HEAD.size + 4 * self.count
        if len(data) < self._start:
            raise BatchError(f"a batch of {self.count} commands in {len(data)} bytes")
        self._ends = struct.unpack_from(f"<{self.count}I", data, _HEAD.size)
        if self._start + (self._ends[-1] if self.count else 0) != len(data):
            raise BatchError("a batch's offsets and its length disagree")
        self._view = memoryview(data)

    def commands(self) -> list[AnyCommand]:
        """Return all commands. Raise `msgspec.DecodeError` if one cannot be read."""
        view, decoded = self._view[self._start :], _decoder.decode
        return [decoded(view[begin:end]) for begin, end in pairwise((0, *self._ends))]

    def command(self, offset: int) -> memoryview:
        """Return the bytes of one command, without copying them."""
        begin = self._ends[offset - 1] if offset else 0
        return self._view[self._start + begin : self._start + self._ends[offset]]
