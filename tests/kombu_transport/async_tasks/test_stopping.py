"""Tests of how time limits, operators and shutdowns stop a coroutine in a real worker."""

import json
import signal
import time
import urllib.request

import psutil
import pytest
from celery.exceptions import SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded

from broker.client import Client, TaskFilter
from tests.end_to_end.operations import run
from tests.kombu_transport.async_tasks.deployment import WAIT_S, Deployment
from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

SOON_S = 10
"""Far less than the coroutines wait. `test_coroutine_ends_within_a_second` checks the promise."""


@pytest.fixture(scope="module", params=["threads", "prefork"])
def shared(request, single, tmp_path_factory):
    with Deployment(single.url, tmp_path_factory.mktemp("async")) as deployment:
        deployment.pool = request.param
        deployment.worker(request.param).wait_ready()
        yield deployment


@pytest.fixture
def deployment(single, tmp_path):
    with Deployment(single.url, tmp_path) as deployment:
        yield deployment


def states_of(cluster, result):
    with Client(cluster.url) as client:
        return [each.state for each in client.tasks.runs(TaskFilter(task_id=result.id))]


def assert_revoked(cluster, deployment, result):
    with pytest.raises(TaskRevokedError):
        result.get(SOON_S)
    deployment.wait_for(result.id, "cleaned", SOON_S)
    eventually(lambda: states_of(cluster, result) == ["revoked"], WAIT_S, "one revoked run")


def stack_of(cluster, result):
    stack = json.loads(run(cluster, f"task stack {result.id} --json"))
    return [each["function"] for each in stack["frames"]], stack["note"]


def hung_warnings(cluster):
    with urllib.request.urlopen(cluster.nodes[0].http_url + "/overview") as response:
        found = json.load(response)["findings"]
    return " ".join(each["text"] for each in found if each["name"] == "RaftMQTaskHung")


def test_soft_limit_cancels_the_coroutine_and_shows_where_it_was(shared):
    result = shared.start(soft_time_limit=1)
    with pytest.raises(SoftTimeLimitExceeded):
        result.get(SOON_S)
    assert shared.events(result.id) == ["started", "cleaned"]
    assert "in await_reply" in result.traceback
    assert "CancelledError()" not in result.traceback


def test_soft_limit_can_be_retried(shared):
    assert shared.app.send_task("slow at first").get(SOON_S) == 1
    assert shared.start("retry_when_canceled", soft_time_limit=1).get(SOON_S) == "retried"


def test_hard_limit_fails_the_task(single, shared):
    result = shared.start(time_limit=1)
    with pytest.raises(TimeLimitExceeded):
        result.get(SOON_S)
    if shared.pool == "threads":  # the prefork pool kills its process 0.1 s later
        assert shared.events(result.id) == ["started", "cleaned"]
    eventually(lambda: states_of(single, result) == ["failure"], WAIT_S, "one failed run")


@pytest.mark.parametrize("how", ["await_reply", "retry_when_canceled"])
def test_terminated_task_cleans_up_and_does_not_retry(single, shared, how):
    by_celery, by_command = shared.start(how), shared.start(how)
    by_celery.revoke(terminate=True)
    assert_revoked(single, shared, by_celery)
    assert shared.events(by_command.id) == ["started"]
    assert stack_of(single, by_command)[0][-2:] == ["await_reply", "sleep"]
    assert run(single, f"task terminate {by_command.id} --yes").startswith("terminated wait")
    assert_revoked(single, shared, by_command)


def test_coroutine_that_blocks_the_loop_is_named_and_its_victims_are_not(single, deployment):
    deployment.worker("threads").wait_ready()
    victim, culprit = deployment.start(), deployment.start("block_in_child")
    eventually(lambda: culprit.id in hung_warnings(single), WAIT_S, "a warning")
    assert "more run" not in hung_warnings(single)
    assert stack_of(single, culprit) == (["block_loop"], "The task is blocking the event loop.")
    assert stack_of(single, victim) == (
        ["wait", "await_reply", "sleep"],
        f"The event loop is blocked by task wait[{culprit.id}].",
    )
    deployment.release()
    assert culprit.get(WAIT_S) is None
    eventually(lambda: not hung_warnings(single), WAIT_S, "the warning to clear")
    run(single, f"task terminate {victim.id} --yes")


@pytest.mark.parametrize(
    ("how", "functions"),
    [("block_loop", ["wait", "block_loop"]), long_case("hold_gil", ["wait", "hold_gil"])],
)
def test_stack_of_pool_process_shows_the_blocking_coroutine(single, deployment, how, functions):
    worker = deployment.worker("prefork")
    worker.wait_ready()
    result = deployment.start(how)
    assert stack_of(single, result)[0] == functions
    worker.kill()


def test_terminated_pool_process_exits_although_its_loop_is_blocked(deployment):
    deployment.worker("prefork").wait_ready()
    result = deployment.start("block_loop")
    process = int((deployment.folder / "events").read_text().split()[0])
    result.revoke(terminate=True)
    eventually(lambda: not psutil.pid_exists(process), WAIT_S, "the process to exit")


@pytest.mark.parametrize("pool", ["threads", long_case("solo")])
def test_coroutine_that_ignores_its_cancellation_loses_its_slot(single, deployment, pool):
    deployment.worker(pool).wait_ready()
    late = deployment.start("ignore_cancellation", time_limit=0.5, soft_time_limit=0.2)
    revoked = deployment.start("ignore_cancellation")
    assert run(single, f"task terminate {revoked.id} --yes").startswith("terminated wait")
    with pytest.raises(TimeLimitExceeded):
        late.get(SOON_S)
    with pytest.raises(TaskRevokedError):
        revoked.get(SOON_S)
    eventually(lambda: states_of(single, revoked) == ["revoked"], WAIT_S, "one revoked run")


def test_thread_that_cannot_be_interrupted_is_replaced_until_it_returns(single, deployment):
    worker = deployment.worker("threads", "--concurrency=2")
    worker.wait_ready()
    late, revoked = (deployment.start("wait_for_lock", time_limit=each) for each in (0.2, None))
    revoked.revoke(terminate=True)
    queued = [deployment.app.send_task("wait") for _ in range(2)]
    with pytest.raises(TimeLimitExceeded):
        late.get(WAIT_S)
    assert_revoked(single, deployment, revoked)
    for each in queued:
        deployment.wait_for(each.id, "started")

    def have_exited():
        threads = {f"thread-{each.id}" for each in psutil.Process(worker.process.pid).threads()}
        last = {deployment.events(each.id)[-1] for each in (late, revoked)}
        return "cleaned" not in last and not last & threads

    deployment.release()
    eventually(have_exited, WAIT_S, "the stuck threads to exit")
    for each in queued:
        each.revoke(terminate=True)
        assert_revoked(single, deployment, each)
    worker.process.terminate()
    assert worker.process.wait(WAIT_S) == 0
    assert (states_of(single, late), states_of(single, revoked)) == (["failure"], ["revoked"])
    assert deployment.app.AsyncResult(late.id).result.args == (0.2,)
    assert single.queue(deployment.queue).ready == 0


def test_coroutine_that_ignores_its_soft_limit_is_hung(single, deployment):
    deployment.worker("threads").wait_ready()
    late = deployment.start("ignore_cancellation", soft_time_limit=0.2)
    eventually(lambda: late.id in hung_warnings(single), WAIT_S, "a warning")
    deployment.release()
    assert late.get(WAIT_S) is None


@pytest.mark.parametrize("pool", ["threads", "prefork", long_case("solo")])
def test_cold_shutdown_cleans_up_and_requeues(single, deployment, pool):
    worker = deployment.worker(pool)
    worker.wait_ready()
    results = [deployment.start() for _ in range({"threads": 6, "prefork": 2, "solo": 1}[pool])]
    worker.process.send_signal(signal.SIGQUIT)
    worker.process.wait(SOON_S)
    assert all(deployment.events(each.id) == ["started", "cleaned"] for each in results)
    eventually(lambda: single.queue(deployment.queue).ready == len(results), WAIT_S, "the requeue")
    assert not any(each.ready() for each in results)
    assert worker.log().count("Traceback") == 0


def test_cold_shutdown_cancels_coroutines_beside_ordinary_tasks(deployment):
    worker = deployment.worker("threads")
    worker.wait_ready()
    for _ in range(4):  # the pool cannot cancel these, and Celery's order is random
        deployment.start(3600, name="sleep")
    results = [deployment.start() for _ in range(4)]
    worker.process.send_signal(signal.SIGQUIT)
    for each in results:
        deployment.wait_for(each.id, "cleaned", SOON_S)
    worker.kill()


@pytest.mark.parametrize("pool", ["threads", "prefork"])
def test_warm_shutdown_waits_for_the_coroutine_and_closes_resources(deployment, pool):
    worker = deployment.worker(pool)
    worker.wait_ready()
    result = deployment.start("ignore_cancellation")
    worker.process.terminate()
    eventually(lambda: "Warm shutdown" in worker.log(), WAIT_S, "the shutdown")
    deployment.release()
    assert worker.process.wait(WAIT_S) == 0
    assert result.get(WAIT_S) is None
    events = (deployment.folder / "events").read_text().split()[1::2]
    assert events == ["opened", "started", "cleaned", "closed"]


def test_hard_limit_requeues_a_task_that_is_not_acknowledged_on_timeout(deployment):
    deployment.worker("threads", task_acks_on_failure_or_timeout=False).wait_ready()
    result = deployment.start(time_limit=0.3)
    eventually(lambda: deployment.events(result.id).count("started") > 1, WAIT_S, "a second run")
    assert result.state == "PENDING"
    result.revoke(terminate=True)


def test_tasks_and_worker_limits_work_with_redis(tmp_path):
    with (
        backend_settings("redis", "", tmp_path) as settings,
        Deployment(settings["result_backend"], tmp_path) as deployment,
    ):
        deployment.worker("threads", "--soft-time-limit=2").wait_ready()
        waiting = deployment.start()
        for way in ("directly", "to_thread"):
            for method in ("retry", "replace", "update_state"):
                assert deployment.app.send_task("calls", (way, method)).get(WAIT_S) == 42
        with pytest.raises(SoftTimeLimitExceeded):
            waiting.get(SOON_S)
        assert deployment.events(waiting.id) == ["started", "cleaned"]


@pytest.mark.parametrize("pool", ["gevent", long_case("eventlet")])
def test_green_worker_starts_only_if_it_receives_no_async_task(deployment, pool):
    worker = deployment.worker(pool)
    assert worker.process.wait(WAIT_S) == 1
    assert f"cannot run under {pool}. Run async tasks in a worker with" in worker.log()
    deployment.worker(pool, task_routes={"*": {"queue": "other"}})
    with pytest.raises(Exception, match=f"async task double cannot run under {pool}"):
        deployment.app.send_task("double", (1,)).get(WAIT_S)


@pytest.mark.timing
@pytest.mark.parametrize("pool", ["threads", long_case("prefork")])
def test_coroutine_ends_within_a_second(deployment, pool):
    worker = deployment.worker(pool)
    worker.wait_ready()
    causes = {
        "soft limit": lambda _: time.sleep(0.5),
        "terminate": lambda result: result.revoke(terminate=True),
        "cold shutdown": lambda _: worker.process.send_signal(signal.SIGQUIT),
    }
    for name, cause in causes.items():
        result = deployment.start(soft_time_limit=0.5 if name == "soft limit" else None)
        cause(result)
        deployment.wait_for(result.id, "cleaned", 1)
