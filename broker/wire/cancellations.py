"""The list of a virtual host's canceled workflows, as it is kept in the result store.

Entries are numbered from 1, and have a fixed size: the hash of an ID, and when it was canceled.

    TAIL_KEY       the number of entries so far, and the last `PAGE` entries; never expires
    PAGE_KEY + n   the entries n * PAGE + 1 to (n + 1) * PAGE, stored before they leave the tail
    ACK_KEY + id   the number up to which the worker with this session applies the list

A client appends by replacing the tail, with the number as its fencing token, so only one of several
concurrent writes succeeds. Workers watch the tail. None of these keys names a task's result, so
they are neither evicted nor purged.
"""

import struct
from hashlib import blake2b
from typing import Annotated, Final
from zlib import crc32

import msgspec

PREFIX: Final = "raftmq-canceled-"
TAIL_KEY: Final = f"{PREFIX}tail"
PAGE_KEY: Final = f"{PREFIX}page-"
ACK_KEY: Final = f"{PREFIX}ack-"
CALL_KEY: Final = f"{PREFIX}call-"
"""Followed by the hash of a task's ID: the calls that were merged into it must run themselves."""

FOLLOWER: Final = "worker"
"""The key in `Hello.client` with the name of a worker that follows the list in this session."""

KEEP_S: Final = 7 * 86_400
ACK_KEEP_MS: Final = 600_000
PAGE: Final = 250
PAGES_MAX: Final = 1000
CANCELED_MAX: Final = PAGE * PAGES_MAX
"""Maximum number of cancellations in `KEEP_S`. Further ones are rejected."""

HASH_BYTES: Final = 10
CHECKSUM_BYTES: Final = 4
TIME_BYTES: Final = 6
ENTRY: Final = struct.Struct(f"<{HASH_BYTES}s{TIME_BYTES}s")
"""The hash of an ID, and the `encode_time` of its cancellation."""

CANCELED_TEXT: Final = "workflow canceled"
"""The message of the `TaskRevokedError` that a canceled workflow's steps get."""


class Tail(msgspec.Struct, frozen=True, array_like=True):
    """The value of `TAIL_KEY`. Add fields only at the end."""

    number: Annotated[int, msgspec.Meta(ge=0)] = 0
    entries: bytes = b""
    ids: list[str] = []  #: those of the last write, for the audit log


class Cancellation(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of canceling a workflow."""

    id: str
    found: bool
    """Whether any step was found. The ID is recorded anyway, because it may be in an outbox."""
    was_finished: bool  #: the workflow had already ended, and keeps its outcome
    revoked: int  #: number of steps that were waiting to start
    running: list[str]  #: IDs of the steps that were running, and are left to finish
    other_workflows: list[str]  #: IDs of the tasks that its steps have sent, which continue
    gaps: list[str]  #: why steps may be missing above; they do not start either


def id_hash(vhost: str, id: str) -> bytes:
    """Return an ID's hash. It starts with a checksum of the ID, which is faster to compute."""
    data = id.encode("utf-8", "backslashreplace")
    rest = blake2b(b"%b\0%b" % (vhost.encode(), data), digest_size=HASH_BYTES - CHECKSUM_BYTES)
    return crc32(data).to_bytes(CHECKSUM_BYTES) + rest.digest()


def encode_time(unix_s: float) -> bytes:
    """Return a time as milliseconds, in bytes that sort like the times."""
    return int(unix_s * 1000).to_bytes(TIME_BYTES)


def decode_tail(value: bytes | None) -> Tail:
    """Raises `ValueError` if something else has been stored under the key."""
    tail = Tail() if value is None else msgspec.msgpack.decode(value, type=Tail)
    if len(tail.entries) != min(tail.number, PAGE) * ENTRY.size:
        raise ValueError("its entries do not match their number")
    return tail


def missing_pages(tail: Tail, known: int) -> tuple[str, ...]:
    """Return the keys of the pages that a reader needs if it has the first `known` entries."""
    if tail.number - known <= PAGE:
        return ()
    end = (tail.number - 1) // PAGE
    return tuple(f"{PAGE_KEY}{n}" for n in range(max(known // PAGE, end - PAGES_MAX), end))


def newest_entries(tail: Tail, known: int) -> bytes:
    """Return the tail's entries after the first `known`."""
    return tail.entries[max(0, len(tail.entries) - (tail.number - known) * ENTRY.size) :]
