"""Tests for caches on real nodes, with clients that are killed, suspended or forked."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker.client import Cache, Client
from broker.client.aio_cache import AsyncCache
from broker.errors import ContentTooLarge, PreconditionFailed
from tests.support.cluster import Cluster, die_with_parent, eventually, python_environment

pytestmark = pytest.mark.slow

SOON_S = 20.0


@pytest.fixture
def client(calm_cluster: Cluster) -> Iterator[Client]:
    with Client(calm_cluster.url, timeout=20, connect_timeout=20) as client:
        yield client


@pytest.fixture
def other(calm_cluster: Cluster) -> Iterator[Client]:
    with Client(calm_cluster.url, timeout=20, connect_timeout=20) as client:
        yield client


def run(cluster: Cluster, program: str, *arguments: str) -> subprocess.Popen[str]:
    """Run Python code in a new process, with the cluster URL as its first argument."""
    return subprocess.Popen(
        [sys.executable, "-c", program, cluster.url, *arguments],
        env=python_environment(),
        preexec_fn=die_with_parent,
        stdout=subprocess.PIPE,
        text=True,
    )


# --- running processes ------------------------------------------------------------------------


@pytest.mark.parametrize("volatile", [False, True])
def test_write_is_immediately_visible_to_other_client(
    client: Client, other: Client, volatile: bool
) -> None:
    name = f"fresh {volatile}"
    here, there = (each.cache(name, volatile=volatile) for each in (client, other))
    for number in range(100):
        here.put("a", {"number": number})
        assert there.get("a") == {"number": number}
        assert there.incr("count") == 2 * number + 1
        assert here.incr("count") == 2 * number + 2
    assert here.stats().lost == there.stats().lost == 0


def test_cache_handles_many_keys_and_large_values(client: Client, other: Client) -> None:
    here, there = client.cache("many"), other.cache("many")
    values = {f"key/{number}": "x" * number for number in range(2_500)}
    here.put_many(values)
    assert there.get_many(values) == values == there.get_many(values)
    large = b"x" * (900 << 10)
    for number in range(4):
        here.put(f"large{number}", large)
    assert set(there.get_many([f"large{number}" for number in range(4)]).values()) == {large}
    with pytest.raises(ContentTooLarge, match="cache_value_bytes_max"):
        here.put("too large", b"x" * (1 << 21))
    assert there.flush("key/1") == 1 + 10 + 100 + 1_000
    assert len(here.get_many(values)) == 2_500 - 1_111


def test_concurrent_increments_from_two_clients_are_atomic(client: Client, other: Client) -> None:
    for volatile in (False, True):
        caches = [each.cache(f"race {volatile}", volatile=volatile) for each in (client, other)]

        def count(cache: Cache) -> list[int]:
            return [cache.incr("n") for _ in range(100)]

        with ThreadPoolExecutor(8) as pool:
            counted = list(pool.map(count, caches * 4))
        assert sorted(number for some in counted for number in some) == list(range(1, 801))
        assert [cache.get("n") for cache in caches] == [800, 800]


def test_forked_child_has_its_own_cached_copies(client: Client, other: Client) -> None:
    cache, volatile = client.cache("fork"), client.cache("fork volatile", volatile=True)
    cache.put("a", 1)
    volatile.incr("n")
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            assert cache.stats().keys == 0
            other.cache("fork")  # belongs to the parent and is not used here
            assert cache.get("a") == 1 and cache.put("a", 2)
            assert volatile.incr("n") == 2
            client.close()
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert cache.get("a") == 2 and volatile.incr("n") == 3
    assert volatile.stats().lost == 0


def test_async_cache_supports_all_operations(client: Client, other: Client) -> None:
    cache, there = AsyncCache(client.cache("loop")), other.cache("loop")
    computed = []

    async def compute() -> int:
        await asyncio.sleep(0.05)
        computed.append(1)
        return 7

    @cache.memoize(ttl=60, name="double")
    async def double(number: int) -> int:
        computed.append(number)
        return 2 * number

    async def use() -> None:
        assert await cache.get("a", "none") == "none"
        await cache.put("a", 1)
        there.put("a", 2)
        assert await cache.get("a") == 2
        assert await cache.incr("n", 5) == 5 and await cache.add("m", 1)
        await cache.put_many({"x": 1, "y": 2})
        assert await cache.get_many(["x", "y", "z"]) == {"x": 1, "y": 2}
        seen = await cache.look("x")
        assert seen is not None and await cache.compare_and_set("x", 3, seen[1])
        assert await cache.touch("x", 60) and await cache.delete("x")
        assert await cache.delete_many(["x", "y"]) == 1
        await cache.put("text", "x")
        with pytest.raises(PreconditionFailed):
            await cache.incr("text")
        assert set(
            await asyncio.gather(*(cache.get_or_compute("c", compute) for _ in range(10)))
        ) == {7}
        assert computed == [1]
        assert await double(4) == await double(number=4) == 8 and computed == [1, 4]
        assert await double.forget(4) and await double(4) == 8 and len(computed) == 3
        reading = asyncio.ensure_future(cache.get("never read"))
        await asyncio.sleep(0)
        reading.cancel()
        assert await cache.flush() >= 4 and cache.stats().keys >= 0

    asyncio.run(use())


GREEN = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent, sys, time
from broker.client import Client
client = Client(sys.argv[1], timeout=20)
cache, volatile = client.cache("green"), client.cache("green volatile", volatile=True)
def work(number):
    for _ in range(50):
        cache.incr("n")
        volatile.incr("n")
        cache.get("n")
        gevent.sleep(0)
gevent.joinall([gevent.spawn(work, n) for n in range(8)], timeout=60, raise_error=True)
assert cache.get("n") == volatile.get("n") == 400
def compute():
    gevent.sleep(0.1)
    return time.monotonic()
jobs = [gevent.spawn(cache.get_or_compute, "c", compute) for _ in range(10)]
gevent.joinall(jobs, timeout=60, raise_error=True)
assert len({job.value for job in jobs}) == 1
client.close()
print("fine")
"""


def test_cache_works_under_gevent(calm_cluster: Cluster) -> None:
    pytest.importorskip("gevent")
    done = run(calm_cluster, GREEN)
    assert done.communicate(timeout=100)[0] == "fine\n"


# --- killed and suspended processes -----------------------------------------------------------


COMPUTER = """
import sys, time
from broker.client import Client
cache = Client(sys.argv[1], timeout=20).cache("compute")
def compute():
    print("computing", flush=True)
    time.sleep(60)
cache.get_or_compute("a", compute)
"""


def test_waiter_takes_over_when_computing_process_is_killed(
    calm_cluster: Cluster, client: Client
) -> None:
    process = run(calm_cluster, COMPUTER)
    assert process.stdout is not None and process.stdout.readline() == "computing\n"
    with ThreadPoolExecutor(4) as pool:
        waiting = [
            pool.submit(client.cache("compute").get_or_compute, "a", lambda n=n: n)  # type: ignore[misc]
            for n in range(4)
        ]
        time.sleep(0.5)
        assert not any(each.done() for each in waiting)
        process.kill()
        assert len({each.result(SOON_S) for each in waiting}) == 1
    process.wait()


OWNER = """
import sys, time
from broker.client import Client
cache = Client(sys.argv[1], timeout=20).cache("own", volatile=True, write_back=0.1)
cache.put("told", 1)
cache.put("a", 1)
time.sleep(1)
cache.put("a", 2) if sys.argv[2] == "late" else None
print("owned", flush=True)
time.sleep(60)
"""


@pytest.mark.timing
def test_keys_of_killed_owner_are_released_after_its_lease(
    calm_cluster: Cluster, client: Client
) -> None:
    process = run(calm_cluster, OWNER, "")
    assert process.stdout is not None and process.stdout.readline() == "owned\n"
    cache = client.cache("own", volatile=True, write_back=0.1)
    assert cache.get("told") == 1  # recalled
    process.kill()
    began = time.monotonic()
    assert cache.incr("a") == 2
    assert time.monotonic() - began < 5
    process.wait()


SHARER = """
import sys, time
from broker.client import Client
cache = Client(sys.argv[1], timeout=20).cache("stop")
print(cache.get("a"), flush=True)
while True:
    value = cache.get("a")
    if value != 1:
        print(value, flush=True)
        break
    time.sleep(0.001)
"""


@pytest.mark.timing
def test_write_waits_for_lease_of_suspended_reader_to_prevent_stale_read(
    calm_cluster: Cluster, client: Client
) -> None:
    cache = client.cache("stop")
    cache.put("a", 1)
    process = run(calm_cluster, SHARER)
    assert process.stdout is not None and process.stdout.readline() == "1\n"
    process.send_signal(signal.SIGSTOP)
    began = time.monotonic()
    cache.put("a", 2)
    assert 0.3 < time.monotonic() - began < 3.5
    assert cache.get("a") == 2
    process.send_signal(signal.SIGCONT)
    assert process.stdout.readline() == "2\n"
    assert process.wait(SOON_S) == 0


@pytest.mark.smoke
def test_cached_copies_stay_consistent_across_leader_failover(cluster: Cluster) -> None:
    """A read never returns less than the value of the last completed increment."""
    with Client(cluster.url, timeout=30) as client, Client(cluster.url, timeout=30) as other:
        writer, reader = client.cache("leaders"), other.cache("leaders")
        writer.put("n", 0)
        written, ended, wrong = [0], threading.Event(), []

        def read() -> None:
            while not ended.is_set():
                before = written[0]
                value = reader.get("n")
                if value < before:
                    wrong.append((before, value))
                time.sleep(0.001)  # read several times per write

        with ThreadPoolExecutor(2) as pool:
            readers = [pool.submit(read) for _ in range(2)]
            for kill in (0, 1):
                shards = range(1, 4)
                victim = cluster.leader_of(shards[kill])
                for _ in range(50):
                    written[0] = writer.incr("n")
                cluster.kill(victim)
                for _ in range(50):
                    written[0] = writer.incr("n")
                cluster.restart(victim)
                cluster.wait_ready()
            try:
                eventually(lambda: reader.stats().hits > 1_000, 60, "reads from the local copy")
            finally:
                ended.set()
            for each in readers:
                each.result(SOON_S)
        assert wrong == [] and written[0] == 200
        eventually(lambda: reader.get("n") == 200, SOON_S, "the last number is read")
