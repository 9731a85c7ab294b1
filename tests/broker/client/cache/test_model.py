"""Randomized tests that no client reads a value that was replaced before its read started.

Several sessions cache the same keys over a network that loses, delays and reorders messages.
Leaders change, and deposed leaders keep answering.
"""

import random
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pytest

from broker.client.cache.copies import (
    CacheRequest,
    CacheSettings,
    ChangeWatch,
    CopyTable,
    EditRequest,
    FlushRequest,
    ReadRequest,
    StoreComputedRequest,
    WriteRequest,
)
from broker.client.cache.local_copy import LocalCopy
from broker.client.cache.plans import _add
from broker.client.core import ClientCore
from broker.protocol import (
    AnyAnswer,
    DeleteCached,
    PutCached,
    ReadCache,
    Replied,
    Resync,
    Welcome,
)
from broker.wire.cache import Read
from tests.broker.client.cache.fake_directory import FakeDirectory, Key
from tests.support.long_variants import long_cases

KEYS = ("a", "ab", "b")
LEASE_MS = 500


@dataclass(slots=True, eq=False)
class Client:
    """A session and the calls in progress on it."""

    core: ClientCore
    table: CopyTable
    number: int
    stands_until: int = 0  #: the process is suspended until this time
    cut_until: int = 0  #: the client is partitioned until this time
    asks: list[tuple[CacheRequest, int]] = field(default_factory=list)  #: with their start times
    hand: tuple[LocalCopy, Any, int] | None = None
    """A read that has fetched a copy but not yet checked the clock."""


class DeposedLeader(NamedTuple):
    """The state of a leader that has not yet learned of its replacement."""

    term: int
    index: int
    keys: dict[Key, tuple[int, Any, int]]
    owners: dict[Key, int]


class World:
    """A fake directory, its clients and a simulated clock."""

    def __init__(self, seed: int, *, clients: int = 3, volatile: bool = False) -> None:
        self.chance = random.Random(seed)
        self.now_ms = 1_000
        self.house = FakeDirectory(lambda: self.now_ms)
        self.house.written = self._written
        self.history: dict[Key, list[tuple[int, Any]]] = {}
        self.mail: list[tuple[int, int, Callable[[], None]]] = []
        self.sent = 0
        self.faults = True
        self.deposed: DeposedLeader | None = None
        self.hits = self.reads = 0
        self.clients = [self._client(number, volatile) for number in range(1, clients + 1)]

    def _client(self, number: int, volatile: bool) -> Client:
        core = ClientCore(token=b"t", repeat_ms=300, lease_clock=lambda: self.now_ms)
        core.hello()
        core.receive([Welcome(number, b"t", 1, "n", 1, 5000, 1 << 20, [], shards=2)])
        options = CacheSettings("c", lease_ms=LEASE_MS, volatile=volatile, write_back_ms=100)
        table = core.cache.table(options, threading.RLock(), lambda: None)
        return Client(core, table, number)

    # --- the network ----------------------------------------------------------------------

    def post(self, client: Client, deliver: Callable[[], None]) -> None:
        """Schedule `deliver` after a random delay, or drop it."""
        if self.faults and (self.chance.random() < 0.05 or self.now_ms < client.cut_until):
            return
        slow = self.faults and self.chance.random() < 0.1
        self.sent += 1
        due_ms = self.now_ms + self.chance.randrange(1, 400 if slow else 10)
        self.mail.append((due_ms, self.sent, deliver))

    def step(self, ms: int) -> None:
        self.now_ms += ms
        due = sorted((e for e in self.mail if e[0] <= self.now_ms), key=lambda e: e[:2])
        self.mail = [each for each in self.mail if each[0] > self.now_ms]
        for _, _, deliver in due:
            deliver()
        self.house.work()
        out, self.house.out = self.house.out, []
        for session, answer in out:
            self._answer(self.clients[session - 1], answer)
        for client in self.clients:
            if self.now_ms >= client.stands_until:
                self._turn(client)

    def _answer(self, client: Client, answer: AnyAnswer) -> None:
        def deliver() -> None:
            if self.now_ms < client.stands_until:
                self.mail.append((client.stands_until, self.sent, deliver))
            else:
                client.core.receive([answer])

        self.post(client, deliver)

    def _turn(self, client: Client) -> None:
        client.core.finish_turn()
        while operations := client.core.take(self.now_ms):
            for op in operations:
                self.post(client, lambda op=op: self._hear(client, op))  # type: ignore[misc]

    def _hear(self, client: Client, op: Any) -> None:
        if isinstance(op, ReadCache) and self.deposed and self.chance.random() < 0.5:
            keys = [(op.cache, key) for key in op.keys]
            if all(self.deposed.owners.get(key, client.number) == client.number for key in keys):
                self._answer(client, self._stale_reply(op))  # otherwise it awaits the owner
        else:
            self.house.handle_operation(client.number, op)

    def _stale_reply(self, op: ReadCache) -> Replied:
        assert self.deposed is not None
        term, index, keys, _ = self.deposed
        reads = []
        for key in op.keys:
            version, value, _ = keys.get((op.cache, key), (0, None, -1))
            reads.append(tuple(Read(1, term, index, True, version, value, -1)))
        return Replied(op.seq, reads)

    def succeed(self) -> None:
        """Replace the leader. The old one keeps answering, and clients learn of it later."""
        house = self.house
        self.deposed = DeposedLeader(house.term, house.index, dict(house.keys), dict(house.owners))
        self.house.fail_over()
        for client in self.clients:
            self._answer(client, Resync(1, self.house.term))

    # --- expected values ------------------------------------------------------------------

    def _written(self, key: Key) -> None:
        value = self.house.keys.get(key, (0, None, -1))[1]
        self.history.setdefault(key, [(0, None)]).append((self.now_ms, value))

    def check_read(self, key: str, value: Any, began_ms: int) -> None:
        """Assert that `value` was current at some point since the read started."""
        past = self.history.get(("c", key), [(0, None)])
        ends = [at for at, _ in past[1:]] + [self.now_ms + 1]
        true = [stood for (_, stood), end in zip(past, ends, strict=True) if end >= began_ms]
        assert value in true, f"{key} read as {value!r} since {began_ms}: {past[-5:]}"
        self.reads += 1

    # --- callers --------------------------------------------------------------------------

    def begin(self, client: Client, ask: CacheRequest) -> None:
        client.asks.append((ask, self.now_ms))
        client.core.cache.submit(ask)

    def finish(self, client: Client) -> None:
        """Check the results of completed calls."""
        for ask, began_ms in [each for each in client.asks if each[0].done]:
            client.asks.remove((ask, began_ms))
            assert ask.error is None, ask.error
            if isinstance(ask, ReadRequest):
                for key, found in ask.found.items():
                    self.check_read(key, found.data, began_ms)

    def hit(self, client: Client) -> None:
        """Read a local copy like `Cache.get`, but in two steps so that events can interleave."""
        if client.hand is None:
            kept = client.table.copies.get(self.chance.choice(KEYS))
            if kept is not None:
                client.hand = (kept, kept.data, self.now_ms)
            return
        (kept, data, began_ms), client.hand = client.hand, None
        if self.now_ms < kept.lease.deadline_ms and self.now_ms < kept.ends_ms:
            kept.lease.used = True
            self.hits += 1
            self.check_read(kept.key, data, began_ms)

    def settle(self) -> None:
        """Stop injecting faults and assert that all calls complete soon."""
        self.faults, self.deposed = False, None
        ends_ms = self.now_ms + 10_000
        for client in self.clients:
            client.stands_until = client.cut_until = 0
        while any(client.asks for client in self.clients):
            assert self.now_ms < ends_ms, [c.asks for c in self.clients]
            self.step(5)
            for client in self.clients:
                self.finish(client)


SEEDS = [*range(10), *long_cases(range(10, 100))]


def act(world: World, count: int) -> None:
    """Perform a random action on a random client."""
    chance = world.chance
    client = chance.choice(world.clients)
    if world.now_ms < client.stands_until:
        return
    key = chance.choice(KEYS)
    dice = chance.random()
    if dice < 0.6:
        world.hit(client)
    elif dice < 0.8:
        keys = (key,) if chance.random() < 0.7 else KEYS
        world.begin(client, ReadRequest(client.table, keys))
    elif dice < 0.88:
        put = PutCached(0, "c", key, str(count).encode())
        world.begin(client, WriteRequest(client.table, put))
    elif dice < 0.9:
        world.begin(client, WriteRequest(client.table, DeleteCached(0, "c", key)))
    elif dice < 0.905:
        world.begin(client, FlushRequest(client.table, chance.choice(["", "a"])))
    elif dice < 0.91:
        client.stands_until = world.now_ms + chance.choice([50, 600, 1_500])
    elif dice < 0.915:
        client.cut_until = world.now_ms + chance.choice([100, 700, 1_500])
    elif dice < 0.92:
        world.succeed()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_reads_never_return_stale_values(seed: int) -> None:
    world = World(seed)
    for count in range(2_500):
        act(world, count)
        world.step(world.chance.choice([0, 0, 1, 3, 20]))
        for client in world.clients:
            if world.now_ms >= client.stands_until:
                world.finish(client)
    world.settle()
    assert world.hits > 5 and world.reads > 100


class Counters:
    """Tracks the highest observed value of each monotonic counter."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.known = dict.fromkeys(KEYS, 0)
        self.asked: list[tuple[CacheRequest, dict[str, int]]] = []
        self.counted: dict[str, list[int]] = {key: [] for key in KEYS}

    @property
    def is_true(self) -> bool:
        """Whether no session has been fenced, so that no local change can have been lost."""
        return all(guest.epoch == 1 for guest in self.world.house.guests.values())

    def read(self, client: Client, key: str) -> None:
        """Read `key` from memory if possible, otherwise from the directory."""
        found = client.table.get_entry(key)
        if found is None:
            ask = ReadRequest(client.table, (key,))
            self.asked.append((ask, dict(self.known)))
            client.core.cache.submit(ask)
        else:
            self.observe(key, found.data, self.known[key])

    def add(self, client: Client, key: str) -> None:
        edit = _add(1, 0, 0)
        edited = client.table.edit(key, edit)
        if edited is None:
            ask = EditRequest(client.table, key, edit)
            self.asked.append((ask, dict(self.known)))
            client.core.cache.submit(ask)
        else:
            self.counted[key].append(edited.answer)
            self.observe(key, edited.answer, self.known[key] + 1)

    def observe(self, key: str, data: Any, least: int) -> None:
        number = data or 0
        assert not self.is_true or number >= least, f"{key} is {number}, and was {least} before"
        self.known[key] = max(self.known[key], number)

    def finish(self) -> None:
        """Check the results of completed calls."""
        for ask, known in [each for each in self.asked if each[0].done]:
            self.asked.remove((ask, known))
            assert ask.error is None, ask.error
            if isinstance(ask, EditRequest):
                self.counted[ask.key].append(ask.value)
                self.observe(ask.key, ask.value, known[ask.key] + 1)
            elif isinstance(ask, ReadRequest):
                for key, found in ask.found.items():
                    self.observe(key, found.data, known[key])


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_volatile_counters_are_monotonic(seed: int) -> None:
    """Each value is also returned only once, unless a lease expires."""
    world = World(seed, volatile=True)
    counters, chance = Counters(world), world.chance
    for _ in range(1_000):
        client, key = chance.choice(world.clients), chance.choice(KEYS[:2])
        dice = chance.random()
        if dice < 0.5:
            counters.add(client, key)
        elif dice < 0.97:
            counters.read(client, key)
        elif dice < 0.99 and key in client.table.owned:
            client.core.cache._drop(client.table, key)  # simulate an eviction
        elif dice > 0.997:
            world.succeed()
        world.faults = chance.random() < 0.2
        world.step(chance.choice([0, 0, 0, 1, 3]))
        counters.finish()
    world.faults, world.deposed = False, None
    for _ in range(2_000):
        world.step(5)
        counters.finish()
    assert counters.asked == []
    for client in world.clients:
        client.core.cache.close()
    for _ in range(500):
        world.step(5)
    for key in KEYS[:2]:
        counted = sorted(counters.counted[key])
        if counters.is_true:
            assert counted == list(range(1, len(counted) + 1))
            assert world.house.keys["c", key][1] == len(counted)
    assert counters.is_true or seed >= 10


@dataclass(slots=True, eq=False)
class Computation:
    """A computation of a key's value in progress, as in `Cache.get_or_compute`."""

    client: Client
    key: str
    block: AbstractContextManager[ChangeWatch]
    watch: ChangeWatch
    look: ReadRequest
    made: int | None = None  #: the source value at the time of the computation
    deposit: StoreComputedRequest | None = None


class Sources:
    """Monotonic source data, computations on it, and the oldest value that may be cached."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.now = dict.fromkeys(KEYS, 0)
        self.least = dict.fromkeys(KEYS, 0)
        self.forgotten: list[tuple[CacheRequest, tuple[str, ...], dict[str, int]]] = []
        self.under_way: list[Computation] = []
        self.stored = 0

    def forget(self, client: Client, key: str) -> None:
        """Change the source data and delete the derived key, or flush all keys."""
        is_all = self.world.chance.random() < 0.1
        keys = KEYS if is_all else (key,)
        for each in keys:
            self.now[each] += 1
        delete = WriteRequest(client.table, DeleteCached(0, "c", key))
        ask = FlushRequest(client.table, "") if is_all else delete
        self.forgotten.append((ask, keys, dict(self.now)))
        client.core.cache.submit(ask)

    def compute(self, client: Client, key: str) -> None:
        block = client.table.watch_key(key)
        watch, look = block.__enter__(), ReadRequest(client.table, (key,))
        client.core.cache.submit(look)
        self.under_way.append(Computation(client, key, block, watch, look))

    def go_on(self) -> None:
        """Advance the computations and assert that no outdated value is stored."""
        for each in [each for each in self.forgotten if each[0].done]:
            self.forgotten.remove(each)
            for key in each[1]:
                self.least[key] = max(self.least[key], each[2][key])
        for one in list(self.under_way):
            if one.deposit is not None:
                if one.deposit.done:
                    self.stored += one.deposit.value
                    self._end(one)
            elif one.made is not None:
                if self.world.chance.random() < 0.1:
                    one.deposit = StoreComputedRequest(one.client.table, one.watch, one.made, 0)
                    one.client.core.cache.submit(one.deposit)
            elif one.look.done:
                if one.look.found[one.key].data is None and one.watch.is_tracked:
                    one.made = self.now[one.key]
                else:
                    self._end(one)
        for key in KEYS:
            value = self.world.house.keys.get(("c", key), (0, None, -1))[1]
            assert value is None or value >= self.least[key], (
                f"{key}: outdated value {value} was stored"
            )

    def _end(self, one: Computation) -> None:
        one.block.__exit__(None, None, None)
        self.under_way.remove(one)


@pytest.mark.parametrize("seed", SEEDS)
def test_computation_never_stores_outdated_value(seed: int) -> None:
    world = World(seed)
    sources, chance = Sources(world), world.chance
    for step in range(5_000):
        if step >= 2_500 and sources.stored > 5:  # the faults of some seeds permit few stores
            break
        client, key = chance.choice(world.clients), chance.choice(KEYS)
        dice = chance.random()
        if world.now_ms < client.stands_until:
            pass
        elif dice < 0.1:
            sources.compute(client, key)
        elif dice < 0.14:
            sources.forget(client, key)
        elif dice < 0.2:
            client.core.cache.submit(ReadRequest(client.table, (key,)))
        elif dice < 0.205:
            client.stands_until = world.now_ms + chance.choice([50, 600, 1_500])
        elif dice < 0.21:
            client.cut_until = world.now_ms + chance.choice([100, 700, 1_500])
        elif dice < 0.213:
            world.succeed()
        world.step(chance.choice([0, 0, 1, 3, 20]))
        sources.go_on()
    assert sources.stored > 5
