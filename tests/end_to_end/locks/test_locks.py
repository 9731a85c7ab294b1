"""Tests for locks on real nodes, with holders that are killed, suspended or forked."""

import asyncio
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from broker.client import Client, Lock, LockState
from broker.client.aio import AsyncLock, AsyncLocks
from broker.errors import (
    ClientClosed,
    Deadlock,
    InvalidArgument,
    LockLost,
    LockTimeout,
    NotHolder,
    PreconditionFailed,
)
from tests.end_to_end.locks.lock_party import Failed, LockProcess
from tests.support.cluster import NODES, ROOT, Cluster, eventually, python_environment
from tests.support.warm_start import Process

pytestmark = pytest.mark.slow

SHORT_S = 1.0  #: the ttl for locks whose lease should expire
SOON_S = 20.0


@pytest.fixture
def client(calm_cluster: Cluster) -> Iterator[Client]:
    with Client(calm_cluster.url, timeout=20, connect_timeout=20) as client:
        yield client


@pytest.fixture
def other(calm_cluster: Cluster) -> Iterator[Client]:
    with Client(calm_cluster.url, timeout=20, connect_timeout=20) as client:
        yield client


def waiting(client: Client, name: str) -> int:
    view = client.locks.show(name)
    return 0 if view is None else view.waiting


def wait_for_waiters(client: Client, name: str, count: int = 1) -> None:
    eventually(lambda: waiting(client, name) == count, SOON_S, f"{count} wait for {name}")


def wait_until_free(client: Client, name: str) -> None:
    eventually(lambda: client.locks.show(name) is None, SOON_S, f"{name} is free")


# --- one process ------------------------------------------------------------------------------


@pytest.mark.timing
def test_with_block_acquires_and_releases_lock(client: Client, other: Client) -> None:
    lock = client.lock("block", note="reindexing")
    assert (lock.state, lock.held, lock.token, lock.mode) == (
        LockState.FREE,
        False,
        0,
        "exclusive",
    )
    with pytest.raises(NotHolder, match="not held by this thread"):
        lock.check()
    with pytest.raises(NotHolder, match="Currently it has no holder"):
        lock.release()
    with lock as held:
        assert held is lock and lock.held and lock.check() == lock.token > 0
        first = lock.token
        view = client.locks.show("block")
        assert view is not None and [(each.token, each.note) for each in view.holders] == [
            (first, "reindexing")
        ]
        with pytest.raises(LockTimeout, match="is busy"):
            other.lock("block").acquire(wait=0)
        began = time.monotonic()
        with pytest.raises(LockTimeout, match="other clients hold it"):
            other.lock("block", wait=0.3).acquire()
        assert 0.25 < time.monotonic() - began < 5
    assert lock.state is LockState.FREE
    wait_until_free(client, "block")  # the waiter that timed out is gone too
    with other.lock("block") as after:
        assert after.token > first


def test_lock_is_reentrant_for_same_owner(client: Client, other: Client) -> None:
    outer, inner = client.lock("again"), client.lock("again", ttl=30.0)
    with outer:
        with inner, outer:
            assert inner.token == outer.token
        assert outer.held and not inner.held
        with pytest.raises(LockTimeout):
            other.lock("again").acquire(wait=0)
        with pytest.raises(LockTimeout), ThreadPoolExecutor(1) as pool:
            pool.submit(outer.acquire, 0).result()  # each thread is a separate owner
    wait_until_free(client, "again")


def test_explicit_owner_shares_lock_across_threads(client: Client) -> None:
    lock = client.lock("as one", owner=5)
    token = lock.acquire()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.check).result() == token
        pool.submit(lock.release).result()
    assert lock.state is LockState.FREE


def test_rwlock_allows_many_readers_and_does_not_starve_writer(
    client: Client, other: Client
) -> None:
    mine, theirs = client.rwlock("both"), other.rwlock("both")
    writer = theirs.write()
    with ThreadPoolExecutor(1) as pool:
        with mine.read() as reader, theirs.read():
            assert reader.mode == "shared"
            writing = pool.submit(writer.acquire)
            wait_for_waiters(client, "both")
            with pytest.raises(LockTimeout):
                client.rwlock("both", owner=9).read().acquire(wait=0)
            assert not writing.done()
        assert writing.result(SOON_S) > 0
        with pytest.raises(LockTimeout):
            mine.read().acquire(wait=0)
        pool.submit(writer.release).result()
    with mine.read() as reader:
        reader.check()


def test_lock_upgrade_takes_precedence_over_waiters(client: Client, other: Client) -> None:
    lock, reader = client.lock("turn", "shared"), other.lock("turn", "shared")
    shared = lock.acquire()
    reader.acquire()
    with pytest.raises(PreconditionFailed, match="upgrade"):
        client.lock("turn").acquire()
    for wait in (0, 0.2):
        with pytest.raises(LockTimeout, match="still held in shared mode"):
            lock.upgrade(wait)
    assert (lock.check(), lock.mode) == (shared, "shared")
    with ThreadPoolExecutor(1) as pool:
        waits = pool.submit(other.lock("turn", owner=1).acquire)
        wait_for_waiters(client, "turn")
        reader.release()
        token = lock.upgrade()
        assert token > shared and lock.mode == "exclusive" and not waits.done()
        assert lock.downgrade() == token and lock.mode == "shared" and not waits.done()
        lock.release()
        assert waits.result(SOON_S) > token


def test_semaphore_grants_at_most_its_limit(client: Client, other: Client) -> None:
    semaphores = [
        each.semaphore("permits", 2, owner=owner) for owner in (1, 2) for each in (client, other)
    ]
    tokens = [each.acquire() for each in semaphores[:2]]
    assert tokens[0] != tokens[1] and semaphores[0].mode == "permit"
    with pytest.raises(LockTimeout):
        semaphores[2].acquire(wait=0)
    with pytest.raises(PreconditionFailed):
        client.semaphore("permits", 3, owner=7).acquire(wait=0)
    with pytest.raises(PreconditionFailed):
        client.lock("permits", owner=7).acquire(wait=0)
    semaphores[0].release()
    assert semaphores[2].acquire(wait=SOON_S) > max(tokens)
    for each in semaphores[1:3]:
        each.release()
    wait_until_free(client, "permits")


def test_invalid_lock_arguments_are_named_in_error(client: Client) -> None:
    for make, field in (
        (lambda: client.lock("x", "both"), "mode"),
        (lambda: client.lock("x", ttl=0), "ttl 0 .*0.5 to 3600"),
        (lambda: client.lock("x", on_lost="call me"), "on_lost is of type str"),
        (lambda: client.election("x", on_lost=5), "on_lost is of type int"),
        (lambda: client.lock("x", wait=-1), "wait"),
        (lambda: client.lock("x", owner=1 << 31), "owner"),
        (lambda: client.lock(b"x"), "name"),  # type: ignore[arg-type]
        (lambda: client.semaphore("x", 0), "limit"),
        (lambda: client.lock("x").acquire(wait=float("nan")), "wait"),
        (lambda: client.lock("").acquire(), "name"),
        (lambda: client.lock("x", ttl=0.01).acquire(), "ttl_ms"),
        (lambda: client.lock("x", delay=3600).acquire(), "delay_ms"),
        (lambda: client.lock("n" * 300).acquire(), "name"),
    ):
        with pytest.raises(InvalidArgument, match=field):
            make()


def test_not_holder_error_names_actual_holder(client: Client, other: Client) -> None:
    lock, reader = other.lock("theirs", "shared"), client.lock("theirs", "shared")
    awaited = AsyncLocks(client).lock("theirs", "shared")
    with lock:
        said = f"held [(]shared[)] by session [0-9]+ agent [0-9]+, with token {lock.token}"
        for call in (reader.release, reader.upgrade, reader.downgrade):
            with pytest.raises(NotHolder, match=said):
                call()
        for waits in (awaited.release, awaited.upgrade, awaited.downgrade):
            with pytest.raises(NotHolder, match=said):
                asyncio.run(waits())  # type: ignore[arg-type]


def test_broken_lock_calls_on_lost_and_raises_lock_lost(client: Client, other: Client) -> None:
    heard: list[tuple[Lock, LockState, str]] = []
    told = threading.Event()

    def on_lost(lock: Lock, reason: str) -> None:
        heard.append((lock, lock.state, reason))
        told.set()

    lock = client.lock("broken", on_lost=on_lost)
    with pytest.raises(LockLost, match="an operator released it"), lock:  # noqa: PT012
        assert other.locks.break_("broken") == 1
        assert told.wait(SOON_S)
        assert [(each.name, state) for each, state, _ in heard] == [("broken", LockState.EXPIRED)]
        with pytest.raises(LockLost, match="Stop the work that the lock protects"):
            lock.check()
        assert other.lock("broken").acquire(wait=0) > lock.token
    assert len(heard) == 1
    with pytest.raises(ValueError, match="mine") as caught, client.lock("mine") as mine:  # noqa: PT012
        other.locks.break_("mine")
        eventually(lambda: not mine.held, SOON_S, "it is lost")
        raise ValueError("mine")
    assert "was lost" in caught.value.__notes__[0]


@pytest.mark.timing
def test_blocking_on_lost_callback_does_not_stop_lease_renewal(
    client: Client, other: Client
) -> None:
    blocked, go_on = threading.Event(), threading.Event()

    def block(lock: Lock, reason: str) -> None:
        blocked.set()
        assert go_on.wait(60)

    lock = client.lock("blocks", on_lost=block)
    kept = client.lock("kept", ttl=SHORT_S)
    with kept:
        lock.acquire()
        other.locks.break_("blocks")
        assert blocked.wait(SOON_S)
        (acquire,) = kept._acquisitions.for_owner(kept._agent())
        assert acquire.lease is not None
        lease, first = acquire.lease, acquire.lease.deadline_ms
        eventually(
            lambda: lease.deadline_ms > first + SHORT_S * 2000,
            SOON_S,
            "it is renewed",
        )
        go_on.set()
        kept.check()


def test_interrupted_acquire_leaves_no_waiter(client: Client, other: Client) -> None:
    with other.lock("interrupted"):
        me = threading.get_ident()

        def interrupt() -> None:
            wait_for_waiters(other, "interrupted")
            signal.pthread_kill(me, signal.SIGINT)

        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            client.lock("interrupted").acquire()
        thread.join()
        wait_for_waiters(other, "interrupted", 0)
    wait_until_free(other, "interrupted")
    requests = client.io_thread().core.locks
    eventually(lambda: len(requests) == 0, SOON_S, "the cancellation is confirmed")


def test_closing_client_releases_locks_and_cancels_waits(
    calm_cluster: Cluster, other: Client
) -> None:
    client = Client(calm_cluster.url, timeout=20, connect_timeout=20).open()
    lock, again = client.lock("closed", ttl=60.0), client.lock("closed")
    lock.acquire()
    again.acquire()
    with other.lock("held"), ThreadPoolExecutor(1) as pool:
        waits = pool.submit(client.lock("held", ttl=60.0).acquire)
        wait_for_waiters(other, "held")
        client.close()
        with pytest.raises(ClientClosed):
            waits.result(SOON_S)
        wait_for_waiters(other, "held", 0)
    assert other.locks.show("closed") is None, "the lease runs for a minute"
    with pytest.raises(LockLost, match="the client was closed"):
        lock.check()


def test_unused_lease_is_closed(client: Client) -> None:
    with client.lock("idle", ttl=SHORT_S):
        leases = client.io_thread().core.locks.leases
        assert len(leases) == 1
    eventually(lambda: len(leases) == 0, SOON_S, "the lease is closed")
    with client.lock("idle", ttl=SHORT_S) as lock:
        lock.check()


# --- contention -------------------------------------------------------------------------------


class Register:
    """A resource that requires an increasing fencing token for each write."""

    def __init__(self) -> None:
        self.value = 0
        self.token = 0

    def write(self, value: int, token: int) -> None:
        assert token > self.token, f"{token} after {self.token}"
        self.token, self.value = token, value


def test_lock_provides_mutual_exclusion_between_threads(client: Client) -> None:
    """Each thread is a separate owner, even though they share one `Lock` object."""
    register, lock = Register(), client.lock("threads")

    def work() -> None:
        for _ in range(15):
            with lock:
                seen = register.value
                time.sleep(0)  # yield, so that a race would show
                register.write(seen + 1, lock.check())

    with ThreadPoolExecutor(6) as pool:
        for done in [pool.submit(work) for _ in range(6)]:
            done.result()
    assert register.value == 90
    wait_until_free(client, "threads")


WORKER = """
import os, sys
from broker.client import Client
rounds = 0
with Client(sys.argv[1], timeout=20, connect_timeout=20, reconnect=60) as client:
    lock = client.lock(sys.argv[3])
    while not os.path.exists(sys.argv[2] + ".stop"):
        with lock:
            with open(sys.argv[2]) as register:
                value, seen = map(int, register.read().split())
            token = lock.check()
            assert token > seen, (token, seen)
            with open(sys.argv[2] + ".new", "w") as register:
                register.write(f"{value + 1} {token}")
            os.replace(sys.argv[2] + ".new", sys.argv[2])
            rounds += 1
        if rounds == 1:
            print("had a turn", flush=True)
print(rounds)
"""


class Workers:
    """Processes that increment a shared counter, protected by a lock and fencing tokens."""

    def __init__(self, url: str, path: Path, name: str, count: int) -> None:
        self._path = path / "register"
        self._path.write_text("0 0")
        self._logs = [path / f"worker-{number}" for number in range(count)]
        self._workers = [self._start(url, name, log) for log in self._logs]

    def _start(self, url: str, name: str, log: Path) -> Process | subprocess.Popen[bytes]:
        words = [sys.executable, "-c", WORKER, url, str(self._path), name]
        with log.open("wb") as output:
            return NODES.start(words, cwd=ROOT, env=python_environment(), output=output)

    def counted(self) -> int:
        return int(self._path.read_text().split()[0])

    def wait_for_each(self) -> None:
        """Wait until every process has held the lock at least once."""
        eventually(lambda: all(log.read_text() for log in self._logs), 60, "each has had a turn")

    def wait_for(self, more: int) -> None:
        """Wait until the counter has increased by `more`."""
        begin = self.counted()
        eventually(lambda: self.counted() >= begin + more, 60, f"they count to {begin} + {more}")

    def stop(self) -> None:
        """Stop the processes and assert that no increment was lost or duplicated."""
        self._path.with_suffix(".stop").touch()
        assert [worker.wait(60) for worker in self._workers] == [0] * len(self._workers)
        rounds = [int(log.read_text().split()[-1]) for log in self._logs]
        assert min(rounds) > 0 and sum(rounds) == self.counted()


def test_lock_provides_mutual_exclusion_between_processes(
    calm_cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    workers = Workers(calm_cluster.url, tmp_path, "processes", 4)
    workers.wait_for_each()
    workers.wait_for(60)
    workers.stop()
    wait_until_free(client, "processes")


def test_deadlock_between_processes_is_detected_and_described(calm_cluster: Cluster) -> None:
    with (
        LockProcess(calm_cluster.url) as old,
        LockProcess(calm_cluster.url) as young,
        Client(calm_cluster.url) as client,
    ):
        assert old.session < young.session
        a = old.do("acquire", "dead a")
        b = young.do("acquire", "dead b")
        young.begin("acquire", "dead a")
        wait_for_waiters(client, "dead a")
        old.begin("acquire", "dead b")
        with pytest.raises(Failed) as failed:
            young.answer()
        assert failed.value.kind == "Deadlock"
        for piece in (
            f"this client's session {young.session} agent",
            "waits for lock 'dead a' (exclusive)",
            f"session {old.session} agent",
            f"holds with token {a}",
            "waits for lock 'dead b' (exclusive)",
            f"holds with token {b}",
        ):
            assert piece in failed.value.text
        young.do("check", "dead b")
        assert not old.has_answered()
        young.do("release", "dead b")
        assert old.answer() > b


def test_second_concurrent_upgrade_raises_deadlock_immediately(
    client: Client, other: Client
) -> None:
    first, second = client.lock("up", "shared"), other.lock("up", "shared")
    second.acquire()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(first.acquire).result()
        upgrading = pool.submit(first.upgrade)
        wait_for_waiters(other, "up")
        with pytest.raises(Deadlock) as caught:
            second.upgrade()
        assert len(caught.value.cycle) == 2
        assert {turn[0] for turn in caught.value.cycle} == {client.session, other.session}
        second.release()
        assert upgrading.result(SOON_S) > 0
        pool.submit(first.release).result()


# --- holder failures --------------------------------------------------------------------------


def test_lock_of_killed_holder_is_granted_with_higher_token(
    calm_cluster: Cluster, client: Client
) -> None:
    with LockProcess(calm_cluster.url) as party:
        token = party.do("acquire", "killed", ttl=SHORT_S)
        with pytest.raises(LockTimeout):
            client.lock("killed").acquire(wait=0)
        party.kill()
        assert client.lock("killed").acquire(wait=SOON_S) > token


def test_lock_delay_is_enforced_after_lease_expires(calm_cluster: Cluster, client: Client) -> None:
    with LockProcess(calm_cluster.url) as party:
        party.do("acquire", "delayed", ttl=SHORT_S, delay=3.0)
        party.kill()

        def free_at_ms() -> int | None:
            view = client.locks.show("delayed")
            return None if view is None else view.free_at_ms

        at_ms = eventually(free_at_ms, SOON_S, "its lease has run out")
        assert at_ms is not None
        token = client.lock("delayed").acquire(wait=SOON_S)
        assert token >> 10 >= at_ms, "a token tells the time of its grant, in 1,024ths of a ms"


def test_holder_suspended_past_its_lease_loses_lock(calm_cluster: Cluster, client: Client) -> None:
    with LockProcess(calm_cluster.url) as party:
        token = party.do("acquire", "slept", ttl=SHORT_S)
        party.stop()
        try:
            after = client.lock("slept").acquire(wait=SOON_S)
        finally:
            party.resume()
        assert after > token
        with pytest.raises(Failed) as failed:
            party.do("check", "slept")
        assert failed.value.kind == "LockLost" and str(token) in failed.value.text
        assert party.do("state", "slept") in ("jeopardy", "expired")
        eventually(lambda: party.do("state", "slept") == "expired", SOON_S, "it knows")
        assert len(eventually(lambda: party.do("heard"), SOON_S, "it is told")) == 1
        with pytest.raises(Failed) as failed:
            party.do("release", "slept")
        assert failed.value.kind == "LockLost"
        assert client.locks.break_("slept") == 1
        assert party.do("acquire", "slept", wait=SOON_S) > after


def test_session_expiry_does_not_free_lock_before_lease_expires(
    calm_cluster: Cluster, client: Client
) -> None:
    """The lease is longer than the session's grace period."""
    with LockProcess(calm_cluster.url) as party:
        party.do("acquire", "outlived", ttl=60.0)
        party.stop()
        try:
            eventually(
                lambda: party.session not in {each["id"] for each in client.inspect("sessions")},
                40,
                "its session is over",
            )
        finally:
            party.resume()
        eventually(lambda: party.do("state", "outlived") == "expired", SOON_S, "it knows")
        (reason,) = eventually(lambda: party.do("heard"), SOON_S, "it is told")
        assert "create a new client" in reason
        view = client.locks.show("outlived")
        assert view is not None and [each.by.session for each in view.holders] == [party.session]
        with pytest.raises(LockTimeout):
            client.lock("outlived").acquire(wait=0)
        assert client.locks.break_("outlived") == 1


def test_waiter_suspended_past_its_lease_waits_again(calm_cluster: Cluster, client: Client) -> None:
    lock = client.lock("overslept")
    token = lock.acquire()
    with LockProcess(calm_cluster.url) as party:
        party.begin("acquire", "overslept", ttl=SHORT_S)
        wait_for_waiters(client, "overslept")
        party.stop()
        try:
            wait_for_waiters(client, "overslept", 0)
        finally:
            party.resume()
        wait_for_waiters(client, "overslept")
        lock.release()
        assert party.answer() > token
        assert party.do("check", "overslept") > token


# --- node failures ----------------------------------------------------------------------------


def leader(cluster: Cluster, client: Client, name: str) -> str:
    view = client.locks.show(name)
    assert view is not None
    return cluster.leader_of(view.shard).id


@pytest.mark.smoke
def test_holders_and_waiters_survive_leader_failover(cluster: Cluster) -> None:
    with (
        Client(cluster.url, timeout=30, connect_timeout=30, reconnect=60) as client,
        Client(cluster.url, timeout=30, connect_timeout=30, reconnect=60) as other,
    ):
        lock = client.lock("kept", ttl=30.0)
        token = lock.acquire()
        with ThreadPoolExecutor(1) as pool:
            waits = pool.submit(other.lock("kept", ttl=30.0).acquire)
            wait_for_waiters(client, "kept")
            killed = leader(cluster, client, "kept")
            cluster.kill(killed)
            assert lock.acquire() == token  # reentrant acquire through the new leader
            lock.release()
            assert lock.check() == token and not waits.done()
            lock.release()
            after = waits.result(30)
            assert after > token
            cluster.restart(killed)
            cluster.wait_ready()


def test_mutual_exclusion_holds_while_leaders_are_killed(cluster: Cluster, tmp_path: Path) -> None:
    workers = Workers(cluster.url, tmp_path, "processes", 3)
    with Client(cluster.url, timeout=30, connect_timeout=30, reconnect=60) as client:
        view = eventually(lambda: client.locks.show("processes"), 30, "a process to hold the lock")
        assert view is not None
        for _ in range(3):
            workers.wait_for(20)
            node = cluster.leader_of(view.shard)
            cluster.kill(node)
            workers.wait_for(5)
            cluster.restart(node)
            cluster.wait_ready()
        workers.wait_for_each()
        workers.stop()
        wait_until_free(client, "processes")


@pytest.mark.timing
def test_holder_is_notified_in_time_when_quorum_is_lost(cluster: Cluster) -> None:
    told = threading.Event()
    with Client(cluster.url, timeout=30, connect_timeout=30, reconnect=120) as client:
        lock = client.lock("cut off", ttl=3.0, on_lost=lambda lock, reason: told.set())
        lock.acquire()
        paused = cluster.nodes[:2]
        for node in paused:
            cluster.pause(node)
        began = time.monotonic()
        assert told.wait(10)
        assert time.monotonic() - began < 7.0
        with pytest.raises(LockLost, match="was not renewed"):
            lock.check()
        with pytest.raises(LockTimeout, match="the cluster did not confirm"):
            client.lock("other", wait=0.5).acquire()
        for node in paused:
            cluster.resume(node)
        # The lease could not expire without a leader, and each new leader restarts it.
        eventually(lambda: lock.state is not LockState.JEOPARDY, SOON_S, "it is known again")
        wait_until_free(client, "other")


# --- fork, gevent and process exit ------------------------------------------------------------

FORKED = """
import os, sys
from broker.client import Client, LockState
from broker.errors import LockTimeout, NotHolder
client = Client(sys.argv[1], timeout=20, connect_timeout=20).open()
lock = client.lock("forked", on_lost=lambda lock, reason: os._exit(9))
token = lock.acquire()
child = os.fork()
if not child:
    assert lock.state is LockState.EXPIRED
    for call in (lock.check, lock.release):
        try:
            call()
        except NotHolder as error:
            assert "parent" in str(error) or "not held" in str(error), error
        else:
            os._exit(2)
    try:
        client.lock("forked").acquire(wait=0)
    except LockTimeout:
        pass
    else:
        os._exit(3)
    with client.lock("of the child") as mine:
        assert mine.check()
    client.close()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
assert lock.check() == token
lock.release()
assert client.lock("forked").acquire() > token
print("fine")
"""

GREEN = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent, sys
from broker.client import Client
from broker.errors import LockLost
client = Client(sys.argv[1], timeout=20, connect_timeout=20).open()
with client.lock("green, alone"), client.election("green leader").campaign():
    pass  # there is no other greenlet yet
ticks = 0
def tick():
    global ticks
    while True:
        ticks += 1
        gevent.sleep(0.01)
gevent.spawn(tick)
lock, inside, most = client.lock("green"), 0, 0
def work():
    global inside, most
    for _ in range(5):
        with lock:
            inside += 1
            most = max(most, inside)
            gevent.sleep(0.01)
            inside -= 1
gevent.joinall([gevent.spawn(work) for _ in range(5)], timeout=60, raise_error=True)
assert most == 1 and ticks > 10, (most, ticks)
with lock:
    waits = gevent.spawn(client.lock("green").acquire)
    with gevent.Timeout(20):
        while not client.locks.show("green").waiting:
            gevent.sleep(0.01)
        before = ticks
        while ticks <= before + 3:
            gevent.sleep(0.01)
    assert not waits.dead
    waits.kill()
told = gevent.event.Event()
broken = client.lock("green", on_lost=lambda lock, reason: (gevent.sleep(0.01), told.set()))
broken.acquire()
assert client.locks.break_("green") == 1
assert told.wait(20)
try:
    broken.release()
except LockLost:
    pass
else:
    raise AssertionError
assert client.lock("green").acquire(wait=20)
client.close()
print("fine")
"""

ENDED = """
import gc, multiprocessing, sys
from broker.client import Client
def hold(name):
    with Client(sys.argv[1], timeout=20, connect_timeout=20).lock(name, ttl=600.0):
        pass
hold("dropped")
gc.collect()
child = multiprocessing.get_context("fork").Process(target=hold, args=("of a child",))
child.start()
child.join()
assert child.exitcode == 0
client = Client(sys.argv[1], timeout=20, connect_timeout=20)
for name in ("dropped", "of a child"):
    client.lock(name).acquire(wait=20)
print("fine")
"""

LEFT = """
import sys
from broker.client import Client
client = Client(sys.argv[1], timeout=20, connect_timeout=20).open()
client.lock("left", ttl=600.0).acquire()
print("fine")
"""


@pytest.mark.parametrize(
    "script", [FORKED, GREEN, ENDED, LEFT], ids=["fork", "gevent", "ended", "exit"]
)
def test_locks_work_with_fork_gevent_and_process_exit(
    calm_cluster: Cluster, client: Client, script: str
) -> None:
    if script is GREEN:
        pytest.importorskip("gevent")
    done = subprocess.run(
        [sys.executable, "-c", script, calm_cluster.url],
        env=python_environment(),
        capture_output=True,
        timeout=100,
        check=False,
    )
    assert done.stdout == b"fine\n", done.stderr.decode()
    if script is LEFT:
        wait_until_free(client, "left")


# --- asyncio ----------------------------------------------------------------------------------


def test_async_lock_provides_mutual_exclusion_without_blocking_event_loop(client: Client) -> None:
    async def main() -> None:
        locks, inside, ticks = AsyncLocks(client), [0, 0], 0
        lock = locks.lock("tasks")

        async def tick() -> None:
            nonlocal ticks
            while True:
                ticks += 1
                await asyncio.sleep(0.005)

        async def work() -> None:
            for _ in range(4):
                async with lock:
                    inside[0] += 1
                    inside[1] = max(inside)
                    await asyncio.sleep(0.005)
                    lock.check()
                    inside[0] -= 1

        async def another() -> None:
            await locks.lock("tasks both").acquire(wait=0)

        ticking = asyncio.create_task(tick())
        await asyncio.gather(*(work() for _ in range(5)))
        assert inside == [0, 1] and ticks > 10
        async with locks.rwlock("tasks both").read() as shared:
            token = shared.token
            assert await shared.upgrade() > token
            assert await shared.downgrade() > token
            with pytest.raises(LockTimeout):
                await asyncio.create_task(another())
        async with locks.semaphore("tasks permits", 2) as permit:
            permit.check()
        ticking.cancel()

    asyncio.run(main())
    wait_until_free(client, "tasks")


def test_cancelled_async_acquire_leaves_no_waiter(client: Client, other: Client) -> None:
    heard: list[str] = []
    told = asyncio.Event()

    async def on_lost(lock: AsyncLock, reason: str) -> None:
        await asyncio.sleep(0)
        told.set()
        heard.append(f"{lock.name}: {lock.state.value}")

    async def main() -> None:
        locks = AsyncLocks(client)
        task = asyncio.create_task(locks.lock("cancelled").acquire())
        await asyncio.to_thread(wait_for_waiters, other, "cancelled")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.to_thread(wait_for_waiters, other, "cancelled", 0)
        with pytest.raises(LockTimeout):
            await locks.lock("cancelled").acquire(wait=0.2)
        broken = locks.lock("broken task", on_lost=on_lost)
        await broken.acquire()
        await asyncio.to_thread(other.locks.break_, "broken task")
        await told.wait()
        with pytest.raises(LockLost):
            broken.check()
        with pytest.raises(LockLost):
            await broken.release()

    with other.lock("cancelled"):
        asyncio.run(asyncio.wait_for(main(), 60))
    wait_until_free(other, "cancelled")
    assert heard == ["broken task: expired"]


# --- elections --------------------------------------------------------------------------------

CANDIDATE = """
import sys
from broker.client import Client
with Client(sys.argv[1], timeout=20, connect_timeout=20) as client:
    with client.election("leader", ttl=1.0, note=sys.argv[2]).campaign() as leadership:
        print(leadership.check(), flush=True)
        sys.stdin.read()
"""


def test_election_fails_over_when_leader_is_killed(calm_cluster: Cluster, client: Client) -> None:
    first = subprocess.Popen(
        [sys.executable, "-c", CANDIDATE, calm_cluster.url, "first"],
        env=python_environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert first.stdout is not None
    token = int(first.stdout.readline())
    election = client.election("leader", note="second")
    assert election.leader() == "first"
    with pytest.raises(LockTimeout):
        election.campaign(wait=0)
    first.kill()
    first.wait(10)
    leadership = election.campaign(wait=SOON_S)
    assert leadership.check() == leadership.token > token and leadership.leads
    assert election.leader() == "second"
    assert election.campaign().token == leadership.token
    with ThreadPoolExecutor(1) as pool:  # leadership is not tied to a thread
        assert pool.submit(leadership.check).result() == leadership.token
    election.resign()
    election.resign()
    assert leadership.state is LockState.FREE and election.leader() is None
    with pytest.raises(NotHolder):
        leadership.check()
    with election.campaign() as again:
        assert again.token > leadership.token


def test_async_election_hands_over_on_resign(client: Client, other: Client) -> None:
    async def main() -> None:
        mine = AsyncLocks(client).election("async leader", note="mine")
        theirs = AsyncLocks(other).election("async leader", note="theirs")
        async with await mine.campaign() as leadership:
            assert await theirs.leader() == "mine"
            campaign = asyncio.create_task(theirs.campaign())
            await asyncio.to_thread(wait_for_waiters, client, "async leader")
            await leadership.resign()
            after = await campaign
            assert after.check() > leadership.token
            assert not leadership.leads
        assert await mine.leader() == "theirs"
        await theirs.resign()
        assert await mine.leader() is None

    asyncio.run(asyncio.wait_for(main(), 60))
