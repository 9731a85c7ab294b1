"""Tests of how operators find a hung task, read its stack and terminate it, with real workers."""

import json
import os
import signal
import urllib.request

import pytest
from celery.exceptions import TaskRevokedError
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client, TaskFilter
from broker.wire.running_tasks import FRAMES_MAX
from tests.end_to_end.operations import audit_log, error_of, run
from tests.support.cluster import Cluster, eventually
from tests.support.hanging import TASK, HangingShop

pytestmark = pytest.mark.slow

LINES = {
    "read_socket": "ours.recv(1)  # raftmq://shop:***@db/ <b>",
    "take_lock": "lock.acquire()",
    "sleep": "time.sleep(3600)",
    "wait_for_child": "child.wait()",
    "hold_gil": "ctypes.PyDLL(None).pause()",
    "spin": "",
    "retry_after_anything": "sleep()",
}
BLOCKING = ("read_socket", "take_lock", "sleep", "wait_for_child")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("hung"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    with HangingShop(cluster.url, directory) as shop, shop.pool_worker("prefork"):
        shop.run_normally("prefork")
        yield shop


def get(cluster, path):
    with urllib.request.urlopen(cluster.nodes[0].http_url + path) as response:
        return response.read().decode()


def warnings(cluster):
    found = json.loads(get(cluster, "/overview"))["findings"]
    return " ".join(each["text"] for each in found if each["name"] == "RaftMQTaskHung")


def wait_for_warning(cluster, id):
    eventually(lambda: id in warnings(cluster), 30, "a warning about the task")


def check_stack(cluster, id, how):
    def frames():
        found = json.loads(run(cluster, f"task stack {id} --json"))["frames"]
        return found if len(found) > 1 and LINES[how] in found[1]["source"] else None

    eventually(frames, 20, f"the task to reach the blocking line of {how}")
    text = run(cluster, f"task stack {id}").splitlines()
    assert text[1].endswith("in sync") and text[3].endswith(f"in {how}")


def states_of(shop, id):
    return [each.state for each in shop.client.tasks.runs(TaskFilter(task_id=id))]


def terminate(cluster, shop, id):
    said = run(cluster, f"task terminate {id} --yes")
    with pytest.raises(TaskRevokedError):
        shop.app.AsyncResult(id).get(timeout=30)
    eventually(lambda: states_of(shop, id) == ["revoked"], 20, "one revoked run in the history")
    return said


def test_hung_task_is_reported_inspected_and_terminated(cluster, shop):
    id = shop.hang("prefork", "read_socket")
    prefetched = shop.send(TASK, queue="prefork")
    wait_for_warning(cluster, id)
    assert "more run" not in warnings(cluster)
    assert f"{TASK} may be hung" in status_of(cluster.nodes[0])
    assert f'raftmq_hung_tasks{{task="{TASK}",vhost="/"}} 1.0' in get(cluster, "/metrics")
    assert "has not started it yet" in error_of(cluster, f"task stack {prefetched}")

    assert "would terminate" in run(cluster, f"task terminate {id} --dry-run")
    assert "terminate task" not in [each["did"] for each in audit_log(cluster)]
    check_stack(cluster, id, "read_socket")
    assert terminate(cluster, shop, id).startswith(f"terminated {TASK} on prefork@test")

    shop.app.AsyncResult(prefetched).get(timeout=30)
    eventually(lambda: not warnings(cluster), 20, "the warning to clear")
    recorded = {each["did"] for each in audit_log(cluster) if each["what"].get("id") == id}
    assert recorded == {"show task stack", "terminate task"}
    assert "is not running" in error_of(cluster, f"task terminate {id} --yes")


def status_of(node):
    return CliRunner().invoke(cli, ["status", "--url", node.http_url]).output


@pytest.mark.long
def test_solo_worker_responds_while_its_task_blocks_it(cluster, shop):
    with shop.pool_worker("solo") as worker:
        id = shop.hang("solo", "sleep")
        wait_for_warning(cluster, id)
        check_stack(cluster, id, "sleep")
        assert "solo pool cannot terminate" in error_of(cluster, f"task terminate {id} --yes")
        worker.kill()


def test_worker_without_inbox_is_named_without_waiting(cluster):
    with Client(cluster.url) as worker:
        worker.describe({"worker": "new@host", "tasks": [["7", TASK, 0]], "hung": "?"})
        assert "new@host has only just connected" in error_of(cluster, "task stack 7")
        assert "new@host" not in warnings(cluster)


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "spawn"])
def test_pool_processes_show_every_kind_of_hang(cluster, shop, pool):
    """Each task after the first runs in a process that replaces a terminated one."""
    with shop.pool_worker("spawn" if pool == "spawn" else "processes", task_acks_late=True):
        for how in LINES:
            id = shop.hang("spawn" if pool == "spawn" else "processes", how)
            check_stack(cluster, id, how)
            assert "SIGKILL" in terminate(cluster, shop, id) or how != "hold_gil"


@pytest.mark.long
@pytest.mark.parametrize("pool", ["threads", "gevent", "eventlet"])
def test_concurrent_tasks_show_their_own_stacks(cluster, shop, pool):
    with shop.pool_worker(pool, concurrency=5, task_acks_late=True) as worker:
        ids = {how: shop.hang(pool, how) for how in BLOCKING}
        for how, id in ids.items():
            check_stack(cluster, id, how)
        if pool != "threads":
            assert "greenlet" in terminate(cluster, shop, ids["read_socket"])
        spinning = shop.hang(pool, "spin")
        check_stack(cluster, spinning, "spin")
        check_stack(cluster, ids["sleep"], "sleep")
        count = 4 if pool == "threads" else 3
        eventually(lambda: f"{count} more runs" in warnings(cluster), 30, "all runs to be hung")
        why = "cannot terminate" if pool == "threads" else "blocking its event loop"
        assert why in error_of(cluster, f"task terminate {spinning} --yes")
        run(cluster, f"task revoke {spinning} {' '.join(ids.values())} --yes")  # as advised
        worker.kill()
    with shop.pool_worker(pool), pytest.raises(TaskRevokedError):
        shop.app.AsyncResult(spinning).get(timeout=60)
    eventually(lambda: not warnings(cluster), 30, "the warning to clear")


@pytest.mark.long
@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize("pool", ["processes", "gevent"])
def test_terminated_task_cannot_retry_itself(cluster, shop, pool, acks_late):
    with shop.pool_worker(pool, task_acks_late=acks_late) as worker:
        try:
            id = shop.hang(pool, "retry_after_anything")
            check_stack(cluster, id, "retry_after_anything")
            terminate(cluster, shop, id)
            shop.app.AsyncResult(shop.send(TASK, queue=pool)).get(timeout=30)
            assert not shop.client.find_tasks([id])[id]
        except BaseException:
            worker.kill()  # the retry would block a warm shutdown
            raise


@pytest.mark.long
def test_stack_thread_does_not_receive_signals_of_task(shop, tmp_path):
    with shop.pool_worker("processes", task_ignore_result=True):
        id = shop.send(TASK, "wait_for_signal", str(tmp_path / "started"), queue="processes")
        eventually(lambda: states_of(shop, id), 30, "the run to end")
        assert states_of(shop, id) == ["success"]


@pytest.mark.long
def test_deep_stack_is_shortened_in_the_middle(cluster, shop):
    id = shop.hang("prefork", "recurse")
    stack = json.loads(run(cluster, f"task stack {id} --json"))
    names = [each["function"] for each in stack["frames"]]
    assert (names[0], names[-1], len(names)) == ("sync", "sleep", FRAMES_MAX)
    assert stack["omitted"] == 203 - FRAMES_MAX
    terminate(cluster, shop, id)


@pytest.mark.long
def test_task_that_blocks_warm_shutdown_is_terminated(cluster, shop):
    with shop.pool_worker("processes", task_acks_late=True) as worker:
        id = shop.hang("processes", "sleep")
        os.kill(worker.process.pid, signal.SIGSTOP)
        error = error_of(cluster, f"task stack {id}")
        os.kill(worker.process.pid, signal.SIGCONT)
        assert "did not respond" in error or "is disconnected" in error
        # Until it has reconnected, a kill looks like silence, which has a longer grace period.
        stack = ["task", "stack", id, "--url", cluster.url]
        eventually(lambda: CliRunner().invoke(cli, stack).exit_code == 0, 30, "a response")
        wait_for_warning(cluster, id)
        worker.kill()
    eventually(lambda: not warnings(cluster), 30, "the worker's session to end")
    with shop.pool_worker("processes", concurrency=2, task_acks_late=True) as worker:
        wait_for_warning(cluster, id)
        worker.process.terminate()
        eventually(lambda: "Warm shutdown" in worker.log(), 20, "the shutdown to begin")
        check_stack(cluster, id, "sleep")
        terminate(cluster, shop, id)
        worker.process.wait(30)


@pytest.mark.long
def test_status_of_every_node_reports_hung_task(tmp_path):
    with Cluster(tmp_path, nodes=3) as cluster:
        cluster.wait_ready()
        with HangingShop(cluster.url, tmp_path) as shop, shop.pool_worker("prefork"):
            shop.run_normally("prefork")
            id = shop.hang("prefork", "sleep")
            for node in cluster.nodes:
                eventually(lambda node=node: id in status_of(node), 30, "a warning")
            terminate(cluster, shop, id)
