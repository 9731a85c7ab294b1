"""Result watches (subscriptions to a key), which each shard's leader keeps in memory.

Whenever a value is stored under a watched key, the leader sends a `Stored` notification to the
session's node. A watch is dropped when the client cancels it, the session ends or the leader
changes.

A watch lasts only while this node leads the shard in the same term. If a watch or a notification is
lost, the client receives a `Resync` or a `Welcome`. It then resends all of its watches for that
shard and receives the current values.
"""

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.counters import NodeLimits
from broker.core.sessions.sessions import LocalSessions
from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.protocol import (
    Stored,
    encode_answer,
)
from broker.wire.commands import index_of

DROPPED_PER_STEP: Final = 4000
"""Maximum number of an ended session's watches that are dropped in one step."""


class WatchingSession(NamedTuple):
    """A session that watches results, and the node that it was connected to when it subscribed.

    A session that moves to another node sends its watches again.
    """

    session: int
    epoch: int
    node: str
    seq: int  #: sequence number of the latest watch operation


class _WatchedKey:
    """A watched key and the sessions that are watching it."""

    __slots__ = ("by_session", "key")

    def __init__(self, key: str) -> None:
        self.key = key
        self.by_session: dict[int, WatchingSession] = {}


class Watchers:
    """The registry of result watches for the shards that this node leads."""

    def __init__(self, cluster: Cluster, sessions: LocalSessions) -> None:
        self._cluster, self._sessions = cluster, sessions
        self._terms: dict[int, int] = {}  #: shard -> term in which its watches were added
        self._watched: dict[int, dict[bytes, _WatchedKey]] = {}  #: by shard, then key digest
        self._by_session: dict[int, dict[tuple[int, bytes], None]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def record_usage(self) -> None:
        """Record how many results are awaited, for health checks."""
        cluster, node = self._cluster, f"node {self._cluster.node}"
        limits, config = cluster.counters.of(NodeLimits), cluster.config
        limits.record("watched_max", self._count, config.watched_max, node)
        used, id = max(((len(own), id) for id, own in self._by_session.items()), default=(0, 0))
        holder = f"session {id} on {node}"
        limits.record("watched_per_session_max", used, config.watched_per_session_max, holder)

    def watch(
        self, shard: int, term: int, watcher: WatchingSession, keys: Iterable[tuple[str, bytes]]
    ) -> Refusal | None:
        """Subscribe a session to the given keys. Return a rejection if a limit is reached."""
        if self._has_ended(watcher.session):
            return None
        watched, limits = self._watches_for_term(shard, term), self._cluster.config
        mine = self._by_session.setdefault(watcher.session, {})
        for key, digest in keys:
            if (shard, digest) not in mine:
                if len(mine) >= limits.watched_per_session_max:
                    text = f"the session has reached the limit of {len(mine)} awaited results"
                    return _limit_rejection(f"{text} (watched_per_session_max)")
                if self._count >= limits.watched_max:
                    text = f"this node has reached the limit of {self._count} awaited results"
                    return _limit_rejection(f"{text} (watched_max)")
                mine[shard, digest] = None
                self._count += 1
            each = watched.get(digest)
            if each is None:
                each = watched[digest] = _WatchedKey(key)
            known = each.by_session.get(watcher.session)
            if known is None or (known.epoch, known.seq) < (watcher.epoch, watcher.seq):
                each.by_session[watcher.session] = watcher
        return None

    def unwatch(self, shard: int, session: int, seq: int, digests: Iterable[bytes]) -> None:
        """Remove a session's watches on the given keys, except those added after request `seq`."""
        watched = self._watched.get(shard, {})
        for digest in digests:
            each = watched.get(digest)
            known = each.by_session.get(session) if each is not None else None
            if known is not None and known.seq < seq:
                self._remove_watch(shard, digest, session)

    def is_watched(self, shard: int, term: int, digest: bytes) -> bool:
        """Return whether any session is watching a key in the given term."""
        return self._terms.get(shard) == term and digest in self._watched[shard]

    def notify(self, shard: int, digest: bytes, id: int, value: bytes) -> None:
        """Send a key's new value to all sessions that are watching it."""
        cluster, each = self._cluster, self._watched[shard][digest]
        answer = encode_answer(Stored(shard, each.key, id, value))
        for watcher in each.by_session.values():
            if watcher.node != cluster.node:
                peer = cluster.peers.get(watcher.node)
                if peer is not None:
                    peer.relay(watcher.session, watcher.epoch, answer)
                continue
            local = self._sessions.by_session.get(watcher.session)
            if local is not None and local.link is not None and local.since <= watcher.epoch:
                local.respond_encoded((answer,))

    def drop(self, shard: int) -> None:
        """Drop all watches on a shard, because this node's term as its leader has ended."""
        for digest, each in self._watched.get(shard, {}).items():
            for session in each.by_session:
                self._remove_from_session(shard, digest, session)
        self._watched.pop(shard, None)
        self._terms.pop(shard, None)

    def drop_session(self, session: int) -> None:
        """Drop all watches of a session that has ended, in several steps if there are many."""
        mine = self._by_session.get(session, {})
        for shard, digest in list(islice(mine, DROPPED_PER_STEP)):
            self._remove_watch(shard, digest, session)
        if mine:
            self._cluster.defer(partial(self.drop_session, session))
        else:
            self._by_session.pop(session, None)

    def drop_ended_sessions(self) -> None:
        """Drop the watches of ended sessions after the metadata shard was restored."""
        for session in list(self._by_session):
            if self._has_ended(session):
                self.drop_session(session)

    def _watches_for_term(self, shard: int, term: int) -> dict[bytes, _WatchedKey]:
        if self._terms.get(shard) != term:
            self.drop(shard)
            self._terms[shard] = term
            self._watched[shard] = {}
        return self._watched[shard]

    def _has_ended(self, session: int) -> bool:
        """Return whether a session has ended.

        A session that is newer than this node's replica of the metadata shard counts as alive.
        """
        cluster = self._cluster
        known = index_of(session) <= cluster.shard_zero.applied
        return known and cluster.registry.get(session) is None

    def _remove_watch(self, shard: int, digest: bytes, session: int) -> None:
        watched = self._watched[shard]
        each = watched[digest]
        del each.by_session[session]
        if not each.by_session:
            del watched[digest]
        self._remove_from_session(shard, digest, session)

    def _remove_from_session(self, shard: int, digest: bytes, session: int) -> None:
        mine = self._by_session[session]
        del mine[shard, digest]
        self._count -= 1
        if not mine:
            del self._by_session[session]


def _limit_rejection(text: str) -> Refusal:
    return Refusal(Code.RESOURCE_EXHAUSTED, f"{text}: wait for fewer results at a time")
