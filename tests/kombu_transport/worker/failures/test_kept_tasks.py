"""Tests that lost tasks and oversized failures are kept, with stock settings and real workers."""

import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from amqp import AMQPError
from billiard.exceptions import WorkerLostError
from click.testing import CliRunner

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.cli import cli
from broker.client import TaskFilter
from broker.config import Config
from broker.tasks.model.headers import build_run_record
from broker.tasks.model.status import SLACK_MS
from broker.wire.queues import FAILED_TASKS, LOST_TASKS
from broker.wire.task_ends import EndState
from broker.wire.unique import UNIQUE
from kombu_transport.worker.failures.dead_letters import publish_dead_letter
from kombu_transport.worker.failures.kept_tasks import NOT_CONSUMABLE, Keeping, publish_kept
from tests.kombu_transport.worker.failures.kept_site import Site, keep
from tests.support.cluster import Cluster, eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

NO_BACKEND = {"result_backend": "disabled"}
BODY_BYTES_MAX, HEADER_BYTES_MAX = Config().body_bytes_max, Config().header_bytes_max


@pytest.fixture
def site(single, tmp_path):
    with ExitStack() as stack:
        yield Site(single, tmp_path, stack)


@pytest.mark.smoke
def test_task_of_killed_process_fails_and_is_kept(site):
    site.worker()
    result = site.send("run", "kill", padding="x" * 5_000_000)
    with pytest.raises(WorkerLostError):
        result.get(40)
    site.wait_for(result, "lost")
    [kept] = site.kept()
    assert (kept.task_id, kept.state, site.runs(result)) == (result.id, "ready", 1)
    assert (kept.deaths[0]["reason"], kept.deaths[0]["queue"]) == ("lost", "celery")
    assert site.kept(FAILED_TASKS) == []
    site.redrive()
    site.wait_for(result, "success", "lost")
    assert site.app.backend.get_task_meta(result.id, cache=False)["result"] == 5_000_000


@pytest.mark.parametrize(
    ("pool", "backend", "signum"),
    [
        ("prefork", {}, signal.SIGKILL),
        ("prefork", NO_BACKEND, signal.SIGQUIT),  # a cold shutdown
        long_case("prefork", {}, signal.SIGQUIT),
        *(
            long_case(pool, backend, signum)
            for pool in ("solo", "threads", "gevent", "eventlet")
            for backend, signum in (({}, signal.SIGQUIT), (NO_BACKEND, signal.SIGKILL))
        ),
    ],
)
def test_task_of_ended_worker_fails_and_is_kept(site, pool, backend, signum):
    worker, result = site.worker(pool=pool, configuration=backend), site.send("run", "wait")
    site.wait_running(result)
    worker.process.send_signal(signum)
    with suppress(subprocess.TimeoutExpired):  # a thread cannot be interrupted
        worker.process.wait(5)
    worker.kill()
    site.worker(configuration=backend)
    site.wait_for(result, "lost")
    assert (site.kept_ids(), site.runs(result)) == ([result.id], 1)


@pytest.mark.parametrize(
    ("pool", "how"),
    [
        ("prefork", "exit"),
        long_case("threads", "exit"),
        long_case("solo", "exit"),
        *(long_case(pool, how) for pool in ("gevent", "eventlet") for how in ("exit", "greenlet")),
    ],
)
def test_task_that_exits_is_kept_after_its_last_run(site, pool, how):
    workers = [site.worker(pool=pool)]

    def is_lost(result):
        if workers[-1].process.poll() is not None:  # some pools exit with the task
            workers.append(site.worker(pool=pool))
        return site.states(result)[:1] == ["lost"]

    result = site.send("run", how, 9)
    eventually(lambda: is_lost(result), 40, "its failure")
    assert (site.kept_ids(), site.runs(result)) == ([result.id], 1)


@pytest.mark.parametrize("backend", [{}, long_case(NO_BACKEND)])
def test_late_acknowledged_task_runs_once_more_unless_configured(site, backend):
    site.worker(concurrency=4, configuration=backend)
    once, twice = site.send("late", "kill"), site.send("late", "kill", 9)
    never, always = site.send("late_once", "kill"), site.send("late_always", "kill", 2)
    retried = site.send("retried", "kill", 9)
    site.wait_for(once, "success", "crashed")
    site.wait_for(twice, "lost", "crashed")
    site.wait_for(never, "lost")
    site.wait_for(always, "success", "crashed", "crashed")
    eventually(lambda: site.states(retried)[:1] == ["lost"], 40, "its last retry")
    assert [site.runs(each) for each in (once, twice, never, always, retried)] == [2, 2, 1, 3, 3]
    assert site.kept_ids() == sorted([twice.id, never.id, retried.id])


@pytest.mark.long
@pytest.mark.skipif(not redis_is_installed(), reason="needs redis-server and the redis package")
def test_tasks_are_kept_with_redis_results(site):
    results = site.stack.enter_context(redis_server(site.directory / "redis", durable=False))
    settings = {"result_backend": results}
    worker = site.worker(concurrency=2, configuration=settings)
    early, late, held = (
        site.send("run", "kill"),
        site.send("late", "kill", 9),
        site.send("run", "wait"),
    )
    site.wait_for(early, "lost")
    site.wait_for(late, "lost", "crashed")
    site.wait_running(held)
    worker.kill()
    site.worker(configuration=settings)
    site.wait_for(held, "lost")
    assert site.kept_ids() == sorted([early.id, late.id, held.id])


@pytest.mark.skipif(not redis_is_installed(), reason="needs redis-server and the redis package")
def test_earlier_message_with_the_same_id_hides_no_loss_from_redis(site):
    results = site.stack.enter_context(redis_server(site.directory / "redis", durable=False))
    queues = ["celery", "other"]
    site.worker(concurrency=4, queue=",".join(queues), configuration={"result_backend": results})
    reused = site.send("run", "kill", task_id="reused", countdown=SLACK_MS / 1000 + 2)
    site.send("run", "kill", 0, task_id="reused")
    retried = [site.send("retry_and_kill", queue) for queue in queues]
    for result in retried:
        site.wait_for(result, "lost")
        site.finish(result)
    site.wait_for(reused, "lost", "success")
    assert site.kept_ids() == sorted(each.id for each in (reused, *retried))


def test_lost_call_is_kept_although_a_later_call_with_its_id_has_succeeded(site):
    site.worker(concurrency=2)
    site.wait_running(first := site.send("run", "wait_and_kill", task_id="reused"))
    path = site.paths[first.id]
    site.send("run", "kill", 0, task_id="reused").get(40)
    Path(f"{path}.gate").touch()
    eventually(lambda: sorted(site.states(first)) == ["lost", "success"], 40, "both runs")
    assert site.kept_ids() == ["reused"]
    assert site.app.backend.get_task_meta("reused", cache=False)["status"] == "SUCCESS"


def test_run_is_not_kept_if_its_retry_has_replaced_itself(site):
    site.worker(concurrency=2)
    result = site.send("retry_and_replace", "kill")
    assert result.get(40) == 0
    site.finish(result)
    eventually(lambda: len(site.states(result)) == 3, 40, "all runs")
    assert (sorted(site.states(result)), site.kept()) == (["ignored", "retry", "success"], [])


def test_task_that_a_handler_acknowledges_still_runs_and_frees_its_slot(site):
    site.worker()
    site.wait_running(first := site.send("run", "wait"))
    results = [site.send("run", "acknowledged", 0), site.send("run", "kill", 0)]
    eventually(lambda: len(site.client.browse("celery", "checked_out").messages) == 2, 20, "both")
    site.finish(first)
    assert [each.get(40) for each in results] == [0, 0]


def test_keep_failed_option_leaves_acknowledgment_early(site):
    site.worker(configuration={"broker_transport_options": {"keep_failed": True}})
    failed, killed = site.send("run", "fail"), site.send("run", "kill")
    site.wait_for(failed, "failure")
    site.wait_for(killed, "lost")
    assert (site.kept_ids(FAILED_TASKS), site.kept_ids()) == ([failed.id], [killed.id])
    assert site.runs(killed) == 1


def test_known_success_or_failure_is_not_kept(site):
    site.worker(concurrency=2)
    site.wait_for(site.send("run", "lost_subtask"), "failure")
    results = [site.send(task, "kill_after") for task in ("run", "late")]
    for result in results:
        site.wait_for(result, "success")
    assert (site.kept(), [site.runs(each) for each in results]) == ([], [1, 1])


def test_keeping_waits_for_capacity_across_workers(tmp_path):
    with Cluster(tmp_path / "cluster", nodes=1, shards=2) as cluster, ExitStack() as stack:
        cluster.wait_ready()
        site = Site(cluster, tmp_path, stack)

        def limit(most):
            words = ["cluster", "limits", "--set", f"ready_per_queue_max={most}"]
            assert CliRunner().invoke(cli, [*words, "--url", cluster.url]).exit_code == 0

        worker = site.worker()
        site.wait_for(first := site.send("run", "kill"), "lost")
        limit(1)
        with pytest.raises(WorkerLostError):
            (second := site.send("run", "kill")).get(40)
        eventually(lambda: "Cannot keep" in worker.log(), 20, "the rejection")
        assert site.send("run", "kill", 0).get(40) == 0  # it occupies no slot
        assert worker.stop() == 0
        worker = site.worker()
        eventually(lambda: "Cannot keep" in worker.log(), 20, "the next worker's rejection")
        limit(1000)
        site.wait_for(second, "lost")
        assert (site.kept_ids(), site.runs(second)) == (sorted([first.id, second.id]), 1)


def test_message_is_kept_once_however_often_it_is_finalized(site):
    result = site.send("run", "kill")
    with site.app.connection_for_read() as connection:
        message = connection.default_channel.basic_get("celery")
        for _ in range(2):
            publish_kept(message, Keeping(LOST_TASKS, "lost", "", "WorkerLostError"), {})
    assert [each.queue for each in site.client.trace_task(result.id)].count(LOST_TASKS) == 1


def test_failure_is_dead_lettered_once_although_its_next_worker_comes_after_the_window(site):
    site.client.declare_queue(FAILED_TASKS)
    site.client.set_policy("brief", f"^{FAILED_TASKS}$", {"deduplication-window": 0})
    result = site.send("run", "kill")
    with site.app.connection_for_read() as connection:
        message = connection.default_channel.basic_get("celery")
        request = SimpleNamespace(app=site.app, message=message, raftmq=SimpleNamespace())
        for _ in range(2):
            publish_dead_letter(request)
    assert site.kept_ids(FAILED_TASKS) == [result.id]


def test_terminated_and_timed_out_tasks_are_not_kept(site):
    site.worker(concurrency=2)
    terminated, limited = site.send("run", "wait"), site.send("limited", "wait")
    site.wait_running(terminated)
    site.app.control.revoke(terminated.id, terminate=True, signal="KILL")
    site.wait_for(terminated, "revoked")
    site.wait_for(limited, "failure")
    assert site.kept() == site.kept(FAILED_TASKS) == []


def test_kept_tasks_neither_expire_nor_merge_and_run_again_unchanged(site):
    limits = {"message-ttl": 1, "max-length": 1, "expires": 1}
    site.client.set_policy("tight", "lost", limits)
    pickling = {"accept_content": ["json", "pickle"]}
    site.worker(concurrency=4, configuration=pickling, environment={"C_FORCE_ROOT": "1"})
    unique = {UNIQUE: "same"}
    first = site.send("run", "kill", headers=unique)
    site.wait_for(first, "lost")
    variants = [
        {"headers": unique},
        {"headers": {"x-deduplication-id": "once", "x-key": "tenant"}},
        {"countdown": 0.2, "expires": 20, "priority": 7},
        {"serializer": "pickle"},
        {"compression": "zlib"},
    ]
    results = [first, *(site.send("run", "kill", **each) for each in variants)]
    for result in results:
        site.wait_for(result, "lost")
    assert site.kept_ids() == sorted(each.id for each in results)
    assert {(each.state, each.expires_ms) for each in site.kept()} == {("ready", None)}
    site.client.remove_messages(LOST_TASKS, [k.id for k in site.kept() if k.task_id == first.id])
    site.redrive()
    for result in results[1:]:
        site.wait_for(result, "success", "lost")


@pytest.mark.long
@pytest.mark.parametrize(("size", "compression"), [(-500, None), (1, "zlib")])
def test_task_with_body_at_its_limit_is_kept(site, size, compression):
    site.worker()
    result = site.send("run", "kill", 1, "x" * (BODY_BYTES_MAX + size), compression=compression)
    site.wait_for(result, "lost")
    site.redrive()
    site.wait_for(result, "success", "lost")


@pytest.mark.long
def test_task_that_raises_memory_error_fails_without_being_lost(site):
    """Celery's prefork worker exits, but has stored the failure."""
    site.worker()
    site.wait_for(site.send("run", "memory"), "failure")
    assert site.kept() == []


def test_task_with_headers_at_their_limit_is_kept(site):
    site.worker()

    def send(size):
        with suppress(Exception):
            return site.send("run", "kill", headers={"large": "x" * size})

    result = next(filter(None, map(send, range(HEADER_BYTES_MAX, 0, -50))))
    site.wait_for(result, "lost")
    assert [each.deaths[0]["reason"] for each in site.kept()] == ["lost"]
    site.redrive()
    site.wait_for(result, "success", "lost")


@pytest.mark.parametrize("ends_first", [True, long_case(False)])
def test_late_success_removes_the_kept_task(site, ends_first):
    """The task ends before or after its worker has reconnected."""
    settings = {**NO_BACKEND, "broker_transport_options": {"session_grace": 5}}
    worker, result = site.worker(configuration=settings), site.send("run", "wait")
    site.wait_running(result)
    worker.process.send_signal(signal.SIGSTOP)  # its pool process continues
    try:
        site.worker(configuration=NO_BACKEND)
        site.wait_for(result, "lost")
        assert site.kept_ids() == [result.id]
        if ends_first:
            site.finish(result)
    finally:
        worker.process.send_signal(signal.SIGCONT)
    eventually(lambda: worker.log().count("Connected to") == 2, 30, "the reconnection")
    site.finish(result)
    site.wait_for(result, "success", "lost")
    eventually(lambda: not site.kept(), 30, "the removal")
    success, loss = site.client.tasks.runs(TaskFilter(task_id=result.id))
    assert (site.runs(result), success.sent_ms) == (1, loss.sent_ms)


def test_next_worker_removes_a_kept_task_whose_late_success_is_only_in_the_history(site):
    """As if its worker had been killed between recording the success and removing the task."""
    keep(site.client, "nightly", task="run")  # an earlier call, whose run has expired
    (earlier,) = site.kept()
    worker = site.worker(configuration=NO_BACKEND, concurrency=2)
    late, reused = site.send("run", "wait", task_id="nightly"), site.send("run", "wait")
    for each in (late, reused):
        site.wait_running(each)
    worker.kill()
    site.worker(configuration=NO_BACKEND)
    for each, earlier_ms in ((reused, 5), (late, 0)):
        site.wait_for(each, "lost")
        (lost,) = site.client.tasks.runs(TaskFilter(task_id=each.id))
        headers = {"task": "run", "id": each.id}
        end = build_run_record(headers, EndState.SUCCESS, lost.sent_ms - earlier_ms, lost.worker)
        site.client.tasks.record("celery", end)
    site.worker(configuration=NO_BACKEND)
    eventually(lambda: len(site.kept()) < 3, 30, "the removal")
    assert site.kept_ids() == sorted(["nightly", reused.id])  # other calls have succeeded
    assert site.kept()[0].id == earlier.id


def test_adopted_run_removes_the_copy_that_an_interrupted_finalizer_has_kept(site):
    settings = {**NO_BACKEND, "broker_transport_options": {"session_grace": 2}}
    worker, result = site.worker(configuration=settings), site.send("run", "wait")
    site.wait_running(result)
    (running,) = site.client.browse("celery", "checked_out").messages
    worker.process.send_signal(signal.SIGSTOP)
    try:
        eventually(site.client.tasks.gone_workers, 40, "the loss")
        keep(site.client, result.id, task="run", message=running.id)
    finally:
        worker.process.send_signal(signal.SIGCONT)
    eventually(lambda: "is still running in this worker" in worker.log(), 30, "the adoption")
    site.finish(result)
    eventually(lambda: not site.kept(), 30, "the removal")
    site.wait_for(result, "success")


def test_no_worker_consumes_lost_tasks(site):
    worker, wrong = site.worker(), site.worker(queue=LOST_TASKS)
    site.wait_for(lost := site.send("run", "kill"), "lost")
    assert wrong.process.wait(30) != 0
    assert "ConfigError" in wrong.log()
    site.app.control.add_consumer(LOST_TASKS)
    eventually(lambda: NOT_CONSUMABLE in worker.log(), 20, "the refusal")
    with site.app.connection_for_read() as connection, pytest.raises(AMQPError):
        connection.default_channel.basic_consume(LOST_TASKS, callback=print)
    site.wait_for(site.send("run", "kill", 0), "success")
    assert (site.kept_ids(), site.runs(lost)) == ([lost.id], 1)


def test_only_oversized_failures_that_can_be_retried_are_kept(site):
    site.worker(concurrency=2)
    large = "x" * 70_000
    kept = [site.send("run", "fail", padding=large), site.send("limited", "wait", padding=large)]
    others = [site.send("run", "fail"), site.send("private", "fail", padding=large)]
    for result in (*kept, *others):
        site.wait_for(result, "failure")
    site.wait_for(site.send("expected", "fail", padding=large), "expected")
    assert site.kept_ids(FAILED_TASKS) == sorted(each.id for each in kept)
    assert {each.deaths[0]["reason"] for each in site.kept(FAILED_TASKS)} == {"oversized"}
    assert site.kept() == []
    site.redrive(FAILED_TASKS)
    for result in kept:
        site.wait_for(result, "success", "failure")
