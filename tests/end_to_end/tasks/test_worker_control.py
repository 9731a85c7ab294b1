"""Tests of how operators inspect and control real workers."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import quote

import celery
import pytest

from broker.client import Client, TaskFilter
from broker.wire.running_tasks import INBOX_KEY
from tests.end_to_end.http_calls import call, done
from tests.end_to_end.operations import audit_log, error_of, run
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SOON_S = 30


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("control"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


class Operator:
    """Runs commands on one worker, which has its own queue."""

    def __init__(self, cluster, client, app, worker):
        self.cluster, self.client, self.app, self.worker = cluster, client, app, worker
        self.queue, self.name = worker.name, f"{worker.name}@test"

    def run(self, verb, rest=""):
        return run(self.cluster, f"worker {verb} {self.name} {rest}")

    def error(self, verb, rest=""):
        return error_of(self.cluster, f"worker {verb} {self.name} {rest}")

    def show(self):
        return json.loads(self.run("show", "--json"))

    def queue_status(self):
        return json.loads(run(self.cluster, f"queue show {self.queue} --json"))

    def consumers(self):
        return self.queue_status()["consumers"]

    def wait_for_session(self, previous=None):
        def session():
            listed = json.loads(run(self.cluster, "worker list --json"))
            return {each["session"] for each in listed if each["worker"] == self.name} - {previous}

        eventually(session, SOON_S, "the worker's report")

    def reconnect(self):
        session = self.show()["session"]
        run(self.cluster, f"session end {session} --yes")
        self.wait_for_session(session)

    def start_task(self):
        """Start a task that waits at the third of five items, until the returned file is gone."""
        gate = self.worker.log_path.with_name(f"{uuid.uuid4().hex}.2")
        gate.write_text("wait")
        self.app.send_task("export", (str(gate.with_suffix("")), 5), queue=self.queue)
        eventually(lambda: gate.read_text() == "waiting", SOON_S, "the task to start")
        return gate

    def wait_for_runs(self, *states):
        def read_states():
            return tuple(run.state for run in self.client.tasks.runs(TaskFilter(worker=self.name)))

        eventually(lambda: read_states() == states, SOON_S, f"the runs {states}")


@contextmanager
def operating(cluster, folder, pool="prefork", *arguments, **configuration):
    name = uuid.uuid4().hex[:8]
    worker = Worker(
        cluster.url,
        folder,
        name=name,
        queue=name,
        pool=pool,
        application="tests.kombu_transport.app.resumable_app",
        configuration={"worker_prefetch_multiplier": 2, **configuration},
        arguments=("--without-gossip", "--without-heartbeat", *arguments),
    )
    app = celery.Celery(broker=cluster.url, set_as_current=False)
    with worker, app, Client(cluster.url) as client:
        worker.wait_ready()
        operator = Operator(cluster, client, app, worker)
        operator.wait_for_session()
        yield operator
        worker.kill()


def pools(first, *others):
    cases = [first, *(pytest.param(each, marks=pytest.mark.long) for each in others)]
    return pytest.mark.parametrize("pool", cases)


@pools("prefork", "gevent", "eventlet")
def test_pool_is_resized_without_losing_a_task(cluster, tmp_path, pool):
    with operating(cluster, tmp_path, pool) as operator:
        assert "would make worker" in operator.run("resize", "9 --dry-run")
        assert "has a concurrency of 4" in operator.run("resize", "4")
        gates = [operator.start_task() for _ in range(3)]  # exceeds the first prefetch limit
        assert "it has 3 unfinished tasks" in operator.error("resize", "2")
        if pool == "prefork":
            assert "between 1 and 200" in operator.error("resize", "201")
        done(cluster.nodes[0], "POST", f"/workers/{operator.name}/resize", {"concurrency": 3})
        seen = operator.show()
        assert (seen["concurrency"], seen["prefetch"], seen["running"]) == (3, 6, 3)
        for gate in gates:
            gate.unlink()
        operator.wait_for_runs(*["success"] * 3)
        operator.reconnect()
        seen = operator.show()
        assert (seen["concurrency"], len(seen["recent"])) == (3, 3)
        assert seen["prefetch"] == 6
    records = [each for each in audit_log(cluster) if each["what"].get("name") == operator.name]
    assert [(each["did"], each["what"]["concurrency"]) for each in records] == [
        ("resize worker", 3),
        ("resize worker", 4),
    ]


@pools("solo", "prefork", "threads", "gevent", "eventlet")
def test_queue_is_stopped_and_resumed_and_worker_is_drained(cluster, tmp_path, pool):
    with operating(cluster, tmp_path, pool) as operator:
        assert "is not one of its queues" in operator.error("resume-queue", "typo")
        assert "typo" not in run(cluster, "queue list")
        assert "has stopped consuming" in operator.run("stop-queue", operator.queue)
        assert operator.consumers() == 0
        assert operator.name not in run(cluster, "worker list --lost")
        operator.reconnect()
        assert f"{operator.queue} (stopped)" in operator.run("show")
        assert "is consuming" in operator.run("resume-queue", operator.queue)
        operator.reconnect()

        gate = operator.start_task()
        eventually(lambda: "2 of 5" in operator.run("show"), SOON_S, "the progress")
        assert "--yes" in operator.error("shutdown")
        operator.run("shutdown", "--dry-run")
        assert operator.show()["state"] == "connected"
        operator.run("shutdown", "--yes")
        assert operator.show()["state"] == "shutting down"
        assert "it is shutting down" in operator.error("resume-queue", operator.queue)
        gate.unlink()
        assert operator.worker.process.wait(SOON_S) == 0
        operator.wait_for_runs("interrupted")
        assert len(lines_of(gate.with_suffix(""))) == 3
        assert "Got shutdown from remote" in operator.worker.log()
        assert "is not connected" in operator.error("show")
    did = [each["did"] for each in audit_log(cluster) if each["what"].get("name") == operator.name]
    assert did == ["shut down worker", "resume worker queue", "stop worker queue"]


@pytest.mark.long
def test_busy_solo_worker_applies_its_last_change_later(cluster, tmp_path):
    with operating(cluster, tmp_path, "solo") as operator:
        gate = operator.start_task()
        assert "the solo pool cannot be resized" in operator.error("resize", "2")
        for verb in ("resume", "stop"):
            assert f"is busy, and will {verb}" in operator.run(f"{verb}-queue", operator.queue)
        assert (len(operator.show()["details"]["pending"]), operator.consumers()) == (2, 1)
        gate.unlink()
        eventually(lambda: operator.consumers() == 0, SOON_S, "the queue to stop")
        assert operator.show()["details"]["pending"] == []


@pytest.mark.long
@pytest.mark.timing
def test_solo_worker_promptly_acknowledges_the_last_tasks_of_a_stopped_queue(cluster, tmp_path):
    with operating(cluster, tmp_path, "solo", worker_prefetch_multiplier=4) as operator:
        for _ in range(100):
            operator.app.send_task(
                "export", (str(tmp_path / "items"), 1, 0.1), queue=operator.queue
            )
        operator.run("stop-queue", operator.queue)
        eventually(lambda: not operator.queue_status()["checked_out"], 1, "the acknowledgments")


@pytest.mark.long
def test_idle_autoscaled_worker_rejects_resize_and_shuts_down(cluster, tmp_path):
    with operating(cluster, tmp_path, "prefork", "--autoscale=3,1") as operator:
        assert "--autoscale=3,1" in operator.error("resize", "2")
        operator.app.control.add_consumer("brief", options={"auto_delete": True})
        eventually(lambda: "brief" in operator.run("show"), SOON_S, "the added queue")
        assert "auto-delete" in operator.error("stop-queue", "brief")
        assert "is shutting down" in operator.run("shutdown", "--yes")
        assert operator.worker.process.wait(SOON_S) == 0


def test_worker_without_remote_control_is_shown_but_not_changed(cluster, tmp_path):
    node = cluster.nodes[0]
    with operating(cluster, tmp_path, worker_enable_remote_control=False) as operator:
        path, gate = f"/workers/{operator.name}", operator.start_task()
        status, answer = call(node, "POST", f"{path}/shutdown", {})
        assert status == 409 and "worker_enable_remote_control" in answer["error"]
        with ThreadPoolExecutor(4) as threads:  # they share one inbox
            views = list(threads.map(lambda _: done(node, "GET", path), range(12)))
    for view in views:
        assert view["state"] == "connected"
        assert {"export", "total"} < set(view["details"]["registered"])
        assert view["details"]["versions"]["Celery"] == celery.__version__
        assert gate.stem not in json.dumps(view)  # the monitor role gets the same response


def test_workers_with_one_odd_name_are_chosen_by_session(cluster):
    name = "a/b ?%{x}\x1b@ü"
    path, node = f"/workers/{quote(name, safe='')}", cluster.nodes[0]
    assert call(node, "GET", path)[0] == 404
    with Client(cluster.url) as first, Client(cluster.url) as second:
        first.describe({"worker": name, "slots": 7})
        second.describe({"worker": name, "tasks": "?"})
        assert call(node, "GET", f"{path}?session={first.session}&vhost=other")[0] == 404
        assert "2 workers are named" in error_of(cluster, f"worker shutdown '{name}' --yes")
        assert done(node, "GET", f"{path}?session={first.session}")["concurrency"] == 7
        text = run(cluster, f"worker show '{name}' --session {first.session}")
        assert "accepts no requests" in text and "\x1b" not in text
        assert "is invalid" in error_of(cluster, f"worker show '{name}' --session {second.session}")


@pytest.mark.long
def test_worker_that_exits_before_it_replies_is_not_shown_as_connected(cluster):
    with ThreadPoolExecutor(1) as threads, Client(cluster.url) as leaving:
        leaving.describe({"worker": "leaving@test", "inbox": "x"})
        asked = threads.submit(call, cluster.nodes[0], "GET", "/workers/leaving@test")
        eventually(lambda: leaving.results.get(INBOX_KEY + "x"), SOON_S, "the request")
    assert asked.result()[0] == 404
