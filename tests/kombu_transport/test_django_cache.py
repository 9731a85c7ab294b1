"""Tests of the Django cache backend on a real cluster.

Django's own backend test class runs in `tests.third_party.libraries`.
"""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.conf import settings
from django.core.cache import BaseCache, caches
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from broker.client import Client
from broker.errors import InvalidArgument, LockLost, LockTimeout, NotHolder
from kombu_transport.django_cache import RaftMQCache
from tests.kombu_transport.subprocesses import LineProcess, line_process
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

BACKEND = "kombu_transport.django_cache.RaftMQCache"


@pytest.fixture(scope="module", autouse=True)
def django(triple: Cluster) -> Iterator[None]:
    if not settings.configured:  # possible only once per process
        settings.configure()
    default = {"BACKEND": BACKEND, "LOCATION": triple.url}
    with override_settings(
        CACHES={
            "default": {**default, "TIMEOUT": 60},
            "other": {**default, "LOCATION": [triple.url], "KEY_PREFIX": "other", "VERSION": 2},
            "short": {**default, "TIMEOUT": 0.3, "OPTIONS": {"name": "short", "policy": "lfu"}},
            "plain": {**default, "OPTIONS": {"name": "plain", "serializer": "json"}},
        }
    ):
        yield


@pytest.fixture
def cache() -> Iterator[Any]:
    cache: BaseCache = caches["default"]
    yield cache
    cache.clear()


PARTY = """
import sys
from django.conf import settings
default = {"BACKEND": sys.argv[1], "LOCATION": sys.argv[2], "OPTIONS": {"session_grace": 0.5}}
settings.configure(CACHES={"default": default})
from django.core.cache import cache

print("ready", flush=True)
for word in sys.stdin:
    print(cache.get(word.strip()), flush=True)
"""


@pytest.fixture
def other(triple: Cluster) -> Iterator[LineProcess]:
    """Another process that reads keys from its input and prints their cached values."""
    with line_process(PARTY, BACKEND, triple.url) as other:
        yield other


def test_other_process_never_reads_stale_value(cache: Any, other: LineProcess) -> None:
    for number in range(20):
        cache.set("a", {"number": number})
        assert other.request("a") == f"{{'number': {number}}}"


def test_suspended_process_recovers_after_session_expiry(cache: Any, other: LineProcess) -> None:
    cache.set("a", 1)
    assert other.request("a") == "1"
    client: Client = cache.raftmq.client

    def has_session() -> bool:
        pids = {each["client"]["pid"] for each in client.inspect("sessions")}
        return str(other.process.pid) in pids

    eventually(has_session, 30, "its session")  # the list omits a node that answers late
    other.process.send_signal(signal.SIGSTOP)
    cache.set("a", 2)  # returns when the other process's lease expires
    eventually(lambda: not has_session(), 30, "the end of its session")
    other.process.send_signal(signal.SIGCONT)
    assert other.request("a") == "2"


def test_cache_works_in_processes_forked_after_first_use(cache: Any) -> None:
    """gunicorn forks its workers in this way with --preload."""
    cache.set_many({"a": [1], "n": 0})
    assert cache.get("a") == [1]
    children = []
    for _ in range(3):
        pid = os.fork()
        if pid == 0:
            code = 1
            try:
                assert cache.get("a") == [1]
                assert len({cache.incr("n") for _ in range(20)}) == 20
                cache.raftmq.client.close()
                code = 0
            finally:
                os._exit(code)
        children.append(pid)
    assert [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children] == [0, 0, 0]
    assert cache.get("n") == 60


def test_threads_share_cached_copies(cache: Any) -> None:
    cache.set("a", [1])
    cache.set("n", 0)
    seen: set[int] = set()
    barrier = threading.Barrier(4)

    def use(number: int) -> int:
        if number < barrier.parties:
            barrier.wait(30)  # each thread gets at least one call
        mine: Any = caches["default"]
        seen.add(id(mine))
        assert mine.get("a") == [1] and mine.raftmq is cache.raftmq
        total: int = mine.incr("n")
        return total

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(use, range(100))) == list(range(1, 101))
    assert len(seen) == 4
    before = cache.raftmq.stats()
    assert [cache.get("a") for _ in range(50)] == [[1]] * 50
    after = cache.raftmq.stats()
    assert (after.hits - before.hits, after.misses) == (50, before.misses)


@pytest.mark.timing
def test_timeouts_expire_entries(cache: Any) -> None:
    short: Any = caches["short"]
    assert short.default_timeout == 0  # Django truncates it to whole seconds
    short.set("a", 1)
    assert "a" not in short
    short.set_many({"a": 1, "b": 2}, timeout=None)
    assert short.get_many("abc") == {"a": 1, "b": 2}
    short.set_many({"a": 1}, timeout=-1)
    assert short.touch("b", 0) and not short.touch("b", 10) and short.get_many("ab") == {}
    assert short.add("a", 1, timeout=0) and short.add("a", 1, timeout=0.3)
    assert not short.add("a", 1, timeout=0) and not short.add("a", 2, timeout=9)
    time.sleep(0.35)
    assert short.get("a", "gone") == "gone"
    century = 100 * 365 * 24 * 3600
    short.set("a", 1, timeout=century)
    assert short.get("a") == 1 and short.touch("a", century) and short.add("b", 1, timeout=century)


def test_json_serializer_avoids_pickle(triple: Cluster) -> None:
    """With pickle, any client that can write to the cluster can run code in the readers."""
    plain = caches["plain"]
    plain.set("a", {"pair": (1, 2)})
    assert plain.get("a") == {"pair": (1, 2)}
    plain.set("a", {"pair": [1, 2]})
    with pytest.raises(InvalidArgument, match="cannot be stored"):
        plain.set("a", object())
    with Client(triple.url) as client:
        stored = client.cache("plain", serializer="bytes").get(plain.make_key("a"))
    assert stored == b'{"pair":[1,2]}'


def test_incr_and_decr_reject_missing_or_non_integer_value(cache: Any) -> None:
    with pytest.raises(ValueError, match="'n' not found"):
        cache.incr("n")
    cache.set("n", 1.5)
    with pytest.raises(TypeError, match="'n'"):
        cache.decr("n")


@pytest.mark.filterwarnings("ignore:Cache key will cause errors")  # Django's memcached warning
def test_long_keys_stay_distinct(cache: Any) -> None:
    keys = ["é" * 400 + end for end in "xy"]
    cache.set_many({key: key[-1] for key in keys})
    assert cache.get_many(keys) == {key: key[-1] for key in keys}
    cache.delete_many(keys[1:])
    assert [key in cache for key in keys] == [True, False]


def test_async_methods_are_supported(cache: Any) -> None:
    async def use() -> None:
        await cache.aset_many({"a": 1, "b": None}, timeout=60)
        assert await cache.aget_many(["a", "b", "c"]) == {"a": 1, "b": None}
        assert await asyncio.gather(*(cache.aincr("a") for _ in range(20)))
        assert await cache.aget("a") == 21 and await cache.adecr("a") == 20
        assert await cache.aget("b", 1) is None and await cache.aget("c", 1) == 1
        assert await cache.aget_or_set("c", lambda: 7) == 7 and await cache.ahas_key("c")
        await cache.adelete_many(["a", "b"])
        assert await cache.adelete("c") and not await cache.aget_many("abc")
        assert await cache.aadd("a", 1) and await cache.atouch("a", 9)
        await cache.aclear()
        assert await cache.aget("a") is None

    asyncio.run(use())


def test_invalid_options_raise_improperly_configured(cache: Any, triple: Cluster) -> None:
    for options, text in (
        ({"capacity": 1}, "unknown option 'capacity'; the options are: .*capacity_bytes"),
        ({"policy": "random"}, "policy"),
        ({"lease": "long"}, "lease"),
        ({"policy": "lfu"}, "policy is 'lfu', but the cache was already created with 'lru'"),
        ({"name": ""}, "name"),
    ):
        with pytest.raises(ImproperlyConfigured, match=text):
            RaftMQCache(triple.url, {"OPTIONS": options})
    with pytest.raises(ImproperlyConfigured):
        RaftMQCache("redis://127.0.0.1", {})


def test_lock_matches_django_redis_api(cache: Any) -> None:
    """Each lock object is a separate owner, even within one thread."""
    first = cache.lock("report", timeout=60)
    second = cache.lock("report", blocking_timeout=0.1)
    with first:
        assert first.owned() and first.extend(10) and first.check()
        assert second.locked() and not second.owned()
        assert not second.acquire() and not second.acquire(blocking=False)
        assert not first.acquire(blocking=False)
        with pytest.raises(LockTimeout, match="report"), second:
            raise AssertionError
        assert cache.lock("report", version=7).acquire(blocking=False)
    assert not first.locked()
    assert second.acquire(blocking_timeout=10)
    second.release()
    with pytest.raises(NotHolder):
        second.release()


def test_lock_is_released_after_timeout(cache: Any) -> None:
    """Applications leave such a lock unreleased to run something once per period."""
    assert cache.lock("minute", timeout=0.2).acquire(blocking=False)
    first = cache.lock("minute", timeout=0.2, blocking_timeout=10)
    second = cache.lock("minute", timeout=60, blocking_timeout=10)
    assert first.acquire() and second.acquire()
    assert not first.owned()
    for call in first.check, first.extend, first.release:
        with pytest.raises(LockLost, match="timed out"):
            call()
    assert second.check() and not first.acquire(blocking=False)
    second.release()
    with pytest.raises(LockLost, match="timed out"), first:
        assert second.acquire()


def test_extend_changes_lock_timeout(cache: Any) -> None:
    lock = cache.lock("longer", timeout=0.5)
    assert lock.acquire() and lock.extend(60)
    assert not cache.lock("longer").acquire(blocking_timeout=1)
    assert lock.extend(0.1, replace_ttl=True)
    assert cache.lock("longer").acquire(blocking_timeout=10)
