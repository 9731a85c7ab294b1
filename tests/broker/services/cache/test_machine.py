"""Hypothesis test of a shard's cache state machine against a model of plain dicts.

The model stores complete values and key ownership, and the whole state is compared after each step.
A second machine is repeatedly restored from snapshots.
"""

import math
from dataclasses import dataclass, replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.errors import Code
from broker.server.services import MACHINES
from broker.services.cache.machine import NUMBER_MAX, CacheMachine, StoredValue
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.cache import OwnedChange
from broker.wire.commands import command_id
from broker.wire.placement import cache_key
from tests.support.long_variants import long_variant

pytestmark = pytest.mark.slow

LIMITS = Limits(
    cache_keys_per_shard_max=5, cache_sessions_per_shard_max=2, cache_rights_per_session_max=3
)
NAMES = [("c", "a"), ("c", "ab"), ("c", "b"), ("c", "b\0"), ("d", "a"), ("d", ""), ("e", "z")]
KEYS = st.sampled_from([cache_key("/", *name) for name in NAMES])
PREFIXES = st.sampled_from([cache_key("/", *name) for name in [*NAMES, ("c", ""), ("e", "")]])
SESSIONS = st.sampled_from([8, 9, 10])
RARELY = st.sampled_from([False] * 5 + [True])
TTLS = st.sampled_from([0, 1, 50, 1000])
VALUES = st.sampled_from([b"x", b"", 0, 7, NUMBER_MAX, -NUMBER_MAX, NUMBER_MAX + 1])
FAR = (1 << 64) - 1


def machine() -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=LIMITS, place=lambda vhost, name: 1)


@dataclass
class Value:
    version: int
    value: bytes | int
    expires_ms: int

    @property
    def number(self) -> int | None:
        return self.value if isinstance(self.value, int) else None


@dataclass
class Joined:
    ttl_ms: int
    epoch: int = 1
    over: bool = False
    lost_keys: bool = False


class CacheAgainstModel(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.machines = [machine(), machine()]
        self.values: dict[bytes, Value] = {}
        self.joined: dict[int, Joined] = {}
        self.owners: dict[bytes, int] = {}
        self.index = 0
        self.seq = 0
        self.now_ms = 1_000_000
        self.past: list[tuple[c.CacheJoin | c.CacheWrite, e.Effect]] = []
        for session in (8, 9):
            self.join(session, 2000)

    # --- helpers --------------------------------------------------------------------------

    def apply(self, command: c.AnyCommand) -> list[e.Effect]:
        self.index += 1
        effects = self.machines[0].apply(self.index, self.now_ms, [command])
        assert self.machines[1].apply(self.index, self.now_ms, [command]) == effects
        return effects

    def head(self, session: int) -> tuple[int, int, int]:
        self.seq += 1
        return session, self.seq, 0

    def answer(self, command: c.CacheJoin | c.CacheWrite) -> object:
        """Apply `command` and return the reply value or the rejection code."""
        (effect,) = self.apply(command)
        self.past.append((command, effect))
        assert isinstance(effect, e.Reply | e.Refuse)
        assert (effect.session, effect.seq) == (command.session, command.seq)
        return effect.value if isinstance(effect, e.Reply) else effect.code

    def written(
        self, key: bytes, done: bool, crowded: bool = False
    ) -> tuple[bool, int, int, int | None, bool]:
        """Return the reply that the model expects for a write of `key`."""
        there = self.values.get(key)
        if there is None:
            return done, 0, self.index, None, crowded
        return done, there.version, self.index, there.number, crowded

    def store(self, key: bytes, value: bytes | int, expires_ms: int) -> None:
        self.values[key] = Value(command_id(self.index, 0), value, expires_ms)

    def end_of(self, ttl_ms: int) -> int:
        return self.now_ms + ttl_ms if ttl_ms else 0

    def is_over(self, session: int) -> bool:
        return session in self.joined and self.joined[session].over

    def has_place(self, key: bytes) -> bool:
        places = {*self.values, *self.owners}
        return key in places or len(places) < LIMITS.cache_keys_per_shard_max

    # --- writes ---------------------------------------------------------------------------

    @rule(
        session=SESSIONS,
        key=KEYS,
        value=VALUES,
        ttl=TTLS,
        expects=st.sampled_from(["all", "none", "it"]),
        crowded=st.booleans(),
    )
    def put(
        self,
        session: int,
        key: bytes,
        value: bytes | int,
        ttl: int,
        expects: str,
        crowded: bool,
    ) -> None:
        there = self.values.get(key)
        version = there.version if there is not None else 0
        expected = {"all": -1, "none": 0, "it": version}[expects]
        put = c.CachePut(*self.head(session), key, value, ttl, expected, crowded)
        answer = self.answer(put)
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
        elif expected not in (-1, version):
            assert answer == self.written(key, False, crowded)
        elif value == NUMBER_MAX + 1:
            assert answer == Code.INVALID_ARGUMENT
        elif not self.has_place(key):
            assert answer == Code.RESOURCE_EXHAUSTED
        else:
            self.owners.pop(key, None)
            self.store(key, value, self.end_of(ttl))
            assert answer == self.written(key, True, crowded)

    @rule(session=SESSIONS, key=KEYS, matches=st.booleans())
    def delete(self, session: int, key: bytes, matches: bool) -> None:
        there = self.values.get(key)
        expected = there.version if there is not None and matches else -1 if matches else 1
        answer = self.answer(c.CacheDelete(*self.head(session), key, expected))
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
        elif there is None or not matches:
            assert answer == self.written(key, False)
        else:
            self.owners.pop(key, None)
            del self.values[key]
            assert answer == self.written(key, True)

    @rule(
        session=SESSIONS,
        key=KEYS,
        by=st.sampled_from([1, -5, NUMBER_MAX, -NUMBER_MAX]),
        ttl=TTLS,
        initial=st.sampled_from([None, 0, -3]),
    )
    def add(self, session: int, key: bytes, by: int, ttl: int, initial: int | None) -> None:
        there = self.values.get(key)
        answer = self.answer(c.CacheAdd(*self.head(session), key, by, ttl, initial))
        before = initial if there is None else there.number
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
        elif there is not None and there.number is None:
            assert answer == Code.PRECONDITION_FAILED
        elif before is None:
            assert answer == self.written(key, False)
        elif abs(before + by) > NUMBER_MAX:
            assert answer == Code.INVALID_ARGUMENT
        elif not self.has_place(key):
            assert answer == Code.RESOURCE_EXHAUSTED
        else:
            self.owners.pop(key, None)
            as_it_was = there.expires_ms if there is not None else 0
            self.store(key, before + by, self.end_of(ttl) or as_it_was)
            assert answer == self.written(key, True)

    @rule(session=SESSIONS, key=KEYS, ttl=TTLS)
    def touch(self, session: int, key: bytes, ttl: int) -> None:
        there = self.values.get(key)
        answer = self.answer(c.CacheTouch(*self.head(session), key, ttl))
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
            return
        if there is not None:
            self.owners.pop(key, None)
            self.values[key] = replace(there, expires_ms=self.end_of(ttl))
        assert answer == self.written(key, there is not None)

    def flush(self, session: int, prefix: bytes) -> None:
        answer = self.answer(c.CacheFlush(*self.head(session), prefix))
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
            return
        gone = {key for key in (*self.values, *self.owners) if key.startswith(prefix)}
        for key in gone:
            self.values.pop(key, None)
            if (owner := self.owners.pop(key, None)) is not None:
                self.joined[owner].lost_keys = True
        assert answer == len(gone)

    # --- ownership ------------------------------------------------------------------------

    @rule(session=SESSIONS, ttl=st.sampled_from([500, 2000]))
    def join(self, session: int, ttl: int) -> None:
        answer = self.answer(c.CacheJoin(*self.head(session), ttl))
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
        elif session not in self.joined and len(self.joined) >= LIMITS.cache_sessions_per_shard_max:
            assert answer == Code.RESOURCE_EXHAUSTED
        else:
            joined = self.joined.setdefault(session, Joined(ttl))
            assert answer == (joined.epoch, joined.ttl_ms)

    @rule(session=SESSIONS, key=KEYS, late=RARELY)
    def own(self, session: int, key: bytes, late: bool) -> None:
        joined = self.joined.get(session)
        epoch = (joined.epoch if joined is not None else 1) - late
        answer = self.answer(c.CacheOwn(*self.head(session), key, epoch))
        owned = [each for each, owner in self.owners.items() if owner == session]
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
        elif joined is None or late:
            assert answer == Code.PRECONDITION_FAILED
        elif key not in owned and (
            len(owned) >= LIMITS.cache_rights_per_session_max or not self.has_place(key)
        ):
            assert answer == Code.RESOURCE_EXHAUSTED
        else:
            self.owners[key] = session
            assert answer == self.written(key, True)

    @rule(
        data=st.data(),
        change=st.sampled_from(OwnedChange),
        value=VALUES,
        ttl=TTLS | st.just(-1),
        keep=st.booleans(),
        late=RARELY,
    )
    def give_back(
        self,
        data: st.DataObject,
        change: OwnedChange,
        value: bytes | int,
        ttl: int,
        keep: bool,
        late: bool,
    ) -> None:
        """Return a key on behalf of its owner, if it has one, or of another session."""
        rights = st.sampled_from(list(self.owners.items())) if self.owners else st.nothing()
        key, session = data.draw(rights | st.tuples(KEYS, SESSIONS))
        epoch = (self.joined[session].epoch if session in self.joined else 1) - late
        head = self.head(session)
        answer = self.answer(c.CacheReturn(*head, key, epoch, change, value, ttl, keep))
        if self.is_over(session):
            assert answer == Code.SESSION_EXPIRED
        elif self.owners.get(key) != session or late:
            assert answer == self.written(key, False)
        elif value == NUMBER_MAX + 1:
            assert answer == Code.INVALID_ARGUMENT
        else:
            if not keep:
                del self.owners[key]
            if change is OwnedChange.VALUE:
                as_it_was = self.values[key].expires_ms if key in self.values else 0
                self.store(key, value, as_it_was if ttl < 0 else self.end_of(ttl))
            elif change is OwnedChange.DELETED:
                self.values.pop(key, None)
            assert answer == self.written(key, True)

    @rule(
        session=SESSIONS,
        prefix=PREFIXES,
        late=st.booleans(),
        what=st.sampled_from(["flush", "fence", "session ends"]),
    )
    def much_ends(self, session: int, prefix: bytes, late: bool, what: str) -> None:
        """Run a destructive step. These share one rule so that state can accumulate."""
        match what:
            case "flush":
                self.flush(session, prefix)
            case "fence":
                self.fence(session, late)
            case _:
                self.session_ends(session)

    def fence(self, session: int, late: bool) -> None:
        joined = self.joined.get(session)
        epoch = (joined.epoch if joined is not None else 1) - late
        assert self.apply(c.CacheFence(session, epoch)) == []
        if joined is None or late:
            return
        joined.epoch += 1
        joined.lost_keys = False
        self.owners = {key: owner for key, owner in self.owners.items() if owner != session}
        if joined.over:
            del self.joined[session]

    def session_ends(self, session: int) -> None:
        assert self.apply(c.SessionDown(session)) == []
        self.past = [(command, first) for command, first in self.past if command.session != session]
        if session in self.joined:
            self.joined[session].over = True

    # --- time -----------------------------------------------------------------------------

    @rule(ms=st.sampled_from([1, 49, 1000]), limit=st.integers(1, 5), early=st.integers(0, 60))
    def time_passes(self, ms: int, limit: int, early: int) -> None:
        """Advance the clock, which alone must change nothing, then expire due keys."""
        self.now_ms += ms
        self.apply(c.Tick())
        self.agree()
        over = [key for key, each in self.values.items() if 0 < each.expires_ms <= self.now_ms]
        due = self.machines[0][CacheMachine].due(self.now_ms, limit)
        assert set(due) <= set(over) and len(due) == min(limit, len(over))
        until_ms = self.now_ms - early
        assert self.apply(c.CacheExpire(tuple(due), until_ms)) == []
        for key in due:
            if self.values[key].expires_ms <= until_ms:
                del self.values[key]
                self.owners.pop(key, None)

    @rule(data=st.data())
    def repeat(self, data: st.DataObject) -> None:
        """Repeat a past operation, which must get the same reply and change nothing."""
        if self.past:
            command, first = data.draw(st.sampled_from(self.past))
            assert self.apply(command) == [first]

    @rule()
    def restart(self) -> None:
        snapshot = self.machines[0].snapshot()
        self.machines[1] = machine()
        self.machines[1].restore(snapshot)
        assert self.machines[1].snapshot() == snapshot

    # --- invariants -----------------------------------------------------------------------

    @invariant()
    def agree(self) -> None:
        if not hasattr(self, "past"):
            return
        assert self.machines[0].snapshot() == self.machines[1].snapshot()
        alive = sorted(each.version for each in self.values.values() if each.number is None)
        times = [each.expires_ms for each in self.values.values() if each.expires_ms]
        places = {*self.values, *self.owners}
        for each in self.machines:
            each.check()
            cache = each[CacheMachine]
            for name in NAMES:
                key = cache_key("/", *name)
                assert cache.stored_value(key) == self.stored(key)
                assert cache.owner(key) == self.owners.get(key)
            for session in (8, 9, 10):
                self.check_node(each, session)
            assert [node.session for node in cache.nodes()] == list(self.joined)
            assert cache.keys(b"", None, 9) == sorted(self.values)
            assert (
                cache.keys(cache_key("/", "c", ""), cache_key("/", "c", "ab"), 1)
                == [key for key in sorted(self.values) if b"/\0c\0ab" < key < b"/\0d"][:1]
            )
            assert (cache.expiry_ms() or math.inf) <= min(times, default=math.inf)
            assert cache.is_used or cache.expiry_ms() is None, "no tick would correct the time"
            assert sum(cache.counts("/").values()) == len(cache) == len(places)
            assert each.due_ms() is None, "a tick would do nothing"
            assert list(each.ids_between(0, FAR)) == alive
            assert each.count_between(0, FAR) == len(alive)

    def stored(self, key: bytes) -> StoredValue | None:
        there = self.values.get(key)
        if there is None:
            return None
        id = there.version if there.number is None else 0
        return StoredValue(id, there.number, there.version, there.expires_ms)

    def check_node(self, on: ShardMachine, session: int) -> None:
        joined, node = self.joined.get(session), on[CacheMachine].node(session)
        owned = {key for key, owner in self.owners.items() if owner == session}
        assert set(() if node is None else node.owned) == owned
        if joined is None:
            assert node is None and not owned
        else:
            assert node is not None and node.session == session
            known = (joined.epoch, joined.ttl_ms, joined.over, joined.lost_keys)
            assert (node.epoch, node.ttl_ms, node.over, node.lost_keys) == known


TestCacheAgainstModel = CacheAgainstModel.TestCase
TestCacheAgainstModel.settings = settings(max_examples=35, stateful_step_count=60, deadline=None)
TestCacheAgainstModelAtLength = long_variant(TestCacheAgainstModel)
