"""Tests for the public `Cache` API."""

import asyncio
import cmath
import datetime
import functools
import math
import threading
import tracemalloc
import uuid
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

import broker.client.cache.calls
from broker.client.aio_cache import AsyncCache
from broker.client.cache.cache import Cache
from broker.client.cache.calls import compute_lock_arguments
from broker.client.cache.copies import CacheRequest
from broker.client.client import Client
from broker.client.locks import deadline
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
    """Provide clients with a manual clock, so that a slow test expires no lease or value."""
    monkeypatch.setattr(simulated_cache_clients, "lease_clock", lambda: 1_000_000)
    town = SimulatedCacheClients()
    monkeypatch.setattr(broker.client.cache.calls, "lease_clock", lambda: town.now_ms)
    return town


def pair(town: SimulatedCacheClients, **how: Any) -> tuple[Cache, Cache]:
    """Return the same cache as opened by two clients."""
    return town.client().cache(**how), town.client().cache(**how)


both = pytest.mark.parametrize("volatile", [False, True])


# --- values -----------------------------------------------------------------------------------


@both
def test_write_is_visible_to_other_client(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)
    assert there.get("a") is None and there.get("a", "none") == "none"
    here.put("a", {"price": 17})
    assert there.get("a") == here.get("a") == {"price": 17}
    there.put("a", [1, None])
    assert here.get("a") == [1, None]
    assert here.delete("a") and not here.delete("a") and not there.delete("a")
    assert there.get("a", "none") == "none"


@both
def test_add_and_compare_and_set_check_version(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)
    assert here.add("a", 1) and not there.add("a", 2)
    seen = there.look("a")
    assert seen is not None and seen[0] == 1
    assert there.compare_and_set("a", 2, seen[1])
    assert not there.compare_and_set("a", 3, seen[1])
    assert here.get("a") == 2 and here.look("x") is None
    assert not here.compare_and_set("x", 3, seen[1]) and here.compare_and_set("x", 3, 0)


def test_compare_and_set_rejects_version_local_to_another_process(
    town: SimulatedCacheClients,
) -> None:
    """Both processes change the key in memory, and the directory has seen neither change."""
    here, there = pair(town, volatile=True)
    here.put("a", "first")
    seen = here.look("a")
    assert seen is not None
    there.put("a", "second")
    assert not there.compare_and_set("a", "made of the first", seen[1])
    assert here.get("a") == "second"
    assert not here.compare_and_set("a", "whatever stands there", -1)


@both
def test_incr_is_shared_between_clients(town: SimulatedCacheClients, volatile: bool) -> None:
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
def test_bulk_writes_and_flushes_are_visible_to_other_client(
    town: SimulatedCacheClients, volatile: bool
) -> None:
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
def test_ttl_expires_key_for_all_clients(town: SimulatedCacheClients, volatile: bool) -> None:
    here, there = pair(town, volatile=volatile)
    here.put("a", 1, ttl=0.5)
    here.put("b", 1)
    assert there.get("a") == 1
    assert there.touch("b", 0.5) and not there.touch("x", 1)
    assert here.touch("a", 5)
    town.pass_time(600)
    assert (here.get("a"), here.get("b"), there.get("a"), there.get("b")) == (1, None, 1, None)


def test_incr_preserves_ttl(town: SimulatedCacheClients) -> None:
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
        ("msgpack", {"a": (1, b"x")}, {"a": (1, b"x")}),
        ("json", {"a": (1, 2.5)}, {"a": (1, 2.5)}),
        ("pickle", (1, {2}), (1, {2})),
        ("bytes", b"\x00", b"\x00"),
        ("msgpack", True, True),
        ("msgpack", 1 << 63, 1 << 63),
        ("msgpack", None, None),
    ],
)
def test_serializers_round_trip_values(
    town: SimulatedCacheClients, serializer: str, value: Any, read: Any
) -> None:
    here, there = pair(town, serializer=serializer)
    here.put("a", value)
    assert there.get("a", "none") == read == here.get("a", "none")
    assert type(here.get("a")) is type(read)


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_json_serializer_rejects_nan_and_infinity(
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


def test_mutating_returned_value_does_not_change_cache(town: SimulatedCacheClients) -> None:
    here, _ = pair(town)
    here.put("a", [1])
    here.get("a").append(2)
    assert here.get("a") == [1]


# --- invalid input ----------------------------------------------------------------------------


def test_error_names_invalid_argument(town: SimulatedCacheClients) -> None:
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
def test_error_names_invalid_option(option: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=option):
        Client().cache("c", **{option: value})


def test_conflicting_options_for_same_cache_are_rejected() -> None:
    client = Client()
    client.cache("c", lease=1.0)
    client.cache("c", lease=1.0, fallback=True, timeout=3)
    client.cache("d", lease=3.0)
    with pytest.raises(
        ConfigError, match=r"lease is 2000, but the cache was already created with 1000"
    ):
        client.cache("c")
    for name in ("", "a\0b"):
        with pytest.raises(InvalidArgument, match="name"):
            client.cache(name)


# --- timeouts and leases ----------------------------------------------------------------------


def test_timed_out_write_may_still_be_applied(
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
        here.get("a")  # the write may have been applied
    town.mute = False
    town.work()
    assert here.get("a") == there.get("a") == 2


def test_fallback_reads_newest_value_without_lease(town: SimulatedCacheClients) -> None:
    """A partitioned process with a copy blocks a write and the reads queued behind it."""
    here = town.client().cache(fallback=True, timeout=1)
    here.put("a", 1)
    said: list[Any] = []
    hear = town.house.handle_operation

    def without_leases(session: int, op: Any) -> None:
        said.append(op)
        if getattr(op, "newest", True) and "Join" not in type(op).__name__:
            hear(session, op)

    town.house.handle_operation = without_leases  # type: ignore[method-assign]
    assert here.get("a") == 1
    assert said[-1].newest


def in_asyncio(cache: Cache) -> Any:
    return asyncio.run(AsyncCache(cache).get("a"))


@pytest.mark.parametrize("read", [lambda cache: cache.get("a"), in_asyncio])
@pytest.mark.parametrize("fallback", [False, True])
def test_read_is_retried_in_new_session_after_expiry(
    town: SimulatedCacheClients, read: Callable[[Cache], Any], fallback: bool
) -> None:
    client = town.client()
    cache = client.cache(fallback=fallback)
    town.client().cache().put("a", 1)
    submit = client.submit

    def lose(_: object, ask: CacheRequest) -> None:
        client.submit = submit  # type: ignore[method-assign]
        ask.fail(SessionExpired("gone"))

    for client.reopens in (False, True):
        client.submit = lose  # type: ignore[method-assign]
        if client.reopens:
            assert read(cache) == 1
        else:
            with pytest.raises(SessionExpired):
                read(cache)


def test_partitioned_client_reads_copies_only_until_lease_expires(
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


def test_lease_renewal_does_not_revalidate_copy_fetched_earlier(
    town: SimulatedCacheClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread is suspended between fetching a copy and reading the clock.

    Meanwhile the lease expires, another client changes the key, and a second thread renews the
    lease.
    """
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


def test_expired_value_is_not_returned_while_another_thread_replaces_it(
    town: SimulatedCacheClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread is suspended between reading the data and the clock while another one writes."""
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


# --- computed values --------------------------------------------------------------------------


def test_get_or_compute_computes_once(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    computed: list[int] = []

    def compute() -> tuple[int, int]:
        computed.append(1)
        return (1, 2)

    assert here.get_or_compute("a", compute) == (1, 2)
    assert there.get_or_compute("a", compute) == (1, 2) and len(computed) == 1
    assert here.get_or_compute("none", lambda: None) is None
    assert there.get_or_compute("none", compute) is None
    assert town.locks.held == 0


def test_get_or_compute_propagates_stop_iteration(town: SimulatedCacheClients) -> None:
    """A coroutine would turn `StopIteration` into `RuntimeError`."""
    with pytest.raises(StopIteration):
        town.client().cache().get_or_compute("a", lambda: next(iter(())))

    def broken() -> Iterator[int]:
        yield next(iter(()))

    with pytest.raises(RuntimeError, match="generator raised StopIteration"):
        town.client().cache().get_or_compute("a", lambda: list(broken()))


def test_failed_computation_lets_next_caller_compute(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    with pytest.raises(ZeroDivisionError):
        here.get_or_compute("a", lambda: 1 // 0)
    assert town.locks.held == 0
    assert there.get_or_compute("a", lambda: 7) == 7


def test_get_or_compute_rechecks_cache_after_locking(town: SimulatedCacheClients) -> None:
    here, there = pair(town)

    def slow() -> int:
        there.put("a", "theirs")
        return 1

    assert here.get_or_compute("a", slow) == 1
    client = town.client()
    cache = client.cache()
    lock = client.lock

    def late(*args: Any, **how: Any) -> Any:
        there.put("b", "theirs")  # between the first read and the lock
        return lock(*args, **how)

    client.lock = late  # type: ignore[method-assign]
    assert cache.get_or_compute("b", lambda: 1 // 0) == "theirs"


Change = Callable[[Cache, Cache], object]


def succeed(cache: Cache) -> None:
    """Simulate a failover to a leader that tracks no copies, and notify all sessions."""
    town = cast(CacheClient, cache.client).town
    town.house.fail_over()
    for client in town.clients:
        client.coherence.on_resync(1, town.house.term)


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
def test_result_is_not_stored_if_key_changed_during_computation(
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
def test_async_result_is_not_stored_if_key_changed(
    town: SimulatedCacheClients, volatile: bool
) -> None:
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
def test_result_is_stored_despite_concurrent_reads(
    town: SimulatedCacheClients, volatile: bool
) -> None:
    """During the computation, the cached miss is evicted and the lease expires."""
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


def test_get_or_compute_raises_if_result_is_rejected(town: SimulatedCacheClients) -> None:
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


def test_memoize_calls_function_once_per_set_of_arguments(town: SimulatedCacheClients) -> None:
    here, there = pair(town)
    runs: list[Any] = []

    class Shop:
        @here.memoize(ttl=5, key=("item", "region"), name="Shop.price")
        def price(self, item: str, *, region: str = "eu") -> str:
            """Return the price."""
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
    assert Shop.price.__doc__ == "Return the price." and Shop.price.__name__ == "price"
    town.pass_time(5_100)
    one.price("a")
    assert len(runs) == 5

    @here.memoize()
    def long(text: str) -> int:
        return len(text)

    assert long("x" * 5_000) == 5_000 == long("x" * 5_000)
    assert len(long.cache_key("x" * 5_000)) <= 512 and long.forget("x" * 5_000)


def test_wait_for_computation_times_out(
    town: SimulatedCacheClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a timeout, two callers that need each other's keys would deadlock."""
    client = town.client()
    cache = client.cache()
    for key in ("a", "f()"):
        client.lock(owner=5, **compute_lock_arguments("c", key)).acquire()
    waits: list[float | None] = []
    ask = client.wait

    def wait(call: Call, timeout: float | None) -> Any:
        waits.append(timeout)
        return ask(call, timeout)

    monkeypatch.setattr(client, "wait", wait)
    monkeypatch.setattr(deadline, "time", SimpleNamespace(monotonic=lambda: 0.0))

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


def test_async_wait_for_computation_times_out(town: SimulatedCacheClients) -> None:
    client = town.client()
    for key in ("a", "f()"):
        client.lock(owner=5, **compute_lock_arguments("c", key)).acquire()

    async def compute() -> int:
        return 1

    async def read() -> None:
        cache = AsyncCache(client.cache())
        with pytest.raises(LockTimeout):
            await cache.get_or_compute("a", compute, wait=0.01)
        with pytest.raises(LockTimeout):
            await cache.memoize(name="f", wait=0.01)(compute)()

    asyncio.run(asyncio.wait_for(read(), 20))


def test_memoize_requires_name_for_closures_and_lambdas(town: SimulatedCacheClients) -> None:
    here, _ = pair(town)

    def adder(by: int) -> Callable[[int], int]:
        def add(number: int) -> int:
            return number + by

        return add

    with pytest.raises(InvalidArgument, match=r"name: .*adder.<locals>.add is a closure over by,"):
        here.memoize()(adder(1))
    with pytest.raises(InvalidArgument, match=r"name: .*<lambda>"):
        here.memoize()(lambda: 1)
    assert [here.memoize(name=f"add {by}")(adder(by))(1) for by in (1, 2)] == [2, 3]
    assert here.memoize(name="one")(lambda: 1).cache_key() == "one()"


def scaled(number, by=SimpleNamespace(factor=2)):  # noqa: B008
    return number * by.factor


def with_default(default):
    def describe(value=default):
        return repr(value)

    return describe


def test_memoize_accepts_defaults_that_cannot_be_part_of_a_key(town):
    memoize = town.client().cache().memoize()
    assert memoize(scaled)(3) == 6
    assert memoize(scaled).forget(3)
    defaults = [sentinel("ALL"), sentinel("NONE"), math.sin, math.cos, cmath.cos, *uuid.SafeUUID]
    defaults += [datetime.timedelta(days=1), datetime.timedelta(days=7)]
    assert [memoize(with_default(each))() for each in defaults] == [*map(repr, defaults)]


def test_memoize_requires_name_for_object_captured_in_default(town):
    cache, describe = town.client().cache(), with_default(SimpleNamespace(owner="ann"))
    with pytest.raises(InvalidArgument, match="name="):
        cache.memoize()(describe)()
    assert cache.memoize()(describe)(1) == "1"
    assert "ann" in cache.memoize(name="ann")(describe)()


def test_memoize_requires_name_for_object_captured_in_loop_of_module(town):
    source = """
for owner in owners:
    @memoize
    def describe(owner=owner):
        return owner.name
    names.append(describe())
"""
    owners, names = [SimpleNamespace(name=name) for name in ("ann", "bob")], []
    with pytest.raises(InvalidArgument, match="name="):
        exec(source, {"memoize": town.client().cache().memoize(), "owners": owners, "names": names})
    assert names == ["ann"]


class Account:
    def __init__(self, owner):
        self.owner = owner

    def statement(self, month):
        return f"{self.owner} {month}"

    @classmethod
    def kind(cls):
        return cls.__name__

    def __call__(self):
        return self.owner


@pytest.mark.parametrize("name", ["", "given"])
@pytest.mark.parametrize("interface", [lambda cache: cache, AsyncCache], ids=["sync", "async"])
@pytest.mark.parametrize(
    "method", [Account.statement, Account.kind.__func__, functools.cache(Account.statement)]
)
def test_memoize_requires_key_for_methods(town, interface, method, name):
    with pytest.raises(InvalidArgument, match=r"^key: "):
        interface(town.client().cache()).memoize(name=name)(method)


def test_key_function_separates_the_objects_of_a_method(town):
    memoize = town.client().cache().memoize(key=lambda self, month: f"{self.owner}:{month}")

    class Cached(Account):
        statement = memoize(Account.statement)

    ann, bob = Cached("ann"), Cached("bob")
    assert [ann.statement("May"), bob.statement("May")] == ["ann May", "bob May"]
    assert ann.statement.forget("May") and not ann.statement.forget("May")
    assert bob.statement.forget("May")


def closure_of(owner):
    def statement():
        return owner

    return statement


def named_object(owner):
    account = Account(owner)
    account.__name__ = account.__qualname__ = "account"
    return account


WITH_STATE = {
    "bound method": lambda owner: Account(owner).__call__,
    "bound class method": lambda owner: type(owner, (Account,), {}).kind,
    "bound built-in": lambda owner: owner.lower,
    "wrapped bound method": lambda owner: functools.cache(Account(owner).__call__),
    "partial": lambda owner: functools.partial(str.lower, owner),
    "named partial": lambda owner: functools.wraps(str.lower)(functools.partial(str.lower, owner)),
    "callable object": Account,
    "named callable object": named_object,
    "wrapped closure": lambda owner: functools.cache(closure_of(owner)),
}


@pytest.mark.parametrize("make", WITH_STATE.values(), ids=WITH_STATE)
def test_memoize_requires_name_for_callables_with_state(town, make):
    cache = town.client().cache()
    with pytest.raises(InvalidArgument, match=r"^name: "):
        cache.memoize()(make("ann"))
    assert [cache.memoize(name=each)(make(each))() for each in ("ann", "bob")] == ["ann", "bob"]


@pytest.mark.parametrize("function", [math.sqrt, functools.cache(math.sqrt), float])
def test_memoize_derives_name_of_built_in_and_decorated_functions(town, function):
    assert town.client().cache().memoize()(function)(1) == 1


def test_memoized_name_does_not_run_into_the_key(town):
    cache = town.client().cache()
    line = cache.memoize(name="line", key=str)(lambda number: f"line {number}")
    line2 = cache.memoize(name="line2", key=str)(lambda number: f"line2 {number}")
    assert (line(21), line2(1)) == ("line 21", "line2 1")


# --- eviction and statistics ------------------------------------------------------------------


def test_reported_size_approximates_memory_use(town: SimulatedCacheClients) -> None:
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
def test_hot_key_survives_scan_only_with_lfu(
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
    assert cache.stats().hits == hits, "a formerly popular key is never evicted"


def test_stats_count_misses_and_invalidations(town: SimulatedCacheClients) -> None:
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


def test_incr_of_owned_key_is_thread_safe(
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
