"""Tests for the result store on real nodes.

While nodes are killed, no result may be lost, each chord must have one claimant at a time, and
watchers must receive every update.
"""

import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker.client import Client, Results
from broker.client.results import PENDING_REQUESTS_MAX
from broker.errors import InvalidArgument, PreconditionFailed, Unavailable
from tests.support.cluster import Cluster, eventually, python_environment

pytestmark = pytest.mark.slow

FINAL = 200  # values per writer
WRITERS = 3
PACE_S = 0.01
"""Pause between a writer's values, so that the run spans several kills."""


def kill_in_turns(cluster: Cluster, done: Callable[[], bool], seed: int) -> None:
    """Kill and restart random nodes, one at a time, until `done()` returns true.

    Call this from the test's own thread, because nodes exit with the thread that started them.
    """
    chance = random.Random(seed)
    while not done():
        node = chance.choice(cluster.nodes)
        cluster.kill(node)
        time.sleep(chance.uniform(0.2, 1.5))
        cluster.restart(node)
        cluster.wait_ready()
        time.sleep(chance.uniform(0.5, 1.0))


def until_answered[T](call: Callable[[], T]) -> T:
    """Retry a call until it gets a response. A call that timed out may have succeeded."""
    ends = time.monotonic() + 60
    while True:
        try:
            return call()
        except Unavailable:
            if time.monotonic() > ends:
                raise


def test_final_results_persist_and_reach_watchers_while_nodes_are_killed(cluster: Cluster) -> None:
    keys = [f"task {writer} {n}" for writer in range(WRITERS) for n in range(FINAL)]
    kept: dict[str, bytes] = {}
    told: dict[str, bytes] = {}
    done = threading.Event()

    def write(number: int) -> None:
        """Two writers store each key, and only the one whose put succeeds may win."""
        with Client(cluster.url, connect_timeout=30, reconnect=60, timeout=20) as client:
            for of in (number, (number + 1) % WRITERS):
                for n in range(FINAL):
                    key, value = f"task {of} {n}", b"by %d" % number
                    if until_answered(lambda: client.results.put(key, value, final=True)):  # noqa: B023
                        assert kept.setdefault(key, value) == value
                    time.sleep(PACE_S)

    def watch() -> None:
        with Client(cluster.url, connect_timeout=30, reconnect=60) as client:
            watcher = client.results.watcher()
            watcher.add(keys)
            while not done.is_set() or len(told) < len(keys):
                event = watcher.next(timeout=0.2)
                if event is not None:
                    key, value = event
                    assert told.setdefault(key, value) == value, "a final value has changed"
                elif done.is_set() and time.monotonic() > ends[0]:
                    raise AssertionError(f"{len(told)} of {len(keys)} were told")

    ends = [0.0]
    with ThreadPoolExecutor() as pool:
        watching = pool.submit(watch)
        writing = [pool.submit(write, number) for number in range(WRITERS)]
        try:
            kill_in_turns(cluster, lambda: all(each.done() for each in writing), 7)
        finally:
            ends[0] = time.monotonic() + 30
            done.set()
        for each in writing:
            each.result(180)
        watching.result(60)
    with Client(cluster.url) as client:
        values = dict(zip(keys, client.results.get_many(keys), strict=True))
    assert all(value is not None for value in values.values())
    assert all(values[key] == value for key, value in kept.items())
    assert told == values


def test_chord_is_claimed_by_one_client_and_reclaimed_if_that_client_crashes(
    cluster: Cluster,
) -> None:
    parts = 40
    with Client(cluster.url) as starter:
        starter.results.chord_start("g", parts, ttl=600)
    claims: list[int] = []
    lock, ended = threading.Lock(), threading.Event()

    def work(number: int) -> None:
        """Report all parts repeatedly, as redelivered tasks would."""
        with Client(cluster.url, connect_timeout=30, reconnect=60, timeout=20, grace=3.0) as client:
            order = list(range(parts))
            random.Random(number).shuffle(order)
            while not ended.is_set():
                for n in order:
                    value = b"%d" % n
                    progress = until_answered(
                        lambda: client.results.chord_part("g", f"p{n}", value, index=n)  # noqa: B023
                    )
                    if progress.ended:
                        return
                    if progress.claimed:
                        with lock:
                            claims.append(number)
                            first = len(claims) == 1
                        if first:
                            client.collect()  # crash while holding the claim
                            return
                        assert until_answered(lambda: client.results.chord_values("g")) == [
                            b"%d" % n for n in range(parts)
                        ]
                        until_answered(lambda: client.results.chord_end("g"))
                        ended.set()
                        return

    with ThreadPoolExecutor() as pool:
        working = [pool.submit(work, number) for number in range(4)]
        cluster.kill(cluster.nodes[1])
        for each in working:
            each.result(90)
    cluster.restart(cluster.nodes[1])
    assert ended.is_set()
    assert len(claims) == 2, "one that died, and one that came after it"
    with Client(cluster.url) as late:
        progress = late.results.chord_part("g", "p0", b"late", index=0)
        assert progress == (parts, parts, False, True)
        assert late.results.chord_values("g") == []


@pytest.fixture(scope="module")
def client(calm_cluster: Cluster) -> Client:
    return Client(calm_cluster.url).open()


@pytest.fixture
def results(client: Client) -> Results:
    return client.results


def test_result_store_supports_basic_operations(results: Results) -> None:
    assert results.get("calls") is None
    assert results.put("calls", b"1", ttl=3600.0)
    assert results.get_many(["none", "calls"]) == [None, b"1"]
    assert results.expire("calls", 0.2)
    eventually(lambda: results.get("calls") is None, 20, "it expires without a further entry")
    assert not results.expire("calls", 1.0)
    assert [results.increment("count"), results.increment("count", by=-3)] == [1, -2]
    assert results.get("count") == b"-2"
    with pytest.raises(PreconditionFailed):
        results.put("calls", b"x") and results.increment("calls")
    assert results.delete("count") and not results.delete("count")


def test_stored_results_are_counted_in_metrics(calm_cluster: Cluster, results: Results) -> None:
    def stored() -> float:
        node = calm_cluster.nodes[0]
        return sum(node.metric("raftmq_results", shard=str(n)) for n in range(calm_cluster.shards))

    calm_cluster.wait_caught_up()  # the node may not have applied the changes of earlier tests yet
    before = stored()
    for n in range(20):
        results.put(f"counted {n}", b"")
    eventually(lambda: stored() == before + 20, 20, "twenty more")


def test_result_store_handles_large_values_and_many_keys(results: Results) -> None:
    large = os.urandom(3 << 20)
    keys = [f"large {n}" for n in range(6)]
    for key in keys:
        results.put(key, large + key.encode())
    assert results.get_many(keys) == [large + key.encode() for key in keys]
    many = [f"many {n}" for n in range(2500)]
    results.put(many[2000], b"there")
    assert [n for n, value in enumerate(results.get_many(many)) if value] == [2000]


def test_results_and_chord_parts_can_be_pipelined(results: Results) -> None:
    asked = [
        results.put_nowait(f"nowait {n % 1500}", b"%d" % n) for n in range(3 * PENDING_REQUESTS_MAX)
    ]
    assert all(each.wait(20) is True for each in asked)
    keys = [f"nowait {n}" for n in range(1500)]
    assert results.get_many(keys) == [b"%d" % (n + 1500) for n in range(1500)]
    refused = results.put_nowait("nowait 0", b"", final=True), results.put_nowait("nowait 0", b"x")
    assert [each.wait() for each in refused] == [True, False]
    parts = [results.chord_part_nowait("nowait", f"p{n}", b"") for n in range(5)]
    assert {each.wait().count for each in parts} == {1, 2, 3, 4, 5}
    with pytest.raises(PreconditionFailed):
        results.chord_part_nowait("nowait", "p9", b"", size=6).wait() and (
            results.chord_part_nowait("nowait", "p9", b"", size=7).wait()
        )


def test_chord_can_grow_while_running_and_can_be_restarted(results: Results) -> None:
    assert results.chord_grow("grows", "more") == (0, None, False, False)
    assert results.chord_start("grows", 1) == (0, 2, False, False)
    assert results.chord_part("grows", "a", b"1") == (1, 2, False, False)
    assert results.chord_grow("grows", "more") == (1, 2, False, False)
    assert results.chord_part("grows", "b", b"2") == (2, 2, True, False)
    assert results.chord_part("grows", "b", b"2").claimed
    assert not results.chord_part("grows", "a", b"1").claimed
    assert results.chord_values("grows") == [b"1", b"2"]
    results.chord_end("grows")
    assert results.chord_part("grows", "a", b"") == (2, 2, False, True)
    assert results.chord_start("grows", 1) == (0, 1, False, False)
    assert results.chord_part("grows", "a", b"") == (1, 1, True, False)
    results.chord_end("grows")


def test_invalid_argument_is_named_in_error(results: Results) -> None:
    for call, field in (
        (lambda: results.put("", b""), "key"),
        (lambda: results.put("k" * 600, b""), "key"),
        (lambda: results.put(1, b""), "key"),  # type: ignore[arg-type]
        (lambda: results.put("k", "text"), "value"),  # type: ignore[arg-type]
        (lambda: results.put("k", b"", ttl=-1), "ttl"),
        (lambda: results.put("k", b"", ttl=True), "ttl"),
        (lambda: results.expire("k", float("nan")), "ttl"),
        (lambda: results.increment("k", by=1.5), "by"),  # type: ignore[arg-type]
        (lambda: results.get_many("key"), "keys"),
        (lambda: results.get_many(["a", ""]), r"keys\[1\]"),
        (lambda: results.chord_start("g", 0), "size"),
        (lambda: results.chord_part("g", "", b""), "part"),
        (lambda: results.chord_part("g", "p", b"", index=-1), "index"),
    ):
        with pytest.raises(InvalidArgument, match=field):
            call()  # type: ignore[no-untyped-call]


def test_watcher_serves_many_threads_and_closes_with_its_client(calm_cluster: Cluster) -> None:
    client = Client(calm_cluster.url).open()
    watcher = client.results.watcher()
    keys = [f"threads {n}" for n in range(100)]
    watcher.add(keys)
    got: list[tuple[str, bytes]] = []

    def take() -> None:
        try:
            while True:
                event = watcher.next(timeout=None)
                assert event is not None
                got.append(event)
        except Unavailable:
            pass

    threads = [threading.Thread(target=take) for _ in range(4)]
    for thread in threads:
        thread.start()
    for key in keys:
        client.results.put(key, key.encode())
    eventually(lambda: len(got) >= len(keys), 10, "all are told")
    assert sorted(got) == sorted((key, key.encode()) for key in keys)
    client.close()
    for thread in threads:
        thread.join(5)
        assert not thread.is_alive()
    watcher.discard(keys)
    watcher.close()


def test_garbage_collected_watcher_drops_its_watches(client: Client) -> None:
    watcher = client.results.watcher()
    watcher.add(["dropped"])
    client.results.put("dropped", b"1")
    assert watcher.next(5) == ("dropped", b"1")
    watches = client.io_thread().core.watches
    assert len(watches) == 1
    del watcher
    eventually(lambda: len(watches) == 0, 20, "it is dropped")


GREEN = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent, sys
from broker.client import Client
client = Client(sys.argv[1], timeout=10).open()
watcher = client.results.watcher()
assert watcher.next(0.1) is None
def tick():
    for _ in range(10):
        gevent.sleep(0.01)
    client.results.put("ticked", b"")
watcher.add(["ticked"])
gevent.spawn(tick)
assert watcher.next(20) == ("ticked", b""), "the wait blocked other greenlets"
watcher.discard(["ticked"])
keys = [f"green {n}" for n in range(60)]
watcher.add(keys)
takers = [gevent.spawn(lambda: [watcher.next(10) for _ in range(20)]) for _ in range(3)]
putters = [
    gevent.spawn(lambda n=n: [client.results.put(key, b"x") for key in keys[n::3]])
    for n in range(3)
]
gevent.joinall([*takers, *putters], timeout=20, raise_error=True)
assert sorted(key for taker in takers for key, _ in taker.value) == sorted(keys)
client.close()
print("fine")
"""

FORKED = """
import os, sys
from broker.client import Client
from broker.errors import ClientClosed
client = Client(sys.argv[1], timeout=10).open()
watcher = client.results.watcher()
watcher.add(["forked"])
child = os.fork()
if not child:
    try:
        watcher.next(5)
    except ClientClosed:
        watcher.discard(["forked"])
        client.results.put("forked", b"by the child")
        client.close()
        os._exit(0)
    os._exit(1)
assert os.waitpid(child, 0)[1] == 0
assert watcher.next(10) == ("forked", b"by the child")
print("fine")
"""


@pytest.mark.parametrize("script", [GREEN, FORKED], ids=["gevent", "fork"])
def test_watcher_works_with_gevent_and_fork(calm_cluster: Cluster, script: str) -> None:
    if script is GREEN:
        pytest.importorskip("gevent")
    done = subprocess.run(
        [sys.executable, "-c", script, calm_cluster.url],
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.stdout == "fine\n", done.stderr
