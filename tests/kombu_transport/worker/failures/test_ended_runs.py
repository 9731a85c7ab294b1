"""Tests which tasks are kept if a crash comes just as their run ends, with stock settings."""

import itertools
import json
import signal
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from billiard.exceptions import SoftTimeLimitExceeded, WorkerLostError
from celery import Celery, chord
from celery.app.task import Context

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.client import Client, TaskFilter
from broker.tasks.model.status import SLACK_MS
from broker.tasks.repair.retry import run_again
from broker.tasks.selection import Selection, messages_in
from broker.wire.queues import LOST_TASKS, PREVIEW_MAX
from kombu_transport.worker.failures import late_successes
from kombu_transport.worker.outcome.late_runs import FINISHED_LATE
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

APP = "tests.kombu_transport.worker.failures.ended_app"
NUMBERS = itertools.count()


class Site:
    def __init__(self, url, directory, stack, backend):
        self.url, self.directory, self.stack, self.backend = url, directory, stack, backend
        self.app = stack.enter_context(Celery(broker=url, backend=backend, set_as_current=False))
        self.client, self.path = stack.enter_context(Client(url)), str(directory / "runs")
        self.worker = self.start_worker()

    def start_worker(self):
        options = {"name": f"w{next(NUMBERS)}", "configuration": {"result_backend": self.backend}}
        return self.stack.enter_context(
            Worker(self.url, self.directory, application=APP, **options)
        )

    def task(self, name, *args):
        return self.app.signature(name, [self.path, *args], immutable=name != "deadly_errback")

    def settle(self, is_done):
        """Wait for a condition and an empty queue, and replace the worker if it dies."""

        def is_settled():
            if self.worker.process.poll() is not None:
                self.worker = self.start_worker()
            return is_done() and not self.client.browse("celery", "checked_out").messages

        eventually(is_settled, 40, "the tasks to end")

    def finish_late(self, others=0):
        self.cut_off_and_continue(others).process.send_signal(signal.SIGCONT)

    def cut_off_and_continue(self, others=0):
        """Let the only running task end after it has been kept. Return its suspended worker."""
        eventually(lambda: "run0" in self.runs(), 30, "the run")
        cut_off = self.worker
        cut_off.process.send_signal(signal.SIGSTOP)  # its pool process continues
        self.worker = self.start_worker()
        eventually(lambda: len(self.kept()) > others, 30, "the loss")
        Path(f"{self.path}.gate").touch()
        return cut_off

    def states(self, result):
        return [run.state for run in self.client.tasks.runs(TaskFilter(task_id=result.id))]

    def kept(self):
        return [each.task_id for each in messages_in(self.client, Selection(LOST_TASKS))]

    def runs(self):
        return sorted(name for (name,) in lines_of(Path(self.path)))


@pytest.fixture
def backend():
    return "raftmq"


@pytest.fixture
def site(single, tmp_path, backend):
    url = f"raftmq://{single.nodes[0].address}/ended{next(NUMBERS)}"
    with ExitStack() as stack:
        if backend == "redis":
            if not redis_is_installed():
                pytest.skip("needs Redis")
            backend = stack.enter_context(redis_server(tmp_path / "redis", durable=False))
        yield Site(url, tmp_path, stack, url if backend == "raftmq" else backend)


@pytest.mark.parametrize(
    ("how", "victim", "backend"),
    [
        ("retry", "process", "raftmq"),
        ("replace", "process", "raftmq"),
        long_case("retry", "worker", "raftmq"),
        long_case("replace", "worker", "raftmq"),
        *(long_case(how, "process", "redis") for how in ("retry", "replace")),
    ],
)
def test_task_that_has_sent_its_continuation_is_not_lost(site, how, victim):
    body = site.task("part", "body")
    result = chord([site.task("end", how, victim), site.task("part", "c")], body, app=site.app)()
    site.settle(result.ready)
    assert (result.state, site.kept()) == ("SUCCESS", [])
    others = ["run0", "run1"] if how == "retry" else ["a", "b", "run0"]
    assert site.runs() == sorted([*others, "body", "c"])


@pytest.mark.parametrize(
    ("obstacle", "victim", "backend"),
    [
        ("no backend", "process", None),
        long_case("no backend", "worker", None),
        long_case("earlier success", "worker", "raftmq"),
        long_case("earlier success", "process", "redis"),
    ],
)
def test_task_whose_retry_is_queued_is_not_lost_although_no_state_shows_it(site, obstacle, victim):
    result = site.app.AsyncResult("reused")
    if obstacle == "earlier success":
        site.app.backend.mark_as_done(result.id, "another call")
        time.sleep(SLACK_MS / 1000)
    site.task("end", "retry later", victim).apply_async(task_id=result.id)
    site.settle(lambda: site.states(result))
    assert (site.states(result), site.kept()) == (["retry"], [])


@pytest.mark.parametrize(
    ("other", "ends", "backend"),
    [
        ("retry later", ["retry"], "raftmq"),
        long_case("retry later", ["retry"], None),
        long_case("retry later", ["retry"], "redis"),
        long_case("retry", ["success", "retry"], "raftmq"),
    ],
)
def test_lost_task_is_kept_although_another_call_with_its_id_has_retried(site, other, ends):
    result = site.task("end", "wait and die once", "process").delay()
    eventually(site.runs, 30, "the run")
    site.start_worker()
    site.task("end", other, "").apply_async(task_id=result.id)
    eventually(lambda: site.states(result) == ends, 30, "the other call")
    Path(f"{site.path}.gate").touch()
    site.settle(lambda: site.states(result) != ends)
    assert (site.states(result), site.kept()) == (["lost", *ends], [result.id])


@pytest.mark.parametrize("backend", ["raftmq", long_case("redis")])
def test_worker_without_its_session_does_not_fail_a_killed_run_that_has_retried(site):
    task = site.task("end", "wait and retry later", "process")
    result = task.on_error(site.task("part", "undo")).delay()
    eventually(site.runs, 30, "the run")
    cut_off = site.worker
    cut_off.process.send_signal(signal.SIGSTOP)  # its pool process continues
    Path(f"{site.path}.gate").touch()
    eventually(lambda: site.client.browse("celery", "scheduled").messages, 30, "the retry")
    site.worker = site.start_worker()
    site.settle(lambda: site.states(result))
    site.worker.stop()
    cut_off.process.send_signal(signal.SIGCONT)
    eventually(lambda: "Cannot check the outcome" in cut_off.log(), 30, "the dead process")
    site.task("part", "later").delay().get(30)
    assert (result.state, site.runs(), site.kept()) == ("RETRY", ["later", "run0"], [])


@pytest.mark.long
def test_run_is_not_lost_if_its_replacement_has_succeeded_without_a_claim(site):
    result = site.task("end", "replace and fail", "worker").delay()
    eventually(site.runs, 30, "the run")
    site.start_worker()
    assert result.get(30) == "a"
    Path(f"{site.path}.gate").touch()
    site.settle(lambda: len(site.states(result)) == 2)
    assert (site.states(result), site.kept()) == (["retry", "success"], [])


@pytest.mark.long
@pytest.mark.parametrize("backend", ["raftmq", "redis"])
def test_task_whose_retry_has_replaced_itself_is_not_lost(site):
    other = site.start_worker()  # runs the retry before the loss is noticed
    other.wait_ready()
    result = site.task("end", "retry and group", "worker").delay()
    site.settle(lambda: result.ready() and len(site.states(result)) > 1)
    assert (result.result, site.kept()) == (["a", "b"], [])


def test_replacing_group_keeps_its_values_if_celery_dies_while_passing_them_on(site):
    steps = site.task("end", "replace with doomed group", "") | site.task("part", "z")
    first = steps.delay().parent
    site.settle(lambda: first.ready() and "z" in site.runs())
    assert (first.result, site.kept()) == (["doomed", "b"], [])
    assert "its process was lost after the task had returned" in site.worker.log()


def test_late_acknowledged_task_that_has_replaced_itself_is_not_lost_by_its_last_crash(site):
    result = site.task("late_end").delay()
    site.settle(result.ready)
    assert (result.result, site.kept(), site.runs()) == (["a", "b"], [], ["a", "b", "run", "run"])


def test_late_acknowledged_task_is_not_lost_if_its_first_run_has_queued_a_replacement(site):
    result = site.task("late_once").delay()
    site.settle(lambda: len(site.states(result)) == 2)
    assert (result.state, site.kept()) == ("PENDING", [])
    assert [each.task_id for each in site.client.browse("other").messages] == [result.id]


@pytest.mark.parametrize("backend", ["redis"])
def test_task_whose_process_dies_after_its_stored_success_is_not_kept(site):
    result = site.task("end", "return", "process").delay()
    site.settle(lambda: site.states(result))
    assert (site.states(result), site.kept()) == (["success"], [])


def test_lost_task_is_kept_if_its_worker_dies_while_calling_errbacks(site):
    first = site.task("end", "die", "process").on_error(site.task("deadly_errback"))
    result = (first | site.task("part", "next")).delay().parent
    site.settle(lambda: site.states(result))
    assert (site.states(result), site.kept(), site.runs()) == (["lost"], [result.id], ["run0"])


@pytest.mark.parametrize("has_ended", [True, False], ids=["ended", "running"])
def test_cut_off_worker_completes_the_loss_that_a_dead_worker_has_claimed(site, has_ended):
    task = site.task("end", "wait", "").on_error(site.task("deadly_errback"))
    last = (task.on_error(site.task("part", "undo")) | site.task("part", "next")).delay()
    first = last.parent
    eventually(site.runs, 30, "the run")
    cut_off, gate = site.worker, Path(f"{site.path}.gate")
    cut_off.process.send_signal(signal.SIGSTOP)  # its pool process continues
    site.start_worker().process.wait(30)
    if has_ended:
        gate.touch()
        eventually(lambda: FINISHED_LATE in cut_off.log(), 30, "the end of the run")
    cut_off.process.send_signal(signal.SIGCONT)
    eventually(lambda: "lost" in site.states(first), 30, "the loss")
    gate.touch()
    site.settle(lambda: "undo" in site.runs() and not site.kept())
    assert sorted(site.states(first)) == ["lost", "success"]
    leading = site.client.tasks.runs(TaskFilter(leads_to=last.id))
    assert sorted(run.state for run in leading) == ["lost", "success"]
    assert run_again(site.client, TaskFilter(task="end"))["sent"] == 0
    assert site.runs() == ["run0", "undo"]


@pytest.mark.parametrize(
    ("backend", "how"),
    [
        ("raftmq", "wait"),
        long_case("raftmq", "wait and retry"),
        long_case("raftmq", "wait and replace"),
        long_case("redis", "wait"),
        long_case("redis", "wait and retry"),
    ],
)
def test_starting_worker_removes_kept_task_whose_worker_died_after_its_late_success(site, how):
    lost = site.task("end", "die", "worker").delay()
    site.settle(lambda: site.states(lost))
    result = site.task("end", how, "").delay()
    eventually(lambda: len(site.runs()) == 2, 30, "the run")
    cut_off = site.cut_off_and_continue(others=1)
    meta = site.app.backend.get_task_meta
    eventually(lambda: meta(result.id, cache=False)["status"] == "SUCCESS", 30, "the late success")
    site.worker.kill()
    cut_off.kill()
    site.settle(lambda: result.id not in site.kept())
    assert site.kept() == [lost.id]


@pytest.mark.long
def test_starting_worker_spares_kept_task_whose_id_another_call_has_retried(site):
    reused = site.task("end", "die", "worker").delay()
    site.settle(lambda: site.states(reused) == ["lost"])
    site.task("end", "retry", "").apply_async(task_id=reused.id)
    site.settle(lambda: site.states(reused)[0] == "success")

    @site.app.task(name="end", shared=False)
    def end(): ...

    late_successes._remove_succeeded(site.app, site.client)
    assert site.kept() == [reused.id]


@pytest.mark.long
@pytest.mark.parametrize("backend", ["raftmq", "redis"])
def test_starting_worker_spares_kept_task_whose_id_an_operator_has_retried_for_another_call(site):
    first = site.task("end", "die", "worker").delay()
    site.settle(lambda: site.states(first) == ["lost"])
    site.task("end", "die once", "worker").apply_async(task_id=first.id)
    site.settle(lambda: site.states(first) == ["lost", "lost"])
    assert run_again(site.client, TaskFilter(task="end"))["sent"] == 1
    site.settle(lambda: site.app.backend.get_task_meta(first.id, False)["status"] == "SUCCESS")

    @site.app.task(name="end", shared=False)
    def end(): ...

    late_successes._remove_succeeded(site.app, site.client)
    assert site.kept() == [first.id]


@pytest.mark.parametrize("backend", ["raftmq", long_case("redis")])
def test_bulk_retry_includes_a_lost_retry_of_a_part_whose_chord_is_open(site):
    parts = [site.task("part", "slow").set(countdown=600), site.task("end", "die", "process")]
    chord(parts, site.task("part", "body").on_error(site.task("part", "undo")), app=site.app)()
    wanted = TaskFilter(task="end")
    for losses in (1, 2):
        eventually(lambda n=losses: len([*site.client.tasks.runs(wanted)]) == n, 30, "the loss")
        assert run_again(site.client, wanted)["sent"] == 1


@pytest.mark.parametrize("backend", ["raftmq", long_case("redis")])
def test_late_success_of_a_lost_part_completes_its_chord(site):
    parts = [site.task("part", "c"), site.task("end", "wait", "")]
    chord(parts, site.task("part", "body"), app=site.app)()
    site.finish_late()
    site.settle(lambda: "body" in site.runs() and not site.kept())
    assert site.runs() == ["body", "c", "run0"]


@pytest.mark.parametrize("backend", ["raftmq", long_case("redis")])
def test_retried_part_that_died_after_its_late_success_repairs_its_chord(site):
    parts = [site.task("part", "c"), site.task("die_after_late_retry")]
    chord(parts, site.task("part", "body"), app=site.app)()
    site.settle(lambda: site.kept())
    assert run_again(site.client, TaskFilter(task="die_after_late_retry"))["sent"] == 1
    cut_off = site.cut_off_and_continue()
    (retry,) = site.kept()
    meta = site.app.backend.get_task_meta
    eventually(lambda: meta(retry, cache=False)["status"] == "SUCCESS", 30, "the late success")
    site.worker.kill()
    cut_off.kill()
    site.settle(lambda: "body" in site.runs() and not site.kept())
    assert site.runs() == ["body", "c", "run0"]


@pytest.mark.parametrize("backend", ["raftmq", long_case("redis")])
def test_late_step_of_a_part_completes_its_chord_when_the_part_ends(site):
    chain = site.task("end", "wait", "") | site.task("part", "last").set(countdown=3)
    chord([site.task("part", "c"), chain], site.task("part", "body"), app=site.app)()
    site.finish_late()
    site.settle(lambda: "body" in site.runs() and not site.kept())
    assert site.runs() == ["body", "c", "last", "run0"]


@pytest.mark.long
def test_bulk_retry_skips_a_late_step_that_is_kept_for_its_chord(site):
    step = site.task("end", "wait", "").set(ignore_result=True)
    chain = step | site.task("part", "last").set(countdown=60)
    chord([site.task("part", "c"), chain], site.task("part", "body"), app=site.app)()
    site.finish_late()
    [kept] = map(site.app.AsyncResult, site.kept())
    eventually(lambda: site.states(kept) == ["success", "lost"], 30, "the late run's record")
    counts = run_again(site.client, TaskFilter(task="end"))
    assert (counts["succeeded"], counts["sent"], site.kept()) == (1, 0, [kept.id])


@pytest.mark.long
@pytest.mark.parametrize("backend", ["raftmq", "redis"])
def test_lost_body_of_a_chord_that_was_just_repaired_is_kept(site):
    body = site.task("end", "die", "worker")
    result = chord([site.task("end", "wait", "")], body, app=site.app)()
    site.finish_late()
    site.settle(lambda: site.kept() == [result.id] and site.states(result)[0] == "lost")


@pytest.mark.long
@pytest.mark.parametrize("backend", ["raftmq", "redis"])
def test_interrupted_failure_of_a_replacement_ends_the_replaced_tasks_retry_state(site):
    result = site.task("end", "retry and chain", "").delay()
    site.settle(result.ready)
    assert (type(result.result), site.runs()) == (ValueError, ["run0", "run1"])


@pytest.mark.long
def test_interrupted_failure_of_a_replacement_ends_its_chain_while_the_original_is_unsettled(site):
    site.worker.wait_ready()
    site.app.send_task("part", task_id="last", countdown=600)  # stands in for the original
    result = (site.app.signature("fail_halfway") | site.task("part").set(task_id="last")).delay()
    site.settle(result.ready)
    assert (result.id, type(result.result)) == ("last", ValueError)


@pytest.mark.long
def test_late_step_is_not_kept_once_its_part_has_failed(site):
    chain = site.task("end", "wait", "") | site.task("fail")
    result = chord([site.task("part", "c"), chain], site.task("part", "body"), app=site.app)()
    site.finish_late()
    site.settle(lambda: not site.kept())
    assert (site.runs(), result.state) == (["c", "run0"], "FAILURE")


@pytest.mark.parametrize("backend", ["raftmq", long_case("redis")])
def test_late_part_does_not_send_a_body_whose_errbacks_have_run(site):
    body = site.task("part", "body").on_error(site.task("part", "undo"))
    result = chord([site.task("part", "c"), site.task("end", "wait", "")], body, app=site.app)()
    site.finish_late()
    site.settle(lambda: "undo" in site.runs() and not site.kept())
    site.task("part", "later").delay().get(30)
    assert (site.runs(), result.state) == (["c", "later", "run0", "undo"], "FAILURE")


@pytest.mark.long
def test_call_is_kept_once_if_its_late_retry_is_lost_too(site):
    result = site.task("end", "wait and die", "").delay()
    cut_off = site.cut_off_and_continue()
    site.settle(lambda: site.states(result) == ["lost", "lost"])
    cut_off.kill()
    [kept] = messages_in(site.client, Selection(LOST_TASKS))
    assert kept.deaths[0]["worker"].startswith(site.worker.name)


@pytest.mark.long
def test_success_repairs_its_chord_if_an_interrupted_finalizer_has_counted_its_failure(site):
    site.worker.wait_ready()
    site.worker.stop()
    result = chord([site.task("end", "wait", "")], site.task("part", "body"), app=site.app)()
    [part] = result.parent.results
    with site.app.connection_for_read() as connection:  # stands in for that finalizer's delivery
        connection.default_channel.basic_get("celery").requeue()
    site.worker = site.start_worker()
    eventually(site.runs, 30, "the run")
    running = site.client.browse("celery", "checked_out", preview=PREVIEW_MAX).messages[-1]
    context = Context(running.headers | json.loads(running.body)[2])
    site.app.backend.on_chord_part_return(context, "FAILURE", WorkerLostError())
    assert (context.id, result.state) == (part.id, "FAILURE")
    site.worker.process.send_signal(signal.SIGSTOP)  # its pool process continues
    Path(f"{site.path}.gate").touch()
    part.get(30)
    site.worker.kill()
    site.settle(lambda: "body" in site.runs())
    assert (site.runs(), site.kept()) == (["body", "run0"], [])


@pytest.mark.long
@pytest.mark.parametrize("backend", ["raftmq", "redis"])
def test_late_replacement_of_a_lost_part_completes_its_chord(site):
    parts = [site.task("part", "c"), site.task("end", "wait and replace", "")]
    chord(parts, site.task("part", "body"), app=site.app)()
    site.finish_late()
    site.settle(lambda: "body" in site.runs() and not site.kept())
    assert site.runs() == ["a", "b", "body", "c", "run0"]


@pytest.mark.long
def test_task_that_replaces_itself_late_stays_kept_only_if_its_errbacks_have_run(site):
    guarded = site.task("end", "wait and replace", "").on_error(site.task("part", "undo"))
    kept = (guarded | site.task("part", "next")).delay().parent
    cut_off = site.worker
    site.finish_late()
    eventually(lambda: cut_off.log().count("Connected to") == 2, 30, "the reconnection")
    site.settle(lambda: "undo" in site.runs())
    site.worker.kill()
    site.worker, site.path = cut_off, f"{site.path}2"
    result = site.task("end", "wait and replace", "").delay()
    site.finish_late(others=1)
    site.settle(lambda: site.runs() == ["a", "b", "run0"] and result.id not in site.kept())
    assert site.kept() == [kept.id]


def test_soft_limit_that_arrives_after_the_tracer_spares_the_pool_process(site):
    first = site.task("part", "a").delay()
    site.settle(lambda: site.states(first))
    [process] = psutil.Process(site.worker.process.pid).children()
    process.send_signal(signal.SIGUSR1)
    with pytest.raises(SoftTimeLimitExceeded):
        site.task("end", "wait", "").apply_async(soft_time_limit=0.2).get(30)
    assert psutil.Process(site.worker.process.pid).children() == [process]
