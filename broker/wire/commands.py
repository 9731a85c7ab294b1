"""The union of all replicated commands, and their encoding in log entries.

A command is encoded once, by the node that received the client's frame. The same bytes are sent to
the leader, written to the log and replicated. Tags are part of the storage format, so never reuse a
tag. Add fields only at the end, and give them a default.

    10-29  queues and consumers       (every shard)
    30-39  shard maintenance          (every shard, proposed by its leader)
    40-49  sessions                   (shard 0)
    50-59  topology                   (shard 0)
    60-69  cluster membership         (shard 0)
    70-77  locks                      (every shard but 0; up to 89 reserved)
    90-99  cache                      (every shard but 0; up to 109 reserved)
    110-119  results                  (every shard but 0)
    120-129  users and security       (shard 0)
    130-139  task history             (every shard)
    140-     later additions to the groups above

Each service defines its commands in its own module, and this module collects them.
"""

import struct
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final

import msgspec

from broker.wire.access import *
from broker.wire.backups import BACKUP_CHANGES, BackupCommand
from broker.wire.base import *
from broker.wire.cache import *
from broker.wire.erasure import ErasureCommand
from broker.wire.keys import *
from broker.wire.locks import *
from broker.wire.metadata import *
from broker.wire.mutes import MuteSet
from broker.wire.queues import *
from broker.wire.results import *
from broker.wire.set_aside import Decline as Decline
from broker.wire.set_aside import SetAside as SetAside
from broker.wire.set_aside import SetAsideCommand
from broker.wire.set_aside import TaskPause as TaskPause
from broker.wire.tasks import *
from broker.wire.webhooks import WEBHOOK_CHANGES, WebhookCommand

QueueCommand = MessageCommand | KeyCommand | UpkeepCommand
_MetadataCommand = SessionCommand | TopologyCommand | ClusterCommand | AccessCommand
_ServiceCommand = QueueCommand | ResultCommand | LockCommand | CacheCommand | TaskCommand
_HealthCommand = WebhookCommand | MuteSet | BackupCommand
_OperatorCommand = SetAsideCommand | ErasureCommand | _HealthCommand
AnyCommand = _ServiceCommand | _MetadataCommand | ResultUpkeep | _OperatorCommand

COMMANDS: Final[Mapping[type[ClientOperation], type[Command]]] = {
    **METADATA_CHANGES,
    **ACCESS_CHANGES,
    **WEBHOOK_CHANGES,
    **BACKUP_CHANGES,
    **QUEUE_CHANGES,
    **RESULT_CHANGES,
    **LOCK_CHANGES,
    **CACHE_CHANGES,
}
"""Maps each operation to the command with the corresponding fields."""


def command_for(operation: ClientOperation, caller: Any, **others: Any) -> Command:
    """Build the command for an operation. See `convert_struct` for the arguments."""
    return convert_struct(COMMANDS[type(operation)], operation, caller, **others)


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyCommand] = msgspec.msgpack.Decoder(AnyCommand)


def encode(command: Command) -> bytes:
    """Encode a command as it is stored in a log entry."""
    return _encoder.encode(command)


def decode(data: bytes | memoryview) -> AnyCommand:
    """Decode a command. Raise `msgspec.DecodeError` if the data is invalid."""
    return _decoder.decode(data)


def encode_arguments(arguments: Arguments) -> bytes:
    """Encode an arguments table. The size limit for arguments applies to this encoding."""
    return _encoder.encode(arguments)


# --- Everything that a node can send to a client ----


_SessionAnswer = Welcome | Denied | Resync | Beat
_OperationAnswer = Confirmed | Replied | RefusedAnswer | Fetched
_News = MessageDelivery | Cancelled | Stored | LockNews | Invalidated | TasksRevoked
AnyAnswer = _SessionAnswer | _OperationAnswer | _News


# --- Log entry format: a batch of commands with an offset table ---
#
#     0      1        4          8            16              16 + 4 * count
#     +------+--------+----------+------------+---------------+------------------+
#     | 0x01 | 0 0 0  | count u32| now_ms u64 | end u32 ...   | command ...      |
#     +------+--------+----------+------------+---------------+------------------+
#
# All numbers are little-endian. `end[i]` is relative to the first byte of the first command. The
# leader sets `now_ms` (Unix time in ms).
#
# The offsets allow one command to be read without decoding the others, so a message body can be
# located from the message id alone.


FORMAT = 1
OFFSET_BITS = 20
COMMANDS_MAX = 1 << OFFSET_BITS
_OFFSET_MASK = COMMANDS_MAX - 1
_HEAD = struct.Struct("<BxxxIQ")
TABLE_START = _HEAD.size
"""Position of the offset table in an entry."""


def command_id(index: int, offset: int) -> int:
    """Return the id of the command at `offset` in entry `index`. Ids increase in log order."""
    return index << OFFSET_BITS | offset


def last_id(index: int) -> int:
    """Return the highest possible command id in the entries up to `index`."""
    return command_id(index + 1, 0) - 1


def index_of(id: int) -> int:
    """Return the index of the log entry that contains the command with this id."""
    return id >> OFFSET_BITS


def offset_of(id: int) -> int:
    """Return the position of the command with this id within its log entry."""
    return id & _OFFSET_MASK


class BatchError(ValueError):
    """The data of a log entry is not a valid batch of commands."""


def encode_batch(now_ms: int, commands: Sequence[bytes]) -> bytes:
    """Build the data of a log entry from 1 to `COMMANDS_MAX` encoded commands."""
    count = len(commands)
    assert 0 < count <= COMMANDS_MAX
    ends = struct.pack(f"<{count}I", *accumulate(map(len, commands)))
    return b"".join((_HEAD.pack(FORMAT, count, now_ms), ends, *commands))


def table_bytes(head: bytes) -> int:
    """Return the size of an entry's header and offset table.

    `head` must contain the first `TABLE_START` bytes of the entry. Raise `BatchError` if they are
    not a valid batch header.
    """
    if len(head) < TABLE_START or head[0] != FORMAT:
        raise BatchError(f"{len(head)} bytes are not the beginning of a batch of format {FORMAT}")
    count: int = _HEAD.unpack_from(head)[1]
    return TABLE_START + 4 * count


def command_ends(head: bytes) -> tuple[int, ...]:
    """Return an entry's offset table. `head` must be at least `table_bytes(head)` long."""
    count = (table_bytes(head) - TABLE_START) // 4
    return struct.unpack_from(f"<{count}I", head, TABLE_START)


class Batch:
    """A parsed log entry, which gives access to its timestamp and its commands."""

    __slots__ = ("_ends", "_start", "_view", "count", "now_ms")

    def __init__(self, data: bytes) -> None:
        """Parse `data`. Raise `BatchError` if it is not a valid batch."""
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
        """Decode all commands. Raise `msgspec.DecodeError` if any command is invalid."""
        view, decoded = self._view[self._start :], _decoder.decode
        return [decoded(view[begin:end]) for begin, end in pairwise((0, *self._ends))]

    def command(self, offset: int) -> memoryview:
        """Return the bytes of one command, without copying them."""
        begin = self._ends[offset - 1] if offset else 0
        return self._view[self._start + begin : self._start + self._ends[offset]]
