"""Tests of `send` and awaitable results, with real nodes and a real worker."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from uuid import uuid4

import pytest
from celery import Celery, chord, group, signature
from celery._state import get_current_app, task_join_will_block
from celery.exceptions import TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError

from broker.client.result_watches import Watches
from broker.errors import ConfigError
from broker.testing.celery_worker import use_test_broker
from kombu_transport import aio, publish_together
from kombu_transport.aio import send, wait
from kombu_transport.errors import NotQueued, ResultsUnavailable
from kombu_transport.results import awaiting, removed_tasks
from kombu_transport.together import TogetherMiddleware
from tests.kombu_transport import aio_app as tasks
from tests.kombu_transport.aio_app import add, app, fail, total
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SOON_S = 20.0
STALL_S = 1.0
"""A pause of the loop that only a blocking call explains, even on a busy machine."""


@pytest.fixture(scope="module", autouse=True)
def worker(single, tmp_path_factory):
    options = {"application": tasks.__name__, "concurrency": 2}
    with (
        Worker(single.url, tmp_path_factory.mktemp("worker"), **options) as worker,
        use_test_broker(app, single.url),
    ):
        worker.wait_ready()
        yield worker
        worker.kill()


def run(awaitable):
    async def main():
        return await asyncio.wait_for(awaitable, SOON_S)

    return asyncio.run(main())


async def call(task, **options):
    return await (await send(task, **options))


async def until(condition):
    while not condition():  # noqa: ASYNC110  `run` limits the time
        await asyncio.sleep(0.01)


@asynccontextmanager
async def responsive_loop():
    """Fail if the block stalls the event loop or occupies its default thread pool."""
    loop, ticks = asyncio.get_running_loop(), [time.monotonic()]
    loop.set_default_executor(ThreadPoolExecutor(1))

    async def tick():
        while True:
            await asyncio.to_thread(time.sleep, 0.01)
            ticks.append(time.monotonic())

    ticking = asyncio.ensure_future(tick())
    try:
        yield
    finally:
        ticking.cancel()
    assert max(b - a for a, b in zip(ticks, [*ticks[1:], time.monotonic()], strict=True)) < STALL_S


def outcome(function):
    try:
        return repr(function())
    except (KeyError, TaskRevokedError, NotImplementedError) as error:
        return f"raised {error!r}"


def watched(application=app):
    client = application.backend.client
    return len(client.io_thread().part(Watches)) if client.is_open else 0


def unsent(application=app):
    return application.AsyncResult(str(uuid4()))


def finish(result, value):
    result.backend.store_result(result.id, value, "SUCCESS")


def new_app(broker, backend, **settings):
    application = Celery(broker=broker, backend=backend, set_as_current=False)
    application.conf.update(settings)
    return application


FAILED = "raised KeyError('failed')"
WORKFLOWS = {
    "value": (lambda: add.s(1, 2), "3"),
    "exception": (fail.s, FAILED),
    "retries": (tasks.flaky.s, "2"),
    "chain": (lambda: add.s(1, 2) | add.s(3), "6"),
    "failed chain": (lambda: fail.s() | add.s(1) | add.s(2), FAILED),
    "group": (lambda: group(add.s(n, n) for n in range(3)), "[0, 2, 4]"),
    "failed group": (lambda: group(add.s(1, 1), fail.s()), FAILED),
    "empty group": (lambda: group([], app=app), "[]"),
    "chord": (lambda: chord([add.s(1, 1), add.s(2, 2)], total.s()), "6"),
    "failed chord": (lambda: chord([add.s(1, 1), fail.s()], total.s()), FAILED),
    "nested": (lambda: group(add.s(0, 1), add.s(1, 1) | group(add.s(1), add.s(2))), "[1, [3, 4]]"),
    "ignored": (lambda: add.s(1, 2).set(ignore_result=True), "None"),
}


@pytest.mark.parametrize("name", WORKFLOWS)
def test_await_matches_get(name):
    workflow, expected = WORKFLOWS[name]
    assert outcome(lambda: run(call(workflow()))) == expected
    assert outcome(lambda: workflow().delay().get(timeout=SOON_S)) == expected


@pytest.mark.parametrize("name", ["value", "exception", "chain", "group", "failed group", "chord"])
def test_await_works_in_eager_mode(name, monkeypatch):
    monkeypatch.setitem(app.conf, "task_always_eager", True)
    workflow, expected = WORKFLOWS[name]
    assert outcome(lambda: run(call(workflow()))) == expected


def test_concurrent_eager_sends_leave_get_usable():
    eager = new_app("memory://", None, task_always_eager=True)

    @eager.task(shared=False)
    def nap(seconds):
        time.sleep(seconds)

    @eager.task(shared=False)
    def nested():
        run(call(nap.s(0)))

    async def main():
        await asyncio.gather(call(nap.s(0.05)), call(nap.s(0.1)))
        await call(nested)

    run(main())
    assert not task_join_will_block()


def test_wait_returns_exceptions_without_propagate():
    result = group(fail.s(), add.s(1, 1)).delay()
    assert repr(run(wait(result, propagate=False))) == "[KeyError('failed'), 2]"


def test_restored_group_is_awaitable():
    result = group(add.s(n, 1) for n in range(3)).delay()
    result.save()
    assert run(app.GroupResult.restore(result.id, app=app)) == [1, 2, 3]


def test_revoked_task_raises():
    result = add.apply_async((1, 2), countdown=3600)
    result.revoke()
    with pytest.raises(TaskRevokedError):
        run(result)


@pytest.fixture
def frequent_checks(monkeypatch):
    monkeypatch.setattr(removed_tasks, "CHECK_S", 0.2)
    monkeypatch.setattr(awaiting, "INTERVAL_S", 0.1)
    awaiting._removal_checks.clear()


def test_removed_tasks_raise_without_a_worker(frequent_checks):
    expired = add.apply_async((1, 2), queue="expiring", expires=0.1)
    purged = add.apply_async((1, 2), queue="purged")
    chained = (add.s(1, 2).set(queue="purged") | add.s(3)).delay()
    app.backend.client.purge_queue("purged")

    async def main():
        return await asyncio.gather(expired, purged, chained, return_exceptions=True)

    assert [type(each) for each in run(main())] == [TaskRevokedError] * 3


def test_series_of_short_waits_detects_a_purge(frequent_checks):
    result = add.apply_async((1, 2), queue="purged")
    app.backend.client.purge_queue("purged")

    async def main():
        while True:
            try:
                return await wait(result, 0.05)
            except CeleryTimeoutError:
                continue

    with pytest.raises(TaskRevokedError):
        run(main())


def test_missing_backend_raises_like_get(single):
    with new_app(single.url, None) as bare, pytest.raises(NotImplementedError, match="No result"):
        run(unsent(bare))


def test_other_backend_is_polled(monkeypatch):
    monkeypatch.setattr(aio, "POLL_S", 0.02)
    other = new_app("memory://", "cache+memory://")
    result, child, parent = unsent(other), unsent(other), unsent(other)
    child.parent = parent
    with pytest.raises(CeleryTimeoutError):
        run(wait(result, 0.05))

    async def main():
        asyncio.get_running_loop().call_later(0.05, finish, result, 7)
        return await result

    assert run(main()) == 7
    other.backend.mark_as_failure(parent.id, KeyError("failed"))
    assert outcome(lambda: run(child)) == FAILED
    assert outcome(lambda: run(other.ResultSet([unsent(other), parent]))) == FAILED


def test_await_inside_a_task_raises_like_get():
    with pytest.raises(RuntimeError, match="Never call result"):
        run(call(tasks.await_child))


def test_send_inside_a_task_records_the_parent():
    parent = tasks.send_child.delay()
    assert run(app.AsyncResult(run(parent))) == parent.id


def test_send_uses_the_current_application_of_the_caller(monkeypatch):
    monkeypatch.setattr("celery._state.default_app", new_app("memory://", None))
    before = get_current_app()
    app.set_current()
    try:
        assert run(call(signature("add", (1, 2)))) == 3
        assert run(call(tasks.parent_id)) is None
    finally:
        before.set_current()


def test_invalid_arguments_are_rejected():
    with pytest.raises(ConfigError, match="needs a signature"):
        run(send(unsent()))
    with pytest.raises(ConfigError, match="needs an AsyncResult"):
        run(wait(add.s(1, 2)))


def test_sends_work_in_batches():
    values = []

    async def endpoint(scope, receive, respond):
        values.extend(await asyncio.gather(*(call(add.s(n, 0)) for n in range(20))))

    run(TogetherMiddleware(endpoint)({"type": "http"}, None, None))
    with publish_together(app):
        values.append(run(call(add.s(20, 0))))
    assert values == list(range(21))


def test_timeout_and_cancellation_leave_no_watch_or_task():
    result = unsent()
    key = app.backend.get_key_for_task(result.id)
    keys = app.backend.client.io_thread().part(Watches)._watched

    async def main():
        before = asyncio.all_tasks()
        with pytest.raises(CeleryTimeoutError):
            await wait(result, 0.05)
        assert asyncio.all_tasks() == before
        await until(lambda: key not in keys)
        waiting = asyncio.ensure_future(result)
        await until(lambda: key in keys)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert asyncio.all_tasks() == before
        await until(lambda: key not in keys)

    run(main())
    finish(result, 1)
    assert run(result) == 1


def test_one_result_serves_several_loops_and_get():
    result = unsent()
    key = app.backend.get_key_for_task(result.id)
    keys = app.backend.client.io_thread().part(Watches)._watched

    async def twice():
        return await asyncio.gather(wait(result), wait(result))

    with ThreadPoolExecutor(3) as threads:
        waits = [threads.submit(run, twice()) for _ in range(2)]
        waits.append(threads.submit(result.get, SOON_S))
        eventually(lambda: key in keys and len(keys[key].listeners) == 5, SOON_S, "five waits")
        finish(result, 1)
        assert [each.result() for each in waits] == [[1, 1], [1, 1], 1]


def test_two_thousand_waits_need_no_thread_each():
    results = [unsent() for _ in range(2000)]

    def finish_all():
        with app.backend._writer:
            for number, result in enumerate(results):
                finish(result, number)

    async def main():
        threads = threading.active_count()
        waits = asyncio.gather(*results)
        await until(lambda: watched() >= len(results))
        assert threading.active_count() <= threads + 2
        await asyncio.to_thread(finish_all)
        return await waits

    assert run(main()) == list(range(2000))


def test_waits_survive_a_killed_node_and_a_lost_session(tmp_path):
    options = {"reconnect_timeout": 0.2, "retry_policy": {"interval_max": 0.1, "max_retries": 200}}
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        own = new_app(cluster.url, cluster.url, result_backend_transport_options=options)
        result, node = unsent(own), cluster.nodes[0]

        async def main():
            waiting = asyncio.ensure_future(result)
            await until(lambda: watched(own))
            client = own.backend.client
            cluster.kill(node)
            await until(lambda: client.error)
            await asyncio.to_thread(cluster.restart, node)
            await asyncio.to_thread(finish, result, 1)
            return await waiting

        assert run(main()) == 1
        own.backend.client.close()


def test_unresponsive_cluster_does_not_block_the_loop(single):
    options = {"connect_timeout": 1.5, "retry_policy": {"max_retries": 0}}
    own = new_app(
        single.url,
        single.url,
        result_backend_transport_options=options,
        broker_connection_timeout=1.5,
        broker_transport_options={"connect_timeout": 1.5, "max_retries": 0},
    )

    async def main():
        waits = [unsent(own) for _ in range(200)]
        sending = send(own.signature("add", (1, 2)), retry=False)
        async with responsive_loop():
            return await asyncio.gather(sending, *waits, return_exceptions=True)

    single.pause(single.nodes[0])
    try:
        errors = run(main())
    finally:
        single.resume(single.nodes[0])
    assert [type(each) for each in errors] == [NotQueued] + [ResultsUnavailable] * 200
