"""Caches as callers see them."""

from __future__ import annotations

import asyncio
import math
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

import broker.client.cache.calls
from broker.client.aio_cache import AsyncCache
from broker.client.cache.cache import Cache
from broker.client.cache.calls import lock_of
from broker.client.cache.copies import CacheAsk
from broker.client.client import Client
from broker.client.locks import time_left
from broker.client.session.calls import Call
from broker.errors import (
    CacheUnavailable,
    Code,
    ConfigError,
    ContentTooLarge,
    DeadlineExceeded,
    InvalidArgument,
    LockTimeout,
    NotFound,
    PreconditionFailed,
    SessionExpired,
)
from broker.protocol import RefusedAnswer
from tests.broker.client.cache import simulated_cache_clients
from tests.broker.client.cache.simulated_cache_clients import CacheClient, SimulatedCacheClients


@pytest.fixture
def town(monkeypatch: pytest.MonkeyPatch) -> SimulatedCacheClients:
    """Only the test advances the clock of the caches, so a pause ends no lease and no value."""
    monkeypatch.setattr(simulated_cache_clients, "lease_clock", lambda: 1_000_000)
    town = SimulatedCacheClients()
    monkeypatch.setattr(broker.client.cache.calls, "lease_clock", lambda: town.now_ms)
    return town


def pair(town: SimulatedCacheClients, **how: Any) -> tuple[Cache, Cache]:
    """The same cache in two processes."""
    return town.client().cache(**how), town.client().cache(**how)


both = pytest.mark.parametrize("volatile", [False, True])


# --- values -----------------------------------------------------------------------------------


@both
def test_what_one_writes_the_other_reads(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)
    assert there.get("a") is None and there.get("a", "none") == "none"
    here.put("a", {"price": 17})
    assert there.get("a") == here.get("a") == {"price": 17}
    there.put("a", [1, None])
    assert here.get("a") == [1, None]
    assert here.delete("a") and not here.delete("a") and not there.delete("a")
    assert there.get("a", "none") == "none"


@both
def test_a_value_stands_until_its_version_does_not(
    town: SimulatedCacheClients, volatile: bool
) -> None:
    here, there = pair(town, volatile=volatile)
    assert here.add("a", 1) and not there.add("a", 2)
    seen = there.look("a")
    assert seen is not None and seen[0] == 1
    assert there.compare_and_set("a", 2, seen[1])
    assert not there.compare_and_set("a", 3, seen[1])
    assert here.get("a") == 2 and here.look("x") is None
    assert not here.compare_and_set("x", 3, seen[1]) and here.compare_and_set("x", 3, 0)


def test_a_version_of_one_process_is_none_of_another(town: SimulatedCacheClients) -> None:
    """Both change the key in their memory, and the directory has seen neither change."""
    here, there = pair(town, volatile=True)
    here.put("a", "first")
    seen = here.look("a")
    assert seen is not None
    there.put("a", "second")
    assert not there.compare_and_set("a", "made of the first", seen[1])
    assert here.get("a") == "second"
    assert not here.compare_and_set("a", "whatever stands there", -1)


@both
def test_numbers_are_counted_by_all_together(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)
    assert [cache.incr("n") for cache in (here, there, here, here)] == [1, 2, 3, 4]
    here.put("n", 10)
    assert there.incr("n", -3) == 7 == here.get("n")
    assert there.incr("m", 1, 100) == 101
    with pytest.raises(NotFound):
        here.incr("x", initial=None)
    here.put("text", "one")
    for cache in (here, there):
        with pytest.raises(PreconditionFailed):
            cache.incr("text")
    assert there.get("text") == "one"


@both
def test_many_at_a_time(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)
    here.put_many({f"k{number}": number for number in range(12)})
    assert there.get_many(["k3", "nothing", "k4", "k3"]) == {"k3": 3, "k4": 4}
    assert there.get_many([]) == {}
    assert there.delete_many(["k3", "k3", "nothing"]) == 1
    assert volatile or (here.flush("k1"), there.flush()) == (3, 8)
    here.flush("k1")
    assert there.get("k1") is None and there.get("k2") == (2 if volatile else None)
    there.flush()
    assert here.get_many([f"k{number}" for number in range(12)]) == {}


@both
def test_a_time_to_live_ends_for_all(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)
    here.put("a", 1, ttl=0.5)
    here.put("b", 1)
    assert there.get("a") == 1
    assert there.touch("b", 0.5) and not there.touch("x", 1)
    assert here.touch("a", 5)
    town.pass_time(600)
    assert (here.get("a"), here.get("b"), there.get("a"), there.get("b")) == (1, None, 1, None)


def test_a_counter_keeps_its_time_to_live(town: SimulatedCacheClients) -> None:
    here, there = pair(town, volatile=True)
    here.put("a", 1, ttl=5)
    there.incr("a")
    town.pass_time(1_000)
    assert here.get("a") == 2
    town.pass_time(5_000)
    assert there.get("a") is None


@pytest.mark.parametrize(
    ("serializer", "value", "read"),
    [
        ("msgpack", {"a": (1, b"x")}, {"a": [1, b"x"]}),
        ("json", {"a": (1, 2.5)}, {"a": [1, 2.5]}),
        ("pickle", (1, {2}), (1, {2})),
        ("bytes", b"\x00", b"\x00"),
        ("msgpack", True, True),
        ("msgpack", 1 << 63, 1 << 63),
        ("msgpack", None, None),
    ],
)
def test_values_come_back(
    town: SimulatedCacheClients, serializer: str, value: Any, read: Any
) -> None:
    here, there = pair(town, serializer=serializer)
    here.put("a", value)
    assert there.get("a", "none") == read == here.get("a", "none")
    assert type(here.get("a")) is type(read)


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_json_has_no_place_for_what_is_no_number(
    town: SimulatedCacheClients, number: float
) -> None:
    here, there = pair(town, serializer="json")
    for value in (number, {"a": [None, (1.0, {number})]}):
        with pytest.raises(InvalidArgument, match=f"value .* {number}$"):
            here.put("a", value)
    here.put("a", {"null": None, "b": [1.5]})
    assert there.get("a") == {"null": None, "b": [1.5]}
    here, there = pair(town)
    here.put("b", [number])
    assert repr(there.get("b")) == f"[{number}]"


def test_who_changes_what_was_read_changes_nothing_for_others(town: SimulatedCacheClients) -> None:
    here, _ = pair(town)
    here.put("a", [1])
    here.get("a").append(2)
    assert here.get("a") == [1]


# --- what is wrong ----------------------------------------------------------------------------


def test_wrong_arguments_are_named(town: SimulatedCacheClients) -> None:
    cache = town.client().cache()
    for wrong in ("", 5, None, ["a"], "x" * 513):
        with pytest.raises(InvalidArgument, match="key"):
            cache.get(wrong)  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match="key"):
            cache.put(wrong, 1)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="keys"):
        cache.get_many("abc")
    with pytest.raises(InvalidArgument, match="ttl"):
        cache.put("a", 1, ttl=-1)
    with pytest.raises(InvalidArgument, match="by"):
        cache.incr("a", 1.5)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="value"):
        cache.put("a", object())
    with pytest.raises(InvalidArgument, match="bytes"):
        town.client().cache(serializer="bytes").put("a", "text")
    with pytest.raises(ContentTooLarge):
        town.client().cache("v", volatile=True).put("a", b"x" * (1 << 21))


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("capacity_bytes", -1),
        ("capacity_bytes", 1.5),
        ("policy", "fifo"),
        ("lease", 0),
        ("volatile", 1),
        ("write_back", "x"),
        ("serializer", "yaml"),
    ],
)
def test_a_wrong_option_is_named(option: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=option):
        Client().cache("c", **{option: value})


def test_one_name_has_one_set_of_options() -> None:
    client = Client()
    client.cache("c", lease=1.0)
    client.cache("c", lease=1.0, fallback=True, timeout=3)
    client.cache("d", lease=3.0)
    with pytest.raises(
        ConfigError, match=r"lease is 2000, but this client created it before with 1000"
    ):
        client.cache("c")
    for name in ("", "a\0b"):
        with pytest.raises(InvalidArgument, match="name"):
            client.cache(name)


# --- time -------------------------------------------------------------------------------------


def test_a_read_that_takes_too_long_says_so_and_a_change_may_be_done(
    town: SimulatedCacheClients,
) -> None:
    here, there = pair(town)
    here.put("a", 1)
    town.mute = True
    with pytest.raises(CacheUnavailable, match="'c'"):
        there.get("a")
    with pytest.raises(DeadlineExceeded):
        here.put("a", 2)
    with pytest.raises(CacheUnavailable):
        here.get("a")  # perhaps it is 2 by now
    town.mute = False
    town.work()
    assert here.get("a") == there.get("a") == 2


def test_a_fallback_asks_for_the_newest_value(town: SimulatedCacheClients) -> None:
    """A process that is cut off with a copy holds up a write, and those who read behind it."""
    here = town.client().cache(fallback=True, timeout=1)
    here.put("a", 1)
    said: list[Any] = []
    hear = town.house.hear

    def without_leases(session: int, op: Any) -> None:
        said.append(op)
        if getattr(op, "newest", True) and "Join" not in type(op).__name__:
            hear(session, op)

    town.house.hear = without_leases  # type: ignore[method-assign]
    assert here.get("a") == 1
    assert said[-1].newest


def in_asyncio(cache: Cache) -> Any:
    return asyncio.run(AsyncCache(cache).get("a"))


@pytest.mark.parametrize("read", [lambda cache: cache.get("a"), in_asyncio])
@pytest.mark.parametrize("fallback", [False, True])
def test_a_read_that_meets_the_loss_of_its_session_asks_in_the_next_one(
    town: SimulatedCacheClients, read: Callable[[Cache], Any], fallback: bool
) -> None:
    client = town.client()
    cache = client.cache(fallback=fallback)
    town.client().cache().put("a", 1)
    submit = client.submit

    def lose(_: object, ask: CacheAsk) -> None:
        client.submit = submit  # type: ignore[method-assign]
        ask.fail(SessionExpired("gone"))

    for client.reopens in (False, True):
        client.submit = lose  # type: ignore[method-assign]
        if client.reopens:
            assert read(cache) == 1
        else:
            with pytest.raises(SessionExpired):
                read(cache)


def test_who_hears_nothing_reads_its_copies_no_longer_than_its_lease(
    town: SimulatedCacheClients,
) -> None:
    here, there = pair(town)
    here.put("a", "old")
    assert here.get("a") == "old"
    town.clients[0].cut = True
    with pytest.raises(DeadlineExceeded):
        there.put("a", "new")
    assert here.get("a") == "old"
    town.pass_time(2_100)
    assert there.get("a") == "new"
    with pytest.raises(CacheUnavailable):
        here.get("a")


def test_a_copy_that_was_taken_out_before_a_renewal_does_not_live_by_it(
    town: SimulatedCacheClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread stands still between the table and the clock. Meanwhile the lease runs out, somebody
    else changes the key, and another thread has the lease renewed."""
    here, there = pair(town)
    here.put("a", "old")
    assert here.get("a") == "old"
    meanwhile = [True]

    def clock() -> int:
        if meanwhile:
            meanwhile.clear()
            town.late_ms += 5_000
            there.put("a", "new")
            assert here.get("a") == "new"
        return town.now_ms

    monkeypatch.setattr(broker.client.cache.calls, "lease_clock", clock)
    assert here.get("a") == "new"


def test_what_was_over_is_not_read_while_it_is_replaced(
    town: SimulatedCacheClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread stands still between the data and the clock, and another one puts a new value."""
    here, _ = pair(town, volatile=True)
    here.put("a", "old", ttl=0.2)
    town.pass_time(500)
    meanwhile = ["new"]

    def clock() -> int:
        if meanwhile:
            here.put("a", meanwhile.pop())
        return town.now_ms

    monkeypatch.setattr(broker.client.cache.calls, "lease_clock", clock)
    assert here.get("a") == "new"
    assert not meanwhile


# --- computing --------------------------------------------------------------------------------


def test_a_value_is_computed_once(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    computed: list[int] = []

    def compute() -> tuple[int, int]:
        computed.append(1)
        return (1, 2)

    assert here.get_or_compute("a", compute) == [1, 2]
    assert there.get_or_compute("a", compute) == [1, 2] and len(computed) == 1
    assert here.get_or_compute("none", lambda: None) is None
    assert there.get_or_compute("none", compute) is None
    assert town.locks.held == 0


def test_whatever_a_function_raises_reaches_its_caller(town: SimulatedCacheClients) -> None:
    """Also what ends an iteration: no coroutine lets that through."""
    with pytest.raises(StopIteration):
        town.client().cache().get_or_compute("a", lambda: next(iter(())))

    def broken() -> Iterator[int]:
        yield next(iter(()))

    with pytest.raises(RuntimeError, match="generator raised StopIteration"):
        town.client().cache().get_or_compute("a", lambda: list(broken()))


def test_when_computing_fails_the_next_one_computes(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    with pytest.raises(ZeroDivisionError):
        here.get_or_compute("a", lambda: 1 // 0)
    assert town.locks.held == 0
    assert there.get_or_compute("a", lambda: 7) == 7


def test_who_gets_the_lock_looks_again_before_it_computes(town: SimulatedCacheClients) -> None:
    here, there = pair(town)

    def slow() -> int:
        there.put("a", "theirs")
        return 1

    assert here.get_or_compute("a", slow) == 1
    client = town.client()
    cache = client.cache()
    lock = client.lock

    def late(*args: Any, **how: Any) -> Any:
        there.put("b", "theirs")  # between the first look and the lock
        return lock(*args, **how)

    client.lock = late  # type: ignore[method-assign]
    assert cache.get_or_compute("b", lambda: 1 // 0) == "theirs"


Change = Callable[[Cache, Cache], object]


def succeed(cache: Cache) -> None:
    """The shard has another leader, which knows of no copies; all sessions hear of it."""
    town = cast(CacheClient, cache.client).town
    town.house.succeed()
    for client in town.clients:
        client.coherence.resynced(1, town.house.term)


CHANGES: dict[str, Change] = {
    "deleted elsewhere": lambda _, there: there.delete("a"),
    "deleted here": lambda here, _: here.delete("a"),
    "stored elsewhere": lambda _, there: there.put("a", "new"),
    "stored and deleted": lambda here, there: (there.put("a", "new"), here.delete("a")),
    "flushed elsewhere": lambda _, there: there.flush(),
    "flushed here": lambda here, _: here.flush("a"),
    "computed again": lambda _, there: there.get_or_compute("a", lambda: "new"),
    "deleted at another leader": lambda _, there: (succeed(there), there.delete("a")),
}


@both
@pytest.mark.parametrize("change", list(CHANGES))
def test_a_result_of_what_was_before_a_change_is_not_stored(
    town: SimulatedCacheClients, volatile: bool, change: str
) -> None:
    here, there = pair(town, volatile=volatile)
    expected: list[Any] = []

    def compute() -> str:
        CHANGES[change](here, there)
        expected.append(there.get("a", "none"))
        return "old"

    assert here.get_or_compute("a", compute) == "old"
    assert here.get("a", "none") == there.get("a", "none") == expected[0]
    assert here.get_or_compute("a", lambda: "next") == (
        "next" if expected == ["none"] else expected[0]
    )


@both
def test_nor_is_it_in_asyncio(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)

    async def compute() -> str:
        there.delete("a")
        return "old"

    async def read() -> None:
        cache = AsyncCache(here)
        assert await cache.get_or_compute("a", compute) == "old"
        assert await cache.get("a") is None

    asyncio.run(read())


@both
def test_a_result_is_stored_whoever_reads_meanwhile(
    town: SimulatedCacheClients, volatile: bool
) -> None:
    """The copy of nothing goes for want of room, and the lease runs out."""
    here, there = pair(town, volatile=volatile, capacity_bytes=1)

    def compute() -> str:
        assert there.get("a") is None and there.look("a") is None and not there.delete("b")
        assert here.stats().keys == 0
        town.pass_time(60_000)
        there.put("c", 1)
        return "new"

    assert here.get_or_compute("a", compute, ttl=5.0) == "new" == there.get("a") == here.get("a")
    town.pass_time(5_100)
    assert there.get("a") is None


def test_a_result_that_cannot_be_stored_is_an_error(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    done = town.house._done

    def refuse(session: int, op: Any) -> Any:
        if getattr(op, "value", None) == b"\xa3new":
            return RefusedAnswer(op.seq, Code.CONTENT_TOO_LARGE, "too large")
        return done(session, op)

    town.house._done = refuse  # type: ignore[method-assign]
    with pytest.raises(ContentTooLarge):
        here.get_or_compute("a", lambda: "new")
    assert there.add("a", 1) and here.stats().lost == 0 == town.locks.held


def test_a_function_runs_once_for_its_arguments(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    runs: list[Any] = []

    class Shop:
        @here.memoize(ttl=5, name="Shop.price")
        def price(self, item: str, *, region: str = "eu") -> str:
            """What it costs."""
            runs.append(item)
            return f"{item} in {region}"

        @there.memoize(key="item", name="Shop.name")
        def name(self, item: str, language: str) -> str:
            runs.append(item)
            return language

    one, other = Shop(), Shop()
    assert one.price("a") == other.price(item="a", region="eu") == "a in eu"
    assert one.price("a", region="us") == "a in us" and runs == ["a", "a"]
    assert one.price.cache_key("a") == 'Shop.price(item="a",region="eu")'
    assert one.price.forget("a") and not one.price.forget("a")
    other.price("a")
    assert len(runs) == 3
    assert one.name("x", "de") == other.name("x", "fr") == "de"
    assert Shop.price.__doc__ == "What it costs." and Shop.price.__name__ == "price"
    town.pass_time(5_100)
    one.price("a")
    assert len(runs) == 5

    @here.memoize()
    def long(text: str) -> int:
        return len(text)

    assert long("x" * 5_000) == 5_000 == long("x" * 5_000)
    assert len(long.cache_key("x" * 5_000)) <= 512 and long.forget("x" * 5_000)


def test_who_computes_is_waited_for_so_long(
    town: SimulatedCacheClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or two that compute one another's keys would wait for ever."""
    client = town.client()
    cache = client.cache()
    for key in ("a", "f()"):
        client.lock(owner=5, **lock_of("c", key)).acquire()
    waits: list[float | None] = []
    ask = client.wait

    def wait(call: Call, timeout: float | None) -> Any:
        waits.append(timeout)
        return ask(call, timeout)

    monkeypatch.setattr(client, "wait", wait)
    monkeypatch.setattr(time_left, "time", SimpleNamespace(monotonic=lambda: 0.0))

    def last_wait(**how: Any) -> float | None:
        for read in (
            lambda: cache.get_or_compute("a", lambda: 1, **how),
            cache.memoize(name="f", **how)(lambda: 1),
        ):
            with pytest.raises(LockTimeout, match="c/"):
                read()
        return waits[-1]

    assert last_wait() == 60 and last_wait(wait=7) == 7
    assert last_wait(wait=None) is None


def test_who_computes_is_waited_for_so_long_in_asyncio(town: SimulatedCacheClients) -> None:
    client = town.client()
    for key in ("a", "f()"):
        client.lock(owner=5, **lock_of("c", key)).acquire()

    async def compute() -> int:
        return 1

    async def read() -> None:
        cache = AsyncCache(client.cache())
        with pytest.raises(LockTimeout):
            await cache.get_or_compute("a", compute, wait=0.01)
        with pytest.raises(LockTimeout):
            await cache.memoize(name="f", wait=0.01)(compute)()

    asyncio.run(asyncio.wait_for(read(), 20))


def test_functions_that_may_share_a_name_are_given_one(town: SimulatedCacheClients) -> None:
    here, _ = pair(town)

    def adder(by: int) -> Callable[[int], int]:
        def add(number: int) -> int:
            return number + by

        return add

    with pytest.raises(InvalidArgument, match=r"name: .*adder.<locals>.add .*\(by\)"):
        here.memoize()(adder(1))
    with pytest.raises(InvalidArgument, match=r"name: .*<lambda>"):
        here.memoize()(lambda: 1)
    assert [here.memoize(name=f"add {by}")(adder(by))(1) for by in (1, 2)] == [2, 3]
    assert here.memoize(name="one")(lambda: 1).cache_key() == "one()"


# --- no room, and looking ---------------------------------------------------------------------


def test_the_size_of_copies_is_about_what_they_take(town: SimulatedCacheClients) -> None:
    cache = town.client().cache(capacity_bytes=64 << 20)
    cache.get("warm")
    tracemalloc.start()
    keys = [f"user/{number:06}" for number in range(3_000)]
    for number, key in enumerate(keys):
        text = "x" * (number % 200)
        town.house.keys["c", key] = (1, msgspec.msgpack.encode(text), -1)
    cache.get_many(keys)
    town.house.guests.clear()
    town.house.keys.clear()
    del keys
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 0.8 < cache.stats().bytes / taken < 1.25


@pytest.mark.parametrize(("policy", "stays"), [("lru", False), ("lfu", True)])
def test_what_is_read_often_outlives_a_scan_or_not(
    town: SimulatedCacheClients, policy: str, stays: bool
) -> None:
    cache = town.client().cache(capacity_bytes=20_000, policy=policy)
    cache.put("often", 1)
    for _ in range(50):
        cache.get("often")
    for number in range(100):
        cache.put(f"once{number}", 1)
    stats = cache.stats()
    assert stats.bytes <= 20_000 and stats.gone["evict"] > 50
    hits = stats.hits
    cache.get("often")
    assert (cache.stats().hits > hits) is stays
    for number in range(3_000):
        cache.put(f"later{number}", 1)
    hits = cache.stats().hits
    cache.get("often")
    assert cache.stats().hits == hits, "what was popular once stays for ever"


def test_stats_say_what_has_become_of_copies(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    assert here.stats().keys == 0
    here.put("a", 1)
    here.get("a")
    here.get("b")
    there.put("a", 2)
    here.get("a")
    stats = here.stats()
    assert (stats.keys, stats.misses, stats.owned, stats.lost) == (2, 2 + 1, 0, 0)
    assert stats.gone == {"invalidate": 1} and stats.steps["SHARED>INVALID"] == 1
    assert stats.invalidations == 1 and stats.renewals >= 1 and stats.bytes > 0
    another = Cache(lambda: here.client, here.options, fallback=False, timeout=None)
    assert another.stats() == stats


def test_threads_change_what_their_process_owns_one_after_the_other(
    town: SimulatedCacheClients,
) -> None:
    cache = town.client().cache(volatile=True)
    cache.incr("n")
    threads = [
        threading.Thread(target=lambda: [cache.incr("n") for _ in range(2_000)]) for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert cache.get("n") == 8_001
