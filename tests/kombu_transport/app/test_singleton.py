"""Tests of mutual exclusion between singleton tasks, with real workers and failures."""

import os
import re
import signal
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord, states
from celery.exceptions import ChordError, TaskRevokedError
from kombu.pools import reset

from broker.client import Client
from broker.errors import ConfigError, LockLost
from kombu_transport import SingletonTask, singleton
from kombu_transport.runtime.locks import get_lock_client
from tests.kombu_transport.app import singleton_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path
from tests.support.long_variants import long_case

SOON_S = 30.0
slow = pytest.mark.slow
LONG_LEASES = {
    f"{tasks.__name__}.{name}": {"singleton_ttl": 30.0} for name in ("one", "two", "reject")
}
"""Long leases, so that a brief worker pause or an election doesn't release the locks."""


@pytest.fixture(scope="module")
def app(triple: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    """The worker's Celery application, configured to send tasks from this process."""
    app = tasks.app
    with entry_points_installed(tmp_path_factory.mktemp("installed")):
        app.conf.update(broker_url=triple.url, result_backend=triple.url)
        app.conf.task_default_queue = f"singleton-{uuid.uuid4().hex}"
        app.__dict__.pop("amqp", None)
        app._pool, app._backend_cache = None, None
        app.set_current()
        yield app
        reset()
        app._pool = None
        app.backend.client.close()
        app._backend_cache = None


def worker_of(cluster: Cluster, folder: Path, app: Celery, name: str, **more: Any) -> Worker:
    more.setdefault("concurrency", 4)
    more.setdefault("queue", app.conf.task_default_queue)
    configuration = {
        "result_backend": cluster.url,
        "task_default_queue": more["queue"],
        "task_annotations": LONG_LEASES,
        **more.pop("configuration", {}),
    }
    return Worker(
        cluster.url,
        folder,
        name=name,
        application="tests.kombu_transport.app.singleton_app",
        configuration=configuration,
        environment=python_path(folder / "installed"),
        **more,
    )


@pytest.fixture(scope="module")
def worker(
    triple: Cluster, app: Celery, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Worker]:
    with worker_of(triple, tmp_path_factory.mktemp("worker"), app, "w1") as worker:
        worker.wait_ready()
        yield worker


def lines(path: Path, word: str) -> list[int]:
    """Return the task numbers of the lines that record the event `word`."""
    return [int(number) for number, what, *_ in lines_of(path) if what == word]


def tokens(path: Path) -> list[int]:
    """Return the fencing tokens of the runs, in start order."""
    return [int(token) for _, what, token in lines_of(path) if what == "begins"]


def max_concurrency(path: Path) -> int:
    running, most = 0, 0
    for _, what, _ in lines_of(path):
        running += 1 if what == "begins" else -1
        most = max(most, running)
    return most


@slow
@pytest.mark.parametrize("pool", ["prefork", "threads", long_case("gevent")])
def test_concurrent_runs_per_key_stay_within_limit(
    triple: Cluster, app: Celery, tmp_path: Path, pool: str
) -> None:
    queue = f"singleton-{uuid.uuid4().hex}"
    ones, twos, gate = tmp_path / "ones", tmp_path / "twos", tmp_path / "gate"
    with worker_of(triple, tmp_path, app, f"no-two-{pool}", pool=pool, queue=queue) as worker:
        worker.wait_ready()
        sent = [
            task.apply_async([str(path), number, "k", 60, str(gate)], queue=queue)
            for number in range(5)
            for task, path in ((tasks.one, ones), (tasks.two, twos))
        ]
        eventually(
            lambda: len(set(re.findall(r"\[(\S+)\] will try again", worker.log()))) >= 7,
            SOON_S,
            "all but three tasks to wait for a lock",
        )
        eventually(lambda: len(lines_of(ones) + lines_of(twos)) == 3, SOON_S, "three to start")
        gate.touch()
        assert sorted(each.get(timeout=60) for each in sent) == sorted([*range(5)] * 2)
    assert sorted(lines(ones, "ends")) == [*range(5)]
    assert max_concurrency(ones) == 1
    assert max_concurrency(twos) == 2
    assert tokens(ones) == sorted(set(tokens(ones)))
    assert tokens(ones)[0] > 0


@slow
def test_lock_survives_c_code_that_holds_the_gil_beyond_the_grace_period(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    token = tasks.hold_gil.delay(str(tmp_path / "runs"), 12).get(timeout=60)
    assert tokens(tmp_path / "runs") == [token]


@slow
def test_skip_mode_revokes_task_while_lock_is_held(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    first = tasks.skip.delay(str(path), 1, "k", str(gate))
    eventually(lambda: lines(path, "begins") == [1], SOON_S, "the first to run")
    other = tasks.skip.delay(str(path), 2, "other", "/")
    second = tasks.skip.delay(str(path), 3, "k", str(gate))
    with pytest.raises(TaskRevokedError, match="skipped"):
        second.get(timeout=SOON_S)
    assert second.state == states.REVOKED
    # A chord that contains a skipped task fails instead of hanging.
    whole = chord([tasks.skip.s(str(path), 4, "k", str(gate))], tasks.total.s()).apply_async()
    with pytest.raises((ChordError, TaskRevokedError)):
        whole.get(timeout=SOON_S)
    chained = (tasks.skip.s(str(path), 4, "k", str(gate)) | tasks.times.s(10)).apply_async()
    eventually(lambda: chained.state == states.REVOKED, SOON_S, "the chain to be revoked")
    assert other.get(timeout=SOON_S) == 2
    gate.touch()
    assert first.get(timeout=SOON_S) == 1
    assert tasks.skip.delay(str(path), 5, "k", str(gate)).get(timeout=SOON_S) == 5
    assert lines(path, "begins") == [1, 2, 5]


@slow
def test_reject_mode_dead_letters_task_while_lock_is_held(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    dead = f"dead-{uuid.uuid4().hex}"
    first = tasks.reject.delay(str(path), 1, "k", str(gate))
    eventually(lambda: lines(path, "begins") == [1], SOON_S, "the first to run")
    with app.connection() as connection, connection.default_channel as channel:
        policy = f"singleton-{uuid.uuid4().hex}"
        client = channel.connection.broker
        channel.queue_declare(dead)
        arguments = {"dead-letter-exchange": "", "dead-letter-routing-key": dead}
        client.set_policy(policy, f"^{app.conf.task_default_queue}$", arguments)
        try:
            second = tasks.reject.delay(str(path), 2, "k", str(gate))
            letter = eventually(lambda: channel.basic_get(dead), SOON_S, "the dead letter")
            assert letter.headers["id"] == second.id
        finally:
            client.delete_policy(policy)
            channel.queue_delete(dead)
    gate.touch()
    assert first.get(timeout=SOON_S) == 1
    assert lines(path, "begins") == [1]


@slow
@pytest.mark.parametrize(
    "how", ["fails", *(pytest.param(how, marks=pytest.mark.timing) for how in ("retries", "soft"))]
)
def test_lock_is_released_after_failure_retry_or_soft_time_limit(
    app: Celery, worker: Worker, tmp_path: Path, how: str
) -> None:
    path = tmp_path / "lines"
    key = f"released-{how}"
    limits = {"soft_time_limit": 1, "time_limit": 60} if how == "soft" else {}
    tasks.ends.apply_async([str(path), 1, key, how], **limits)
    eventually(lambda: lines(path, "begins") == [1], SOON_S, "the first to run")
    # The lease cannot have expired instead: it is renewed while the process lives.
    tasks.ends.delay(str(path), 2, key, "returns").get(timeout=SOON_S)
    if how == "retries":
        assert lines(path, "ends") == [2]
        eventually(lambda: lines(path, "ends") == [2, 1], SOON_S, "the retry")
    given = tokens(path)
    assert given == sorted(set(given))


@slow
@pytest.mark.timing
def test_lock_is_released_after_hard_time_limit_or_termination(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path = tmp_path / "lines"
    tasks.ends.apply_async([str(path), 1, "hard", "hard"], time_limit=1)
    eventually(lambda: lines(path, "begins") == [1], SOON_S, "the first to run")
    terminated = tasks.ends.delay(str(path), 2, "hard", "hard")
    eventually(lambda: lines(path, "begins") == [1, 2], SOON_S, "the second to run")
    terminated.revoke(terminate=True)
    tasks.ends.delay(str(path), 3, "hard", "returns").get(timeout=SOON_S)
    given = tokens(path)
    assert given == sorted(set(given))


@slow
def test_task_of_killed_pool_process_reruns_with_higher_token(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path = tmp_path / "lines"
    tasks.ends.delay(str(path), 1, "killed", "is killed").get(timeout=SOON_S)
    first, second = tokens(path)
    assert second > first


@slow
def test_redelivered_task_waits_for_its_own_stale_lock(
    triple: Cluster, app: Celery, tmp_path: Path
) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    queue = f"singleton-{uuid.uuid4().hex}"
    with (
        worker_of(triple, tmp_path, app, "dies", queue=queue, concurrency=1) as dies,
        worker_of(triple, tmp_path, app, "lives", queue=queue, concurrency=1) as lives,
    ):
        dies.wait_ready()
        sent = tasks.skip.apply_async([str(path), 1, "orphan", str(gate)], queue=queue)
        eventually(lambda: lines(path, "begins") == [1], SOON_S, "the task to run")
        lives.wait_ready()
        holder, other = (dies, lives) if sent.id in dies.log() else (lives, dies)
        holder.kill()
        waits = "an earlier run of this task still holds the lock"
        eventually(lambda: waits in other.log(), SOON_S, "the redelivered task to wait")
        get_lock_client(app).locks.break_('(key="orphan")', tasks.skip.name)
        eventually(lambda: lines(path, "begins") == [1, 1], SOON_S, "the task to run again")
        gate.touch()
        assert sent.get(timeout=SOON_S) == 1
    first, second = tokens(path)
    assert second > first


@slow
def test_suspended_lock_holder_gets_lock_lost(triple: Cluster, app: Celery, tmp_path: Path) -> None:
    """The worker is suspended beyond its lease, and another client gets a higher token."""
    path, gate = tmp_path / "lines", tmp_path / "gate"
    queue = f"singleton-{uuid.uuid4().hex}"
    short_lease: dict[str, Any] = {"configuration": {"task_annotations": None}}
    with (
        worker_of(triple, tmp_path, app, "stops", queue=queue, pool="solo", **short_lease) as stops,
        Client(triple.url) as client,
    ):
        stops.wait_ready()
        sent = tasks.reject.apply_async([str(path), 1, "k", str(gate)], queue=queue)
        eventually(lambda: lines(path, "begins") == [1], SOON_S, "the task to run")
        assert stops.process is not None
        os.kill(stops.process.pid, signal.SIGSTOP)
        lock = client.lock("k", domain=tasks.reject.name)
        with lock:
            assert lock.token > tokens(path)[0]
            gate.touch()
            os.kill(stops.process.pid, signal.SIGCONT)
            eventually(lambda: "LockLost" in stops.log(), SOON_S, "the worker to log the lost lock")
        assert lines(path, "ends") in ([], [1])  # a redelivery may have run since
        assert sent.id in stops.log()


@slow
def test_task_waits_for_semaphore_with_different_limit(
    triple: Cluster, app: Celery, worker: Worker, tmp_path: Path
) -> None:
    """The task is not skipped, because an older version of it may hold the semaphore."""
    path = tmp_path / "lines"
    with Client(triple.url) as client:
        with client.semaphore('(key="limit")', 2, domain=tasks.skip.name):
            sent = tasks.skip.delay(str(path), 1, "limit", "/")
            said = f"[{sent.id}] will try again in 0.4 s"
            eventually(lambda: said in worker.log(), SOON_S, "the task to be rescheduled twice")
            assert lines(path, "begins") == []
        assert sent.get(timeout=SOON_S) == 1


@slow
def test_lost_lock_fails_task(app: Celery, worker: Worker, tmp_path: Path) -> None:
    result = tasks.loses.delay(str(tmp_path / "lines"), "mine")
    # Wait for the start: a lock that is broken earlier is simply acquired again.
    eventually(lambda: lines(tmp_path / "lines", "begins") == [1], SOON_S, "the task to run")
    locks = get_lock_client(app).locks
    eventually(lambda: locks.break_('(key="mine")', tasks.loses.name), SOON_S, "the lock")
    with pytest.raises(LockLost):
        result.get(timeout=SOON_S)


@slow
def test_lease_is_renewed_during_long_task(app: Celery, worker: Worker, tmp_path: Path) -> None:
    path = tmp_path / "lines"
    sent = [tasks.wait_then_skip.delay(str(path), n, "long", 1.5 * tasks.TTL_S) for n in range(2)]
    assert [each.get(timeout=60) for each in sent] == [0, 1]
    assert max_concurrency(path) == 1


@slow
def test_wait_option_blocks_for_lock_instead_of_skipping(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path = tmp_path / "lines"
    sent = [tasks.wait_then_skip.delay(str(path), number, "k", 0.5) for number in range(3)]
    assert [each.get(timeout=SOON_S) for each in sent] == [0, 1, 2]
    assert max_concurrency(path) == 1
    assert tokens(path) == sorted(set(tokens(path)))


@slow
def test_rescheduled_task_keeps_its_chain_and_expiry(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    first = tasks.one.delay(str(path), 1, "chain", 60, str(gate))
    eventually(lambda: lines(path, "begins") == [1], SOON_S, "the first to run")
    whole = (tasks.one.s(str(path), 2, "chain", 0.0) | tasks.times.s(10)).apply_async()
    late = tasks.one.apply_async([str(path), 3, "chain", 0.0], expires=1.5)
    with pytest.raises(TaskRevokedError, match="expired"):
        late.get(timeout=SOON_S)
    second_wait = f"[{whole.parent.id}] will try again in 0.4 s"
    eventually(lambda: second_wait in worker.log(), SOON_S, "the backoff to double")
    gate.touch()
    assert whole.get(timeout=SOON_S) == 20
    assert first.get(timeout=SOON_S) == 1
    assert lines(path, "begins") == [1, 2]
    assert f"[{whole.parent.id}] will try again in 0.2 s" in worker.log()


@slow
def test_task_started_during_outage_runs_after_recovery(app: Celery, tmp_path: Path) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    queue = f"singleton-{uuid.uuid4().hex}"
    options = {"request_timeout": 1.0, "connect_timeout": 1.0}
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.wait_ready()
        more = {"configuration": {"broker_transport_options": options}, "queue": queue}
        with worker_of(cluster, tmp_path, app, "away", concurrency=1, **more) as worker:
            worker.wait_ready()
            with app.connection_for_write(cluster.url) as connection:
                for number in range(2):
                    tasks.reject.apply_async(
                        [str(path), number, str(number), str(gate)],
                        queue=queue,
                        connection=connection,
                    )
            eventually(lambda: len(lines(path, "begins")) == 1, SOON_S, "the first to run")
            received = "singleton_app.reject"
            eventually(
                lambda: worker.log().count(received) >= 2, SOON_S, "the second task to arrive"
            )
            cluster.kill("n1")
            gate.touch()
            eventually(lambda: len(lines(path, "ends")) == 1, SOON_S, "the first to end")
            cluster.restart("n1")
            cluster.wait_ready()
            eventually(lambda: set(lines(path, "ends")) == {0, 1}, 60, "the second to run")
            assert "raised unexpected" not in worker.log()


@slow
def test_rescheduled_task_is_not_deduplicated_against_itself(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    headers = {"x-deduplication-id": uuid.uuid4().hex}
    tasks.one.delay(str(path), 1, "dedup", 60, str(gate))
    eventually(lambda: lines(path, "begins") == [1], SOON_S, "the first to run")
    second = tasks.one.apply_async([str(path), 2, "dedup", 0.0], headers=headers)
    tasks.one.apply_async([str(path), 3, "dedup", 0.0], headers=headers)  # a duplicate
    eventually(
        lambda: f"[{second.id}] will try again" in worker.log(), SOON_S, "the second to wait"
    )
    gate.touch()
    assert second.get(timeout=SOON_S) == 2
    assert tasks.one.delay(str(path), 4, "dedup", 0.0).get(timeout=SOON_S) == 4
    assert lines(path, "begins") == [1, 2, 4]


def test_calls_outside_a_worker_take_no_lock(tmp_path: Path) -> None:
    app = Celery("none", broker="raftmq://127.0.0.1:1//", set_as_current=False)

    @singleton(app.task, bind=True, shared=False)
    def task(self: Any, number: int) -> tuple[int, int, int]:
        return number, self.lock_token, self.check_lock()

    assert task(7) == (7, 0, 0)
    assert task.run(7) == (7, 0, 0)
    assert task.apply([8]).get() == (8, 0, 0)


def test_invalid_option_raises_error_that_names_it() -> None:
    app = Celery("none", set_as_current=False)

    def nothing() -> None:
        """Do nothing."""

    for option, value in (
        ("singleton_key", 7),
        ("singleton_on_running", "queue"),
        ("singleton_limit", 0),
        ("singleton_ttl", 0.1),
        ("singleton_wait", "long"),
    ):
        with pytest.raises(ConfigError, match=option):
            app.task(base=SingletonTask, lazy=False, shared=False, **{option: value})(nothing)
