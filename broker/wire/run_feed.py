"""Protocol for following the runs that finish in some workflows.

The feed reads the task history forward by row number. Those numbers are replicated, so a cursor
stays valid after a failover, and a node keeps no state for its readers.
"""

from collections.abc import Iterable
from typing import Annotated, Final
from zlib import crc32

import msgspec
from msgspec import Meta

from broker.wire.base import ClientOperation
from broker.wire.task_ends import EndState
from broker.wire.tasks import Cursor

FOLLOWED_MAX: Final = 65_536
"""Maximum number of IDs in one operation."""


class FollowRuns(ClientOperation, frozen=True, tag=129):
    """List the virtual host's new runs that lead to given IDs. Reply: a `FollowedRuns`."""

    checksums: Annotated[bytes, Meta(max_length=4 * FOLLOWED_MAX)]  #: see `pack_checksums`
    after: Cursor = ()  #: `next` from the previous response; empty: start now


class FollowedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A finished run. It may be unrelated to the requested IDs, because checksums collide."""

    task_id: str
    task: str
    state: EndState
    has_message: bool  #: for a successful run, this means that it has changed its chain
    has_followers: bool
    ids: tuple[str, ...]  #: those of its own, its group's and its followers' IDs that matched


class FollowedRuns(msgspec.Struct, frozen=True, array_like=True):
    """The result of one step. Each shard's runs are listed oldest first."""

    runs: list[FollowedRun]
    next: tuple[int, ...]  #: the next row number of each shard
    has_more: bool  #: the step has not reached the newest run
    has_gap: bool  #: runs since `after` were skipped, deleted or never recorded


def pack_checksums(ids: Iterable[str]) -> bytes:
    """Return the little-endian CRC-32 of each ID, which is a ninth of the size of a UUID."""
    return b"".join(crc32(id.encode()).to_bytes(4, "little") for id in ids)
