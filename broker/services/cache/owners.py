"""Tracks the sessions that may cache a shard's keys, and the keys that each session owns.

A session that *owns* a key has the exclusive right to change it in its client's memory.

    unknown --join--> joined (epoch 1) --lease expires--> joined (epoch 2), owns nothing
                         |                                   |
                         +--session ends--> over --lease expires--> unknown

An ended session keeps its keys until its lease has expired too, because its client may not know
that the session has ended and may keep reading. Ownership from an earlier epoch is invalid.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import msgspec

from broker.core.shard.contract import Refusal
from broker.core.shard.limits import Limits
from broker.errors import Code
from broker.wire import commands as c
from broker.wire.base import convert_struct


@dataclass(slots=True)
class JoinedSession:
    """A session that has joined the shard and may cache and own keys."""

    session: int
    epoch: int  #: incremented each time the session's lease expires and its keys are revoked
    ttl_ms: int  #: the lease's TTL
    over: bool = False  #: the session has ended
    owned: dict[bytes, None] = field(default_factory=dict)  #: keys that the session owns
    #: a flush revoked some of the session's keys in this epoch, and its client may not have been
    #: notified yet
    lost_keys: bool = False


class JoinedSessionState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of a joined session."""

    session: int
    epoch: int
    ttl_ms: int
    over: bool
    owned: list[bytes]
    lost_keys: bool = False


class KeyOwners:
    """Tracks the sessions that use one shard's cache and which session owns each key."""

    def __init__(self) -> None:
        self._joined: dict[int, JoinedSession] = {}
        self._owners: dict[bytes, int] = {}

    # --- views ----------------------------------------------------------------------------

    def node(self, session: int) -> JoinedSession | None:
        return self._joined.get(session)

    def nodes(self) -> Iterator[JoinedSession]:
        return iter(self._joined.values())

    def owner(self, key: bytes) -> int | None:
        return self._owners.get(key)

    def __len__(self) -> int:
        """Return the number of joined sessions."""
        return len(self._joined)

    # --- changes --------------------------------------------------------------------------

    def join(self, command: c.CacheJoin, limits: Limits) -> tuple[int, int] | Refusal:
        joined = self._joined.get(command.session)
        if joined is None:
            if len(self._joined) >= limits.cache_sessions_per_shard_max:
                text = (
                    f"the shard has reached its limit of {len(self._joined)} "
                    "sessions with cached copies (cache_sessions_per_shard_max): "
                    "use one client per process"
                )
                return Refusal(Code.RESOURCE_EXHAUSTED, text)
            joined = JoinedSession(command.session, 1, command.ttl_ms)
            self._joined[command.session] = joined
        return joined.epoch, joined.ttl_ms

    def fault(self, command: c.CacheOwn, limits: Limits) -> Refusal | None:
        """Return a rejection if the session cannot own another key, otherwise None."""
        joined = self._joined.get(command.session)
        if joined is None or joined.epoch != command.epoch:
            text = "the session's cache lease has expired or does not exist: join the cache again"
            return Refusal(Code.PRECONDITION_FAILED, text)
        if len(joined.owned) >= limits.cache_rights_per_session_max:
            text = (
                f"the session has reached its limit of {len(joined.owned)} "
                "owned keys on this shard (cache_rights_per_session_max): release some keys first"
            )
            return Refusal(Code.RESOURCE_EXHAUSTED, text)
        return None

    def set_owner(self, key: bytes, session: int) -> None:
        """Make a joined session the only owner of the key."""
        self.revoke(key)
        self._joined[session].owned[key] = None
        self._owners[key] = session

    def revoke(self, key: bytes) -> None:
        """Revoke a key from its owner, if it has one."""
        owner = self._owners.pop(key, None)
        if owner is not None:
            del self._joined[owner].owned[key]

    def revoke_all(self, keys: Iterable[bytes]) -> None:
        """Revoke keys from their owners, and record that the owners must be notified."""
        for key in [key for key in keys if key in self._owners]:
            self._joined[self._owners[key]].lost_keys = True
            self.revoke(key)

    def is_owner(self, key: bytes, session: int, epoch: int) -> bool:
        """Return whether the session owns the key and `epoch` is its current epoch."""
        return self._owners.get(key) == session and self._joined[session].epoch == epoch

    def is_over(self, session: int) -> bool:
        """Return whether the session has ended but its lease may still be live."""
        joined = self._joined.get(session)
        return joined is not None and joined.over

    def end_session(self, session: int) -> None:
        joined = self._joined.get(session)
        if joined is not None:
            joined.over = True

    def fence(self, session: int, epoch: int) -> list[bytes]:
        """Revoke all keys from a session whose lease expired in the given epoch.

        Return the revoked keys.
        """
        joined = self._joined.get(session)
        if joined is None or joined.epoch != epoch:
            return []
        lost = list(joined.owned)
        for key in lost:
            self.revoke(key)
        joined.epoch += 1
        joined.lost_keys = False
        if joined.over:
            del self._joined[session]
        return lost

    # --- checkpoints ----------------------------------------------------------------------

    def state(self) -> list[JoinedSessionState]:
        joined = self._joined.values()
        return [convert_struct(JoinedSessionState, each, owned=list(each.owned)) for each in joined]

    def load(self, state: list[JoinedSessionState]) -> None:
        """Restore the joined sessions and their keys from a checkpoint."""
        self._joined = {
            session: JoinedSession(session, epoch, ttl_ms, over, dict.fromkeys(owned), lost_keys)
            for session, epoch, ttl_ms, over, owned, lost_keys in map(
                msgspec.structs.astuple, state
            )
        }
        self._owners = {
            key: session for session, each in self._joined.items() for key in each.owned
        }

    def check(self) -> None:
        """Assert the invariants that hold between commands."""
        owned = [(key, session) for session, each in self._joined.items() for key in each.owned]
        assert len(owned) == len(self._owners)
        assert dict(owned) == self._owners
