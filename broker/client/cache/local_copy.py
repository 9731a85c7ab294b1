"""A locally cached value and the lease that keeps it valid."""

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from broker.client.session.calls import Call
from broker.wire.cache import Copy


class LocalCopy(msgspec.Struct, gc=False, eq=False):
    """This process's copy of one key. Not tracked by the garbage collector, as there can be many.

    Readers fetch a copy and its data from `copies` without locking, and then compare the clock
    first with the deadline of `lease` and then with `ends_ms`. Dropping a copy sets `ends_ms` to 0
    before the deadline can be extended, so a thread that sees the new deadline also sees the 0.

    A key's owner writes the data before `ends_ms`, so readers must also read `ends_ms` before the
    data. Otherwise an expired value could be paired with the expiry time of its replacement.
    """

    key: str
    lease: DirectoryLease
    data: bytes | int | None  #: the stored form, or None if the key does not exist
    version: int
    ends_ms: int  #: expiry time, or 0 once the copy is dropped
    state: Copy = Copy.INVALID
    size: int = 0
    owned_at: int = 0  #: log index at which this session became the owner, if it did
    uses: int = 0  #: number of reads since the LFU policy last set `rank`
    rank: int = 0


@dataclass(slots=True, eq=False)
class CacheRenewal:
    """A pending `RenewCache` operation."""

    sent_ms: int
    seq: int = 0


@dataclass(slots=True, eq=False)
class DirectoryLease:
    """A session's cache lease from the leader of one shard.

    Any thread may read `deadline_ms` and set `used`. The other fields belong to the I/O thread.
    """

    shard: int
    ttl_ms: int
    deadline_ms: int = 0  #: copies may be served until this time; 0 disables them
    used: bool = False  #: a copy was read since the last renewal
    joined: bool = False
    epoch: int = 0  #: the session's epoch on this shard, incremented when it is fenced
    term: int = 0
    seen: int = 0  #: number of the last invalidation applied in this term
    written: int = 0
    """Log index of this session's latest acknowledged write.

    A node that has not reached this index is no longer the leader.
    """
    generation: int = 0
    """Incremented whenever the leader may have lost track of this session's copies."""
    look_ms: int | None = None  #: when to next check for renewal; None if no check is scheduled
    urgent: bool = False  #: renew at the next check even if no copy was read
    joining: bool = False
    renewals: list[CacheRenewal] = field(default_factory=list)
    seeing: int = 0  #: sequence number of the pending `SeeInvalidated`, or 0
    waiting: list[tuple[Call, Callable[[], None]]] = field(default_factory=list)

    def is_live(self, now_ms: int) -> bool:
        """Return whether copies under this lease may be served at `now_ms`."""
        return now_ms < self.deadline_ms
