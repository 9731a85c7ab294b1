"""Tests of the poison task limit, and that early-acknowledged tasks run at most once."""

import pytest
from billiard.exceptions import WorkerLostError
from celery.exceptions import TaskRevokedError

from broker.health.task_checks import crash_loops
from broker.wire.queues import FAILED_TASKS
from kombu_transport.config.options import Options
from tests.kombu_transport.lifecycle.crashing_workers import LIMIT, restart_until, worker_for
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of
from tests.support.celery_worker import lines_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

THREE_WORKERS = "may be crashing workers: 3 were lost with it in the last hour."


def restart_until_ready(worker, results):
    restart_until(worker, lambda: all(each.ready() for each in results))


def crash_warnings(single, client):
    """Return the crash loop warnings of the client's virtual host, without the task's name."""
    found = crash_loops(single.status(single.nodes[0]).tasks, for_webhook=True)
    vhost = client.address.vhost
    return [each.text.partition(f"'{vhost}' ")[2] for each in found if each.about["vhost"] == vhost]


@pytest.mark.smoke
def test_default_limit_is_twenty_crashes():
    assert Options().crash_limit == 20


@pytest.mark.smoke
def test_task_that_crashes_its_process_becomes_dead_letter(app, url, client, tmp_path):
    poison = app.send_task("crash", (str(tmp_path / "poison"),))
    exiting = app.send_task("exit", (str(tmp_path / "exiting"),))
    patient = app.send_task("requeue", (str(tmp_path / "patient"), 3 * LIMIT))
    with worker_for(url, tmp_path, "prefork"):
        with pytest.raises(WorkerLostError, match="crash_limit"):
            poison.get(timeout=120)
        with pytest.raises(WorkerLostError, match="crash_limit"):
            exiting.get(timeout=120)
        assert patient.get(timeout=WAIT_S) == "done"
        assert history_of(client, poison.id, LIMIT + 1) == ["crashed"] * LIMIT + ["lost"]
    assert len(lines_of(tmp_path / "poison")) == LIMIT
    letters = client.browse(FAILED_TASKS).messages
    assert sorted(each.task_id for each in letters) == sorted([poison.id, exiting.id])
    assert [each.deaths[0]["reason"] for each in letters] == ["delivery_limit"] * 2


def test_task_that_crashes_its_worker_does_not_fail_prefetched_tasks(
    single, app, url, client, tmp_path
):
    poison = app.send_task("crash", (str(tmp_path / "poison"),))
    innocent = app.send_task("requeue", (str(tmp_path / "innocent"), 0))
    with worker_for(url, tmp_path, "solo", worker_prefetch_multiplier=4) as worker:
        restart_until_ready(worker, [poison, innocent])
        assert history_of(client, poison.id, LIMIT + 1) == ["crashed"] * LIMIT + ["lost"]
        assert history_of(client, innocent.id, 1) == ["success"]
    assert isinstance(poison.result, WorkerLostError)
    assert len(lines_of(tmp_path / "poison")) == 1 + LIMIT  # the first delivery is not counted
    assert innocent.result == "done"
    eventually(lambda: crash_warnings(single, client) == [THREE_WORKERS], WAIT_S, "the warning")


@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=pytest.mark.long)])
def test_task_that_crashes_its_worker_does_not_fail_running_tasks(app, url, client, tmp_path, pool):
    names = ["a", "greedy", "b"]
    results = [app.send_task("neighbor", (str(tmp_path), name, len(names))) for name in names]
    with worker_for(url, tmp_path, pool, concurrency=len(names)) as worker:
        restart_until_ready(worker, results)
    assert isinstance(results.pop(1).result, WorkerLostError)
    assert [each.result for each in results] == ["a", "b"]
    assert [len(lines_of(tmp_path / name)) for name in names] == [3, 3, 3]


@pytest.mark.long
def test_resumable_task_that_crashes_its_worker_does_not_fail_running_task(app, url, tmp_path):
    greedy = app.send_task("advancing neighbor", (str(tmp_path), "greedy", 2))
    healthy = app.send_task("neighbor", (str(tmp_path), "a", 2))
    with worker_for(url, tmp_path, "threads", concurrency=2) as worker:
        restart_until_ready(worker, [greedy, healthy])
    assert (greedy.result, healthy.result) == ("greedy", "a")


def test_waiting_suspects_block_no_other_task_and_move_to_other_workers(app, url, tmp_path):
    def start(name):
        return worker_for(
            url, tmp_path, "prefork", 20, concurrency=2, name=name, worker_prefetch_multiplier=1
        )

    suspects = [app.send_task("suspect", (str(tmp_path), name)) for name in "ab"]
    with start("w1"):
        eventually(lambda: lines_of(tmp_path / "surviving"), 120, "the first suspect")
        healthy = app.send_task("requeue", (str(tmp_path / "healthy"), 0))
        assert healthy.get(timeout=WAIT_S) == "done"
        assert len(lines_of(tmp_path / "surviving")) == 1
        with start("w2"):
            eventually(lambda: len(lines_of(tmp_path / "surviving")) == 2, 120, "the other one")
            (tmp_path / "go").touch()
            assert [each.get(timeout=WAIT_S) for each in suspects] == ["a", "b"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("pool", "acks_late"), [("prefork", True), ("threads", True), ("threads", False)]
)
def test_every_worker_crash_is_counted(single, app, url, client, tmp_path, pool, acks_late):
    name, results = "crash worker" if pool == "prefork" else "crash", []
    with worker_for(url, tmp_path, pool, task_acks_late=acks_late) as worker:
        for _ in range(1 if acks_late else 3):
            results.append(app.send_task(name, (str(tmp_path / "runs"),)))
            restart_until_ready(worker, results)
    assert len(lines_of(tmp_path / "runs")) == 3
    eventually(lambda: crash_warnings(single, client) == [THREE_WORKERS], WAIT_S, "the warning")


@pytest.mark.long
def test_process_crashes_are_counted_with_early_acknowledgement(single, app, url, client, tmp_path):
    for _ in range(5):
        app.send_task("crash", (str(tmp_path / "runs"),))
    with worker_for(url, tmp_path, "prefork", task_acks_late=False):
        warnings = eventually(lambda: crash_warnings(single, client), 120, "the warning")
    assert warnings == ["has crashed 5 times in the last 5 minutes."]


@pytest.mark.parametrize("override", ["delivery limit", "disabled"])
def test_crash_limit_can_be_overridden(app, url, client, tmp_path, override):
    if override == "delivery limit":
        client.set_policy("patient", "", {"delivery-limit": 10})
    result = app.send_task("crash", (str(tmp_path / "runs"), 2))
    with worker_for(url, tmp_path, "solo", int(override != "disabled")) as worker:
        restart_until_ready(worker, [result])
    assert result.result == "survived"


@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_early_acknowledged_task_that_crashes_immediately_runs_once(app, url, tmp_path, pool):
    result = app.send_task("crash", (str(tmp_path / "runs"),))
    with worker_for(url, tmp_path, pool, task_acks_late=False) as worker:
        restart_until_ready(worker, [result])
    assert isinstance(result.result, WorkerLostError)
    assert len(lines_of(tmp_path / "runs")) == 1


def test_spawned_process_sees_revocation(app, url, tmp_path):
    path = tmp_path / "lines"
    result = app.send_task("tests.support.results_app.run_until_cancelled", (str(path),))
    with worker_for(url, tmp_path, "prefork", worker_pool_start_method="spawn"):
        eventually(lambda: lines_of(path), 60, "the task to start")
        result.revoke()
        with pytest.raises(TaskRevokedError):
            result.get(timeout=WAIT_S)
