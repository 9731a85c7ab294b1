"""Tests of fairness keys with real workers: scheduling, rate limits, holds and inheritance."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from email.utils import formatdate
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chain, chord
from celery.exceptions import Retry
from kombu.pools import reset

from broker.client import Client
from broker.errors import InvalidArgument
from broker.protocol import task_key
from broker.wire.tasks import TaskFilter
from kombu_transport import Hold, publish_together
from kombu_transport.app.settings import SAFE_SETTINGS
from tests.end_to_end.operations import run
from tests.kombu_transport import keys_app as tasks
from tests.kombu_transport.counting_api import counting_api, max_calls_in_window, rate_utilization
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path

pytestmark = pytest.mark.slow

LONG = (pytest.mark.long, pytest.mark.timeout(900))
SOON_S = 20.0
LATE = {"task_acks_late": True}
_closing = ExitStack()


@pytest.fixture(scope="module", autouse=True)
def _close_backends() -> Iterator[None]:
    """Close backends after the last test, because backends with one URL share a client."""
    with _closing:
        yield


@contextmanager
def at(cluster: Cluster, folder: Path, queue: str) -> Iterator[Celery]:
    """Point the test application in this process at `cluster` and `queue`."""
    app = tasks.app
    app.conf.update(broker_url=cluster.url, result_backend=cluster.url, task_default_queue=queue)
    app.__dict__.pop("amqp", None)
    app._pool, app._backend_cache = None, None
    app.set_current()
    with entry_points_installed(folder / "here"):
        try:
            yield app
        finally:
            reset()
            _closing.callback(app.backend.client.close)


def worker_of(
    cluster: Cluster, folder: Path, queue: str, settings: dict[str, Any], **more: Any
) -> Worker:
    return Worker(
        cluster.url,
        folder,
        queue=queue,
        application=tasks.__name__,
        configuration={**settings, "task_default_queue": queue},
        arguments=("--without-gossip", "--without-heartbeat"),
        environment=python_path(folder / "installed"),
        **more,
    )


def multiply(client: Client, queue: str, count: int) -> None:
    """Replace a queue's only task with `count` copies, faster than Celery could send them."""
    delivery = client.channel().get(queue, no_ack=True)
    assert delivery is not None
    id = delivery.content.headers["id"]
    with client.pipeline() as pipeline:
        for number in range(count):
            new = f"{number:036}"
            payload = delivery.payload.replace(id.encode(), new.encode())
            pipeline.publish(payload, "", queue, options={"key": task_key(new)}, timeout=60)


def key(name: object) -> dict[str, Any]:
    return {"headers": {"x-key": name}}


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("flood", "settings", "lengths"),
    [
        pytest.param(500, {}, 1, id="short"),
        pytest.param(100_000, {}, 1, marks=LONG, id="full"),
        pytest.param(501, SAFE_SETTINGS, 1, marks=LONG, id="safe"),
        pytest.param(502, LATE, 1, marks=LONG, id="late"),
        pytest.param(500, {"worker_prefetch_multiplier": 1}, 2, marks=LONG, id="early"),
        pytest.param(500, {"worker_prefetch_multiplier": 4}, 5, marks=LONG, id="explicit"),
    ],
)
@pytest.mark.timing
def test_flood_from_one_key_does_not_delay_other_keys(
    triple: Cluster, tmp_path: Path, flood: int, settings: dict[str, Any], lengths: int
) -> None:
    path, queue, slots, length_s = tmp_path / "lines", f"flood-{flood}-{lengths}", 4, 0.5
    with at(triple, tmp_path, queue), Client(triple.url) as client:
        tasks.work.apply_async((str(path), length_s), **key("A"))
        multiply(client, queue, flood)
        with worker_of(triple, tmp_path, queue, settings, concurrency=slots) as worker:
            worker.wait_ready()
            eventually(lambda: len(lines_of(path)) >= slots, SOON_S, "the first tasks")
            begun = [float(line[1]) for line in lines_of(path)[:slots]]
            assert max(begun) - min(begun) < length_s, "A alone gets all workers"
            eventually(lambda: len(lines_of(path)) >= 3 * slots, SOON_S, "a reserve to be overdue")
            tasks.work.apply_async((str(path), 0), **key("B"))
            sent = time.time()
            (b,) = eventually(lambda: [w for w in lines_of(path) if w[0] == "B"], SOON_S, "B")
            before = sum(sent < float(line[1]) < float(b[1]) - 0.2 for line in lines_of(path))
            print(f"B started after {float(b[1]) - sent:.2f} s, and after {before} tasks of A")
            # One slot may already have been assigned to A when B arrived.
            assert before <= (lengths - 1) * slots + 1
            assert float(b[1]) - sent < (lengths + 0.9) * length_s
            assert client.queue_keys(queue).keys[0].ready > flood - 100
            worker.kill()
        client.delete_queue(queue)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("workers", "slots", "rate", "kills", "every", "margin", "least"),
    [
        pytest.param(2, 4, (10, 1), 1, 2, {"rate-margin": 10_000}, 0.5, id="short"),
        pytest.param(20, 1, (10, 1), 3, 20, {}, 0.95, marks=LONG, id="full"),
    ],
)
@pytest.mark.timing
def test_rate_limit_is_enforced_across_leader_failures(
    tmp_path: Path,
    workers: int,
    slots: int,
    rate: tuple[int, int],
    kills: int,
    every: int,
    margin: dict[str, int],
    least: float,
) -> None:
    """Half of the workers acknowledge early, and the others acknowledge late.

    The leader is killed once per `every` windows, in the middle of a window's deliveries.
    """
    starts, window_s = rate
    count = starts * (every * (kills + 1) + 1)
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(tmp_path / "cluster", nodes=3))
        cluster.wait_ready()
        api = stack.enter_context(counting_api())
        stack.enter_context(at(cluster, tmp_path, "api"))
        with Client(cluster.url) as client:
            client.set_policy("api", "^api$", {"rate": f"{starts}/{window_s}s", **margin})
        pool = "threads" if slots > 1 else "solo"
        started = [
            worker_of(
                cluster,
                tmp_path,
                "api",
                {"task_acks_late": bool(n % 2)},
                name=f"w{n}",
                pool=pool,
                concurrency=slots,
            )
            for n in range(workers)
        ]
        for worker in started:
            stack.enter_context(worker)
            stack.callback(worker.kill)
        for worker in started:
            worker.wait_ready(120)
        with publish_together():
            for n in range(count):
                tasks.call.apply_async((api.url,), **key(f"customer-{n % 3}"))
        for kill in range(1, kills + 1):
            leader, calls = cluster.leader_of_queue("api"), starts * every * kill + 1
            deadline = time.monotonic() + 2 * every * window_s + SOON_S
            while len(api.calls) < calls:  # `eventually` polls too slowly
                assert time.monotonic() < deadline
                time.sleep(0.002)
            cluster.kill(leader)
            cluster.leader_of_queue("api")
            cluster.restart(leader)
        eventually(lambda: len(api.calls) >= count, 3 * every * window_s + SOON_S, "all calls")
    times = api.times()
    used = rate_utilization(times, starts, window_s)
    print(
        f"{len(times)} calls, at most {max_calls_in_window(times, window_s)} in a window, "
        f"{used:.1%} used"
    )
    assert max_calls_in_window(times, window_s) == starts
    assert used >= least


@pytest.mark.parametrize(("pool", "settings"), [("prefork", {}), ("threads", LATE)])
def test_hold_pauses_only_its_own_key(
    triple: Cluster, tmp_path: Path, pool: str, settings: dict[str, Any]
) -> None:
    """The hold outlasts the first checks. The test then shortens it and lets it expire."""
    path, queue, hold_s, rest_s = tmp_path / "lines", f"hold-{pool}", 600, 0.5
    with (
        at(triple, tmp_path, queue),
        Client(triple.url) as client,
        worker_of(triple, tmp_path, queue, settings, pool=pool) as worker,
    ):
        client.set_policy(queue, f"^{queue}$", {"delivery-limit": 0, "running": 1})
        worker.wait_ready()
        held = tasks.hold_once.apply_async((str(path), hold_s), **key("A"))
        seen = eventually(
            lambda: [each for each in client.queue_keys(queue).keys if each.held_until_ms],
            SOON_S,
            "the hold",
        )
        assert [(each.key, each.ready, each.running) for each in seen] == [("A", 1, 0)]
        held_at = seen[0].held_until_ms / 1000 - hold_s
        assert float(lines_of(path)[0][1]) - 1 < held_at < time.time() + 1
        tasks.work.apply_async((str(path), 0), **key("A"))
        tasks.work.apply_async((str(path), 0), **key("B"))
        eventually(lambda: len(lines_of(path)) >= 2, SOON_S, "the task of the other key")
        shortened = time.time()
        client.hold_key(queue, "A", rest_s)
        assert held.get(timeout=SOON_S) == [0, False], "a hold is not a retry or redelivery"
        eventually(lambda: len(lines_of(path)) == 4, SOON_S, "all tasks")
        lines = lines_of(path)
        assert [line[0] for line in lines] == ["A", "B", "A", "A"]
        assert float(lines[2][1]) - shortened >= rest_s
        eventually(lambda: not client.queue_keys(queue).total, SOON_S, "no key to be left")

        def history() -> list[tuple[str, str, str]]:
            runs = client.tasks.runs(TaskFilter(task_id=held.id))
            return [(each.state, each.key, each.message) for each in runs]

        eventually(lambda: len(history()) > 1, SOON_S, "both runs")
        assert history() == [
            ("success", "A", ""),
            ("hold", "A", "paused its fairness key for 600 s"),
        ]
        assert "was put on hold" in run(triple, f"task show {held.id} --timeline")
        listed = run(triple, f"task list --state hold --queue {queue} --json")
        assert held.id in listed and '"success"' not in listed
        assert "HOLDS" in run(triple, "task stats --task hold_once")

        held = tasks.hold_once.delay(str(tmp_path / "keyless"), 0.01)
        eventually(lambda: len(history()) > 1, SOON_S, "both runs without a key")
        paused = "paused its queue's tasks without a fairness key for 0.01 s"
        assert history()[1] == ("hold", "", paused)


def test_long_task_counts_toward_rate_limit_only_at_start(triple: Cluster, tmp_path: Path) -> None:
    """With late acknowledgement, the worker must report the start to the broker."""
    path, queue = tmp_path / "lines", "long"
    with (
        at(triple, tmp_path, queue),
        Client(triple.url) as client,
        worker_of(triple, tmp_path, queue, LATE, pool="threads", concurrency=3) as worker,
    ):
        client.set_policy(queue, f"^{queue}$", {"rate-per-key": "1/300ms"})
        worker.wait_ready()
        sent = time.time()
        for _ in range(3):
            tasks.work.apply_async((str(path), 60), **key("A"))
        eventually(lambda: len(lines_of(path)) == 3, SOON_S, "three tasks at a time")
        # A task may write its line long after its start, so two lines can be close together.
        begun = sorted(float(line[1]) - sent for line in lines_of(path))
        assert begun[1] >= 0.3 and begun[2] >= 0.6
        worker.kill()


def test_tasks_inherit_fairness_key(triple: Cluster, tmp_path: Path) -> None:
    def of_child(**options: Any) -> str:
        id = tasks.send.apply_async((options,), **key("A")).get(timeout=SOON_S)
        return str(app.AsyncResult(id).get(timeout=SOON_S))

    own = tasks.own_key
    with (
        at(triple, tmp_path, "heirs") as app,
        worker_of(triple, tmp_path, "heirs", {}, pool="threads", concurrency=2) as worker,
    ):
        worker.wait_ready()
        assert (of_child(), of_child(**key("B")), of_child(**key(None))) == ("A", "B", "-")
        assert own.apply_async(**key(17)).get(timeout=SOON_S) == "17"
        retried = own.apply_async(kwargs={"retries": 1}, MessageGroupId="sqs")
        assert retried.get(timeout=SOON_S) == "sqs"
        assert chain(own.s().set(**key("A")), own.s())().get(timeout=SOON_S) == "A"
        parts = [own.s().set(**key("A")) for _ in range(2)]
        assert chord(parts, own.s())().get(timeout=SOON_S) == "A"
        assert own.delay().get(timeout=SOON_S) == "-"
        with pytest.raises(Exception, match="header x-key must be a string or a whole number"):
            own.apply_async(**key(["A"]))


def test_hold_falls_back_to_retry_on_other_brokers(tmp_path: Path) -> None:
    sent = []
    with Celery("elsewhere", broker="memory://", set_as_current=False) as app:

        @app.task(name="held", max_retries=0, shared=False)
        def task() -> None:
            raise Hold("7")

        app.amqp.send_task_message = lambda *given, **_: sent.append(given[2].headers)
        task.push_request(id="1", called_directly=False, retries=3, delivery_info={})
        with pytest.raises(Retry, match="7"):
            _running(task)
    assert [headers["retries"] for headers in sent] == [4]


def test_hold_fallback_does_not_change_max_retries_of_later_tasks() -> None:
    errors = [lambda: Hold(7), TimeoutError]
    with Celery("elsewhere", broker="memory://", set_as_current=False) as app:

        @app.task(name="held", max_retries=5, autoretry_for=(TimeoutError,), shared=False)
        def task() -> None:
            raise errors.pop(0)()

        app.amqp.send_task_message = lambda *_, **__: None
        for retries in (0, 4):
            task.push_request(id="1", called_directly=False, retries=retries, delivery_info={})
            with pytest.raises(Retry):
                _running(task)


@pytest.mark.parametrize(("ahead_s", "least", "most"), [(600, 500, 600), (-600, 0, 0)])
@pytest.mark.parametrize("has_zone", [True, False])
def test_hold_accepts_retry_after_date(ahead_s: int, least: int, most: int, has_zone: bool) -> None:
    at = time.time() + ahead_s
    text = formatdate(at, usegmt=True) if has_zone else time.asctime(time.gmtime(at))
    assert least <= Hold(text).seconds <= most


def _running(task: Any) -> None:
    from celery._state import _task_stack

    _task_stack.push(task)
    try:
        task.run()
    finally:
        _task_stack.pop()


@pytest.mark.parametrize("wrong", [None, "soon", float("nan"), 1e9])
def test_hold_rejects_invalid_duration(wrong: Any) -> None:
    with pytest.raises(InvalidArgument, match="a hold must last between 0 seconds and 31 days"):
        Hold(wrong)


@pytest.mark.smoke
@pytest.mark.parametrize("scope", ["queue", "tenant"])
def test_concurrency_limit_applies_across_workers(triple, tmp_path, scope):
    path, queue, length_s = tmp_path / "lines", f"limited-{scope}", 0.2
    with (
        at(triple, tmp_path, queue),
        Client(triple.url) as client,
        worker_of(triple, tmp_path, queue, {}, name="one", pool="solo") as one,
        worker_of(triple, tmp_path, queue, {}, name="two", pool="solo") as two,
    ):
        one.wait_ready()
        two.wait_ready()
        if scope == "queue":
            client.set_policy(queue, f"^{queue}$", {"running": 1})
        else:
            client.set_key(queue, "A", running=1)
        for tenant in "ABCD" if scope == "queue" else "AAAA":
            tasks.work.apply_async((str(path), length_s), **key(tenant))
        eventually(lambda: len(lines_of(path)) == 4, SOON_S, "all tasks to start")
    starts = [float(started) for _, started in lines_of(path)]
    assert min(later - earlier for earlier, later in pairwise(starts)) >= length_s
