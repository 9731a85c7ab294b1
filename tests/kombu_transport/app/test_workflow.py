"""Tests `raftmq.workflow` and its `watch()` with a real cluster and worker."""

import asyncio
import gc
import multiprocessing
import queue
import threading
from contextlib import contextmanager
from uuid import UUID, uuid4

import pytest
from celery import Celery, chain, chord, group
from celery.result import EagerResult, ResultSet

import raftmq
from broker.client import Client
from broker.client.tasks.calls import Tasks
from broker.tasks.watch import tracker, watcher
from broker.tasks.workflow import step_batch
from kombu_transport import aio
from raftmq import RunningStep, WorkflowState
from raftmq.errors import ConfigError, InvalidArgument, NotFound, ResourceExhausted
from tests.kombu_transport.app.workflow_app import create_app
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually

LIMIT_S = 30

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory, name = tmp_path_factory.mktemp("cluster"), "tests.kombu_transport.app.workflow_app"
    with Cluster(directory) as cluster:
        cluster.wait_settled()
        with Worker(cluster.url, directory, application=name, concurrency=2) as worker:
            worker.wait_ready()
            yield cluster


@pytest.fixture(scope="module")
def app(cluster):
    with create_app(cluster.url) as app:
        yield app


@pytest.fixture(autouse=True)
def fast_watcher(monkeypatch):
    """Shorten the intervals, and check that every test leaves no thread behind."""
    for name, value in {
        "POLL_S": 0.05,
        "STEPS_S": 0.1,
        "STEPS_SHARE": 1,
        "BATCH_PAUSE_S": 0.02,
    }.items():
        monkeypatch.setattr(watcher, name, value)
    monkeypatch.setattr(watcher, "ROUTINE_S", 1000)  # which would hide a missed event
    monkeypatch.setattr(watcher, "READING_SHARE", 1)
    monkeypatch.setattr(tracker, "FIRST_STATUS_S", 1000)
    yield
    eventually(lambda: not watcher_threads(), LIMIT_S, "the end of the watcher's threads")


@pytest.fixture
def step(app):
    return app.tasks["watched.step"].si


@pytest.fixture
def gates(tmp_path):
    yield (gates := [tmp_path / f"gate{n}" for n in range(3)])
    for gate in gates:
        gate.touch()


@pytest.fixture
def readings(monkeypatch):
    """List the IDs of the workflows that the watcher has read."""
    ids, resolve_ids = [], watcher.resolve_ids

    def listing(*given):
        for each in resolve_ids(*given):
            ids.append(each.status.id)
            yield each

    monkeypatch.setattr(watcher, "resolve_ids", listing)
    return ids


def watcher_threads():
    return [each for each in threading.enumerate() if each.name.startswith("raftmq-watch-")]


class Loop:
    """A `for` loop over `watch()` in another thread, so that the test's waits have a timeout."""

    def __init__(self, job):
        self.job, self.updates, self.seen, self.items = job, job.watch(), [], queue.Queue()
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self):
        try:
            for status in self.updates:
                self.items.put(status)
            self.items.put(None)
        except Exception as error:  # noqa: BLE001
            self.items.put(error)

    def until(self, condition):
        while not (self.seen and condition(self.seen[-1])):
            item = self.items.get(timeout=LIMIT_S)
            if isinstance(item, Exception):
                raise item
            assert item is not None, self.seen
            self.seen.append(item)
        return self.seen[-1]

    def finish(self):
        last = self.until(lambda status: status.is_finished)
        assert self.items.get(timeout=LIMIT_S) is None
        assert (counts := [each.done for each in self.seen]) == sorted(counts)
        assert last == self.job.status()
        return last.state, last.done, last.total


@contextmanager
def watching(app, id):
    loop = Loop(raftmq.workflow(app, id))
    try:
        yield loop
    finally:
        loop.updates.close()


def test_handle_accepts_results_and_ids():
    app, id = Celery(set_as_current=False), str(uuid4())
    for given in (id, UUID(id), app.AsyncResult(id), app.GroupResult(id, [])):
        assert raftmq.workflow(app, given).id == aio.workflow(app, given).id == id


def test_handle_rejects_invalid_arguments():
    app = Celery(broker="memory://", set_as_current=False)
    eager = EagerResult("id", 1, "SUCCESS")
    unnamed = app.GroupResult(None, [])
    for id in ("", " \n", None, 7, b"id", "\ud800", ["id"], ResultSet([]), unnamed, eager):
        with pytest.raises(InvalidArgument):
            raftmq.workflow(app, id)
    with pytest.raises(InvalidArgument):
        raftmq.workflow("id", app)
    job = raftmq.workflow(app, "id")
    for method in (job.status, job.watch, job.cancel):
        with pytest.raises(ConfigError):
            method()


@pytest.mark.parametrize("ignore_result", [False, True])
def test_watch_counts_steps_without_reading_again(app, step, gates, readings, ignore_result):
    steps = [step(str(gate)).set(ignore_result=ignore_result) for gate in gates]
    with watching(app, chain(steps).delay()) as loop:
        for done, gate in enumerate(gates):
            status = loop.until(lambda status, done=done: status.done == done and status.running)
            assert (status.state, status.total) == (WorkflowState.RUNNING, 3)
            if not done:
                readings.clear()
            assert readings == []
            gate.touch()
        assert loop.finish() == (WorkflowState.SUCCEEDED, 3, 3)


def test_watch_ends_without_credit_for_another_reading(app, step, gates, readings, monkeypatch):
    monkeypatch.setattr(watcher, "READING_BURST_S", 1e-6)
    monkeypatch.setattr(watcher, "READING_SHARE", 0)
    with watching(app, chord([step(), step()], step()).set(countdown=0.7).delay()) as loop:
        assert loop.finish() == (WorkflowState.SUCCEEDED, 3, 3) and len(readings) == 1


def test_watch_of_unread_workflow_counts_steps_and_ends(app, step, gates, readings, monkeypatch):
    monkeypatch.setattr(watcher, "READING_BURST_S", 0)
    monkeypatch.setattr(tracker, "FIRST_STATUS_S", 0)
    first, second = (step(str(gate)) for gate in gates[:2])
    with watching(app, (first | group(second, step(str(gates[1])))).delay()) as loop:
        loop.until(lambda status: status.gaps)
        gates[0].touch()
        status = loop.until(lambda status: status.done)
        assert (status.state, status.done, status.total, readings) == ("running", 1, None, [])
        gates[1].touch()
        assert loop.finish() == (WorkflowState.SUCCEEDED, 3, 3)


@pytest.mark.parametrize("tasks_max", [step_batch.BATCH_TASKS_MAX, 10])
def test_new_watches_share_readings_despite_invalid_id(app, step, monkeypatch, tasks_max):
    batches, resolve_ids = [], watcher.resolve_ids

    def listing(client, ids, read_result):
        batches.append(ids)
        if "bad" in ids:
            raise InvalidArgument("bad")
        return resolve_ids(client, ids, read_result)

    async def total(id):
        return (await anext(raftmq.workflow(app, id).watch())).total

    async def main():
        async with asyncio.timeout(LIMIT_S):
            return await asyncio.gather(*map(total, [*ids, "bad"]), return_exceptions=True)

    monkeypatch.setattr(watcher, "resolve_ids", listing)
    monkeypatch.setattr(step_batch, "BATCH_TASKS_MAX", tasks_max)
    ids = [(step().set(queue="unattended") | step()).delay().id for _ in range(60)]
    *totals, error = asyncio.run(main())
    assert totals == [2] * 60 and isinstance(error, InvalidArgument) and len(batches) < 40


def test_watch_continues_while_result_backend_blocks(app, step, gates, monkeypatch):
    is_blocked, released, read_running = threading.Event(), threading.Event(), watcher.read_running

    def block(*given):
        is_blocked.set()
        released.wait(2 * LIMIT_S)
        return read_running(*given)

    monkeypatch.setattr(watcher, "read_running", block)
    with watching(app, (step(str(gates[0])) | step(fails=True)).delay()) as loop:
        try:
            assert is_blocked.wait(LIMIT_S)
            gates[0].touch()
            assert loop.finish() == (WorkflowState.FAILED, 1, 2)
        finally:
            released.set()


def test_watch_reports_progress_of_later_step(app, step, gates):
    result = chain(step(str(gates[0])), step(str(gates[1]))).delay()
    with watching(app, result) as loop:
        loop.until(lambda status: status.total == 2)
        gates[0].touch()
        own = RunningStep(task_id=result.id, task="watched.step", done=3, total=7, state="PROGRESS")
        loop.until(lambda status: status.running == [own])


def test_watch_follows_groups_replacements_and_failures(app, step, gates):
    first = str(gates[0])
    split = app.tasks["split"].si
    expected = {
        group(step(first), step()).delay(): ("succeeded", 2, 2),
        (step(first) | split(3) | step()).delay(): ("succeeded", 7, 7),
        chord([step(first), step()], group(step(), step())).delay(): ("succeeded", 4, 4),
        (step(first) | step(fails=True) | step()).delay(): ("failed", 1, 3),
    }
    loops = [Loop(raftmq.workflow(app, result)) for result in expected]
    for loop in loops:
        loop.until(lambda status: status.total)
    assert len(watcher_threads()) == 3
    gates[0].touch()
    assert [loop.finish() for loop in loops] == list(expected.values())


def test_watch_of_finished_workflow_yields_once(app, step):
    with watching(app, (step() | step()).delay()) as loop:
        loop.finish()
    assert list(loop.job.watch()) == [loop.job.status()]


def test_watch_notices_cancellation_while_step_runs(app, step, gates):
    with watching(app, (step(str(gates[0])) | step()).delay()) as loop:
        loop.until(lambda status: status.running)
        assert len(loop.job.cancel().running) == 1
        assert not loop.until(lambda status: status.state == "canceled").is_finished
        gates[0].touch()
        assert loop.finish()[0] is WorkflowState.CANCELED


@pytest.mark.parametrize("how", ["cancel", "revoke"])
def test_watch_notices_removal_from_queue_without_worker(cluster, app, step, how):
    result = (step().set(queue="unattended") | step()).delay()
    with watching(app, result) as loop, Client(cluster.url) as client:
        loop.until(lambda status: status.state == "queued")
        loop.job.cancel() if how == "cancel" else client.revoke_tasks([result.parent.id])
        assert loop.finish() == (WorkflowState.CANCELED, 0, 2)


def test_watch_waits_for_workflow_that_is_sent_later(app, step):
    with watching(app, id := str(uuid4())) as loop:
        assert loop.until(lambda status: status.gaps).state is WorkflowState.UNKNOWN
        (step() | step()).apply_async(task_id=id)
        assert loop.finish() == (WorkflowState.SUCCEEDED, 2, 2)


def test_watch_of_unknown_id_raises(app, monkeypatch):
    monkeypatch.setattr(tracker, "MISSING_S", 0.1)
    with watching(app, "never-sent") as loop, pytest.raises(NotFound):
        loop.until(lambda status: status.is_finished)
    assert [status.state for status in loop.seen] == [WorkflowState.UNKNOWN]


def test_watch_continues_without_result_backend(cluster, app, step, gates, tmp_path):
    (results := tmp_path / "results").mkdir()
    result = (step() | step(str(gates[0]))).delay()
    with create_app(cluster.url, backend=f"file://{results}") as other:
        (results / f"celery-task-meta-{result.id}").write_text("damaged")
        with watching(other, result.id) as loop:
            loop.until(lambda status: status.running and status.done == 1)
            gates[0].touch()
            assert loop.until(lambda status: status.is_finished).state == "succeeded"


def test_watch_reads_repeatedly_if_nodes_lack_feed(app, step, gates, monkeypatch):
    def reject(*_):
        raise raftmq.errors.PreconditionFailed("the node runs an earlier version")

    monkeypatch.setattr(Tasks, "_follow", reject)
    with watching(app, (step(str(gates[0])) | step()).delay()) as loop:
        loop.until(lambda status: status.total == 2)
        gates[0].touch()
        assert loop.finish() == (WorkflowState.SUCCEEDED, 2, 2)


def test_slow_loop_gets_only_latest_status(app, step, gates):
    job = raftmq.workflow(app, chain(step(str(gates[0])), step(), step()).delay())
    assert not next(updates := job.watch()).is_finished
    gates[0].touch()
    eventually(lambda: not watcher_threads(), LIMIT_S, "the end of the workflow")
    assert list(updates) == [job.status()]


def test_abandoned_loops_end_threads(app, step):
    job = raftmq.workflow(app, step().set(queue="unattended").delay())

    async def time_out():
        async with asyncio.timeout(None) as limit:
            async for _ in job.watch():
                limit.reschedule(0)

    kept = job.watch()
    for _ in job.watch():
        next(kept)
        break
    with pytest.raises(TimeoutError):
        asyncio.run(time_out())
    gc.collect()
    assert watcher_threads()
    del kept


def test_watch_is_limited(app, step, monkeypatch):
    monkeypatch.setattr(watcher, "WATCHED_MAX", 1)
    job = raftmq.workflow(app, step().set(queue="unattended").delay())
    first, second = job.watch(), job.watch()
    assert next(first) == next(second)
    with pytest.raises(ResourceExhausted):
        next(raftmq.workflow(app, "another").watch())
    first.close()
    second.close()


def test_async_handle_does_not_block_loop(cluster, app, step, gates):
    async def main():
        job = aio.workflow(app, await aio.send(step(str(gates[0])) | step()))
        async for status in job.watch():
            if status.running and status.state == "running":
                assert (await job.cancel()).found
                gates[0].touch()
        assert status.is_finished and status.state == "canceled"
        for node in cluster.nodes:
            cluster.pause(node)
        try:
            calls = [asyncio.ensure_future(each) for each in (job.status(), job.cancel())]
            assert not (await asyncio.wait(calls, timeout=0.1))[0]
        finally:
            for node in cluster.nodes:
                cluster.resume(node)
        assert (await asyncio.gather(*calls))[0] == status

    asyncio.run(asyncio.wait_for(main(), LIMIT_S))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_watch_continues_in_both_processes_after_fork(app, step, gates):
    job = raftmq.workflow(app, (step(str(gates[0])) | step()).delay())
    next(updates := job.watch())

    def follow():
        gates[0].touch()
        assert [*updates][-1].done == [*job.watch()][-1].done == 2

    child = multiprocessing.get_context("fork").Process(target=follow, daemon=True)
    child.start()
    child.join(LIMIT_S)
    assert child.exitcode == 0 and [*updates][-1].done == 2


def test_watch_survives_failover(cluster, app, step, gates):
    with watching(app, chain(step(), step(str(gates[0])), step()).delay()) as loop:
        loop.until(lambda status: status.done == 1)
        cluster.kill(leader := cluster.leader_of_queue("celery"))
        gates[0].touch()
        assert loop.finish() == (WorkflowState.SUCCEEDED, 3, 3)
    cluster.restart(leader)
    cluster.wait_ready()


def test_watch_reports_outage_and_continues(cluster, step, gates):
    options = {"request_timeout": 0.5, "reconnect_timeout": 0.5, "connect_timeout": 0.5}
    result = chain(step(), step(str(gates[0])), step()).delay()
    with create_app(cluster.url) as app:
        app.conf.broker_transport_options = options
        with watching(app, result) as loop:
            loop.until(lambda status: status.done == 1 and not status.gaps)
            for node in cluster.nodes:
                cluster.kill(node)
            assert loop.until(lambda status: status.gaps).done == 1
            gates[0].touch()
            for node in cluster.nodes:
                cluster.restart(node)
            last = loop.until(lambda status: status.is_finished)
    assert (last.state, last.done, last.gaps) == (WorkflowState.SUCCEEDED, 3, [])
