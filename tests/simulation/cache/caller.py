"""Simulated application thread that performs random cache operations.

The thread alternates between sleeping and one operation: get, get many, consistent read, put, add,
compare-and-set, delete, increment, touch or flush. It is a generator that yields either a sleep
duration or the requests to wait for.
"""

from collections.abc import Generator, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple

from broker.client.cache.copies import CachedData, CacheRequest, CacheSettings
from broker.client.cache.plans import CachePlans
from broker.client.cache.plans import Plan as Calls
from broker.errors import RaftMQError
from tests.simulation.cache.plan import Plan, favorite_key

if TYPE_CHECKING:
    from tests.simulation.cache.client import CacheClient

INTERRUPTED_MS = 40.0
PEACE_MS = 20.0


class Work(NamedTuple):
    """Requests that a caller waits for, and their timeout."""

    asks: Sequence[CacheRequest]
    patience_ms: float


type CallerSteps = Generator[float | Work, None, Any]


class Caller:
    """Simulated application thread that lives for one session of its client."""

    def __init__(self, client: CacheClient, number: int, plan: Plan, chance: Random) -> None:
        self._client, self._number, self._plan, self._chance = client, number, plan, chance
        self._caches = [(each, CachePlans(each)) for each in plan.options[client.name]]
        self._count = 0
        #: keys to write and read back, even in the recovery phase
        self.wishes: list[tuple[CacheSettings, str]] = []
        self.idle = False

    def steps(self) -> CallerSteps:
        """Run until the session ends. In the recovery phase, process only `wishes`."""
        while not self._client.core.cache.shards:
            yield 10.0  # not connected yet
        while True:
            self.idle = not self.wishes
            peace = self._client.peace
            yield self._chance.uniform(1, PEACE_MS if peace else self._plan.think_ms)
            if self._client.peace and not self.wishes:
                continue
            self.idle = False
            if self.wishes:
                yield from self._write_and_read(*self.wishes[-1])
            else:
                yield from self._random_operation()

    def _write_and_read(self, options: CacheSettings, key: str) -> CallerSteps:
        """Write a key and read it back."""
        plans = CachePlans(options)
        done = yield from self._call(options, plans.put_one(key, self._new_value(key), 0.0))
        if done is not None and (yield from self._get(options, plans, key)) is not None:
            self.wishes.remove((options, key))

    def _random_operation(self) -> CallerSteps:
        chance, plan = self._chance, self._plan
        options, plans = chance.choice(self._caches)
        favours, writes = chance.random() < plan.favour, chance.random() < plan.writes
        if not favours and chance.random() < 0.25:
            yield from (self._change_some if writes else self._read_some)(options, plans)
            return
        key = favorite_key(self._client.name, plan.keys) if favours else chance.choice(plan.keys)
        yield from (self._change if writes else self._get)(options, plans, key)

    def _read_some(self, options: CacheSettings, plans: CachePlans) -> CallerSteps:
        chance, keys = self._chance, self._plan.keys
        some = chance.sample(keys, chance.randrange(1, len(keys) + 1))
        yield from self._call(options, plans.fetch(some, newest=chance.random() < 0.3))

    def _change_some(self, options: CacheSettings, plans: CachePlans) -> CallerSteps:
        chance, keys = self._chance, self._plan.keys
        match chance.randrange(4):
            case 0:
                prefix = chance.choice(["", "a", "n", chance.choice(keys)])
                yield from self._call(options, plans.flush(prefix))
            case 1:
                yield from self._call(options, plans.delete(keys))
            case _:
                values = dict.fromkeys(keys, self._new_value(keys[0]))
                yield from self._call(options, plans.put(values, self._new_ttl()))

    def _change(self, options: CacheSettings, plans: CachePlans, key: str) -> CallerSteps:
        chance, value, ttl = self._chance, self._new_value(key), self._new_ttl()
        match chance.randrange(8):
            case 0:
                yield from self._call(options, plans.delete((key,)))
            case 1:
                yield from self._call(options, plans.put_if(key, value, 0, ttl))
            case 2:
                yield from self._call(options, plans.touch(key, ttl))
            case 3:
                yield from self._compare_and_set(options, plans, key, ttl)
            case 4 | 5:
                yield from self._call(options, plans.put_one(key, value, ttl))
            case _:
                initial = chance.choice([0, 0, None])
                yield from self._call(options, plans.add(key, 1, initial, ttl))

    def _compare_and_set(
        self, options: CacheSettings, plans: CachePlans, key: str, ttl: float
    ) -> CallerSteps:
        found = yield from self._call(options, plans.fetch((key,)))
        if found is None:
            return
        yield self._chance.uniform(0, INTERRUPTED_MS)
        version = found[key].version if key in found else 0
        yield from self._call(options, plans.put_if(key, self._new_value(key), version, ttl))

    def _get(self, options: CacheSettings, plans: CachePlans, key: str) -> CallerSteps:
        """Read a key, using the cached copy if there is one."""
        client = self._client
        table, since = client.table(options), client.truth.now()
        kept = table.copies.get(key)
        if kept is not None:
            data, version, _ = found = CachedData(kept.data, kept.version, kept.ends_ms)
            if self._chance.random() < 0.2:
                yield self._chance.uniform(0, INTERRUPTED_MS)  # simulate a thread switch
            if client.is_copy_valid(table, kept):
                client.check_read(table, key, since, data, version)
                return {key: found}
        return (yield from self._call(options, plans.fetch((key,))))

    def _call(self, options: CacheSettings, calls: Calls[Any]) -> CallerSteps:
        """Perform a cache call and return its result, or None if it failed."""
        asks = calls.asks(self._client.table(options))
        yield Work(asks, self._plan.patience_ms)
        if any(ask.error for ask in asks):
            return None
        try:
            return calls.answer([ask.value for ask in asks])
        except RaftMQError:
            return None  # for example, incrementing a non-numeric value

    def _new_ttl(self) -> float:
        return self._chance.choice([0.0, 0.0, 0.0, 0.05, 0.5, 3.0])

    def _new_value(self, key: str) -> str | int:
        """Return a value that has not been written before."""
        self._count += 1
        if key.startswith("n") and self._chance.random() < 0.9:
            return self._chance.randrange(1 << 40)
        return f"{self._client.name}/{self._client.sessions}/{self._number}/{self._count}"
