"""Real nodes on small file systems: they reject new messages, report why, and recover."""

import json
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from celery import Celery, chain
from kombu import Connection
from kombu.exceptions import OperationalError

import kombu_transport.errors
from broker.client import Client
from broker.errors import ResourceExhausted, StorageFull
from raftlog.store.compaction import compact_directory
from raftlog.store.store import Identity, LmdbStore
from raftlog.store_errors import StoreFailed
from raftlog.write import GroupWrite
from tests.end_to_end.http_calls import done as post_done
from tests.end_to_end.storage.disks import DISK_OF_ONE_BYTES, fill_disk, small
from tests.end_to_end.traffic import queue_named
from tests.kombu_transport.results.support import app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.celery_worker import WORKERS
from tests.support.cluster import Cluster, eventually, python_environment
from tests.support.commands import raftmq
from tests.support.entry_points import entry_points_installed

DISK_BYTES = 8 << 20
STORE_BYTES = 32 << 20
BODY_BYTES = 128 << 10
MESSAGES = 100  # more than the small disk holds

pytestmark = pytest.mark.slow


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """The data directory of n3, on a file system of `DISK_BYTES`."""
    yield from small(tmp_path / "n3" / "data", DISK_BYTES)


@pytest.fixture
def disk_of_one(tmp_path: Path) -> Iterator[Path]:
    """The data directory of n1, on a file system of `DISK_OF_ONE_BYTES`."""
    yield from small(tmp_path / "n1" / "data", DISK_OF_ONE_BYTES)


@pytest.mark.parametrize("kept", [10, 300])
def test_compaction_needs_space_only_for_live_data(disk_of_one: Path, kept: int) -> None:
    ids, identity = range(1, 321), Identity("cluster", "n1")
    with LmdbStore.open(
        disk_of_one, identity, {1: (1,)}, map_bytes=1 << 30, cache_bytes=1
    ) as store:
        for id in ids:
            store.write([GroupWrite(1, bodies=[(id, bytes(BODY_BYTES))])])
        for id in ids[kept:]:
            store.write([GroupWrite(1, drop_bodies=[id])])
    size = (disk_of_one / "data.mdb").stat().st_size
    assert size > DISK_OF_ONE_BYTES / 2
    if kept * BODY_BYTES < DISK_OF_ONE_BYTES - size:
        assert compact_directory(disk_of_one).after < 2 * kept * BODY_BYTES
    else:
        with pytest.raises(StoreFailed, match="free some space first"):
            compact_directory(disk_of_one)


@pytest.mark.long
def test_purging_half_of_each_batch_does_not_overflow_disk(tmp_path, disk_of_one) -> None:
    with Cluster(tmp_path, 1, shards=2) as cluster:
        cluster.wait_ready()
        with Client(cluster.url, timeout=60) as client:
            for name in ("kept", "purged"):
                client.declare_queue(name)
            with suppress(StorageFull):
                while True:
                    for name in (["kept"] * 4 + ["purged"] * 5) * 10:
                        client.publish_nowait(bytes(1400), "", name)
                    client.flush()
        with Client(cluster.url, timeout=60) as client:
            assert client.purge_queue("purged")
            time.sleep(8)  # for the sweep, which leaves no trace if it copies nothing
            assert cluster.nodes[0].running
            assert client.purge_queue("kept")


def test_full_disk_without_reserve_stops_only_its_node(tmp_path: Path, small_disk: Path) -> None:
    with Cluster(tmp_path, settings={"RAFTMQ_SPARE_BYTES": "0"}) as cluster:
        cluster.wait_ready()
        full = cluster.node("n3")
        queue = queue_named("work")
        body = "x" * BODY_BYTES
        with Connection(cluster.url) as connection, connection.Producer() as producer:
            for _ in range(MESSAGES):
                producer.publish(
                    body, exchange=queue.exchange, routing_key=queue.name, declare=[queue]
                )
        eventually(lambda: not full.running, 15, "the node with the full disk to stop")
        assert full.process is not None
        assert full.process.returncode == 1
        last_words = full.log()[-3000:]
        assert "is full: free some space or enlarge the disk" in last_words, last_words
        cluster.wait_ready()
        assert cluster.queue("work").ready == MESSAGES


def accepts_messages(client: Client) -> bool:
    with suppress(StorageFull):
        client.publish(bytes(BODY_BYTES), "", "work")
        return True
    return False


def test_node_starts_on_full_disk_and_purge_frees_space(tmp_path: Path, disk_of_one: Path) -> None:
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        with Client(cluster.url) as client:
            client.declare_queue("work")
            count = sum(1 for _ in iter(lambda: accepts_messages(client), False))
            assert count * BODY_BYTES > 0.75 * DISK_OF_ONE_BYTES
        cluster.kill(node)
        fill_disk(disk_of_one)
        cluster.restart(node)
        cluster.wait_ready()
        with Client(cluster.url) as client:
            with pytest.raises(StorageFull, match="because its disk is nearly full"):
                client.publish(b"", "", "work")
            assert client.purge_queue("work") == count
            eventually(lambda: accepts_messages(client), 30.0, "free space")
        assert cluster.running


@pytest.fixture
def three_disks(tmp_path: Path) -> Iterator[None]:
    with ExitStack() as stack:
        for name in ("n1", "n2", "n3"):
            stack.enter_context(contextmanager(small)(tmp_path / name / "data", STORE_BYTES))
        yield


@contextmanager
def lagging(cluster: Cluster, node: str) -> Iterator[None]:
    """Suspend a node most of the time, but never for long enough to count as down."""
    done = Event()

    def interrupt() -> None:
        while not done.wait(0.03) and cluster.node(node).running:
            cluster.pause(node)
            done.wait(0.15)
            cluster.resume(node)

    with ThreadPoolExecutor(1) as pool:
        interrupting = pool.submit(interrupt)
        try:
            yield
        finally:
            done.set()
    interrupting.result()


@pytest.mark.usefixtures("three_disks")
def test_cluster_with_full_disks_restarts_and_worker_drains_backlog(tmp_path: Path) -> None:
    text, results = "x" * BODY_BYTES, []
    with Cluster(tmp_path, shards=2) as cluster, entry_points_installed(tmp_path / "installed"):
        cluster.wait_ready()
        with app_on_cluster(cluster.url) as app:

            def send() -> bool:
                """Send a chain whose second step and result are as large as its first message."""
                with suppress(OperationalError):
                    results.append(chain(tasks.add.s("a", "b"), tasks.add.s(text))())
                    return True
                return False

            while send():
                assert len(results) < STORE_BYTES // BODY_BYTES
            with pytest.raises(kombu_transport.errors.StorageFull, match="disk is nearly full"):
                tasks.add.delay(text, text)
            for node in cluster.nodes:
                cluster.kill(node)
            for node in cluster.nodes:
                cluster.restart(node)
            cluster.wait_ready()
            queue = app.conf.task_default_queue
            assert cluster.queue(queue).ready == len(results) > MESSAGES
            with worker_of(cluster.url, tmp_path, queue, pool="solo") as worker:
                with lagging(cluster, "n3"):
                    assert results[-1].get(timeout=120) == f"ab{text}"
                # The results are as large as the backlog was.
                words = ("task", "purge-results", "--older-than", "0s", "--yes")
                assert raftmq(*words, "--url", cluster.url, cwd=tmp_path).returncode == 0
                eventually(send, 30, "publishing to resume")
                assert results[-1].get(timeout=30) == f"ab{text}"
                assert "raised" not in worker.log()
        with Client(cluster.url) as client:
            runs = [run.state for run in client.tasks.runs()]
        assert len(cluster.running) == 3 and set(runs) == {"success"}


def small_stores(directory: Path, nodes: int) -> Cluster:
    settings = {"RAFTMQ_STORE_BYTES_MAX": str(STORE_BYTES)}
    return Cluster(directory, nodes=nodes, shards=2, settings=settings)


def space_warnings(cluster: Cluster) -> list[str]:
    """Return the names of the dashboard's warnings about free space."""
    found = json.loads(cluster.nodes[0].http("/overview", 20.0)[1])["findings"]
    return [each["name"] for each in found if each["name"] in ("RaftMQNoRoom", "RaftMQStoreFills")]


def test_full_single_node_reports_why_it_rejects_messages(tmp_path: Path) -> None:
    with small_stores(tmp_path, 1) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        with Client(cluster.url) as client:
            client.declare_queue("work")

            def fill() -> None:
                for _ in range(STORE_BYTES // BODY_BYTES):
                    client.publish(bytes(BODY_BYTES), "", "work")

            def stays_full() -> bool:
                """Unwritten commands also count as used space, so a rejection may be brief."""
                with pytest.raises(ResourceExhausted, match=why):
                    fill()
                return "are rejected" in raftmq("status", "--url", cluster.url, cwd=tmp_path).stdout

            why = "has no room for new messages because its data file is near store_bytes_max"
            eventually(stays_full, 20.0, "the node to refuse messages")
            eventually(lambda: f"WARNING raftmq.node: node n1 {why}" in node.log(), 5, "a warning")
            stored = partial(node.metric, "raftmq_stored_bytes", owner="queue")
            eventually(lambda: cluster.status(node).signs.usage, 10, "an estimate")
            eventually(lambda: stored() > 0.8 * STORE_BYTES, 10, "a new estimate")
            for command in ("status", "doctor"):
                done = raftmq(command, "--url", cluster.url, cwd=tmp_path)
                assert done.returncode == 1 and f"critical: Node n1 {why}" in done.stdout
                assert "The largest share is used by queue 'work'" in done.stdout
            assert node.metric("raftmq_pressure_level", resource="store") == 2
            request = Request(f"{node.http_url}/queues/%2F/work/publish", b'{"body": "x"}')
            request.add_header("Content-Type", "application/json")
            with pytest.raises(HTTPError, match="507"):
                build_opener(ProxyHandler({})).open(request)
            assert space_warnings(cluster) == ["RaftMQNoRoom"]
            assert node.metric("raftmq_no_room") == 1
            assert node.http("/ready")[0] == 200, "consumers must get in, to make room"

            client.purge_queue("work")
            eventually(lambda: not space_warnings(cluster), 30.0, "room for new messages")
            assert node.metric("raftmq_no_room") == 0
            eventually(
                lambda: "is accepting new messages again" in node.log(), 5, "a line in the log"
            )
            assert "room" not in raftmq("doctor", "--url", cluster.url, cwd=tmp_path).stdout


def test_removals_in_full_cluster_report_tasks_that_may_get_no_final_state(tmp_path, caplog):
    with small_stores(tmp_path, 1) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes

        def command(*words):
            done = raftmq(*words, "--yes", "--json", "--url", cluster.url, cwd=tmp_path)
            return done.returncode == 1, json.loads(done.stdout).get("unfinalized", 0) > 0

        def post(path, body):
            seen = post_done(node, "POST", path, body)
            return seen.get("incomplete", False), seen.get("unfinalized", 0) > 0

        def celery(*words):
            # In this process, it would use whichever application an earlier test has left current.
            line = [sys.executable, "-m", "celery", "--broker", cluster.url, *words, "-f"]
            done = WORKERS.run(line, cwd=tmp_path, env=python_environment(), timeout=60)
            return done.returncode == 1, "not finalized yet" in done.stdout + done.stderr

        def revoke(id):
            caplog.clear()
            app.control.revoke(id)
            return ("not finalized yet" in caplog.text,) * 2

        removals = {
            "purge": lambda _: command("queue", "purge", "purge"),
            "key": lambda _: command("queue", "purge", "key", "--key", "ann"),
            "revoke": lambda task: command("task", "revoke", task),
            "http": lambda _: post("/queues/%2F/http/purge", {}),
            "http-key": lambda _: post("/queues/%2F/http-key/keys/purge", {"key": "ann"}),
            "http-revoke": lambda task: post("/tasks/revoke", {"task_ids": [task]}),
            "celery-purge": lambda _: celery("purge", "-Q", "celery-purge"),
            "control": revoke,
        }

        def send():
            options = {"headers": {"x-key": "ann"}}
            return {name: app.send_task(name, queue=name, **options).id for name in removals}

        def stays_full():
            with suppress(kombu_transport.errors.StorageFull):
                while True:
                    app.send_task("work", ["x" * BODY_BYTES])
            return "are rejected" in raftmq("status", "--url", cluster.url, cwd=tmp_path).stdout

        with Celery(broker=cluster.url, set_as_current=False) as app:
            for name, id in send().items():
                assert name == "control" or removals[name](id) == (False, False), name
            ids = send()
            eventually(stays_full, 20.0, "the node to refuse messages")
            for name, id in ids.items():
                assert removals[name](id) == (True, True), name
        assert command("queue", "purge", "celery") == (True, True)
        eventually(lambda: not space_warnings(cluster), 30.0, "room for new messages")


def test_consumed_messages_do_not_fill_data_files(tmp_path: Path) -> None:
    """All the messages fit into one shard's log before its regular checkpoint."""
    with small_stores(tmp_path, 3) as cluster:
        cluster.wait_ready()

        def free() -> list[float]:
            return [node.metric("raftmq_store_free_ratio") for node in cluster.nodes]

        with Client(cluster.url) as client:
            client.declare_queue("work")
            for _ in range(4):
                for _ in range(STORE_BYTES // 3 // BODY_BYTES):
                    client.publish(bytes(BODY_BYTES), "", "work")
                # Nodes measure once per second, so wait for a value from this round.
                eventually(lambda: max(free()) < 0.7, 20.0, "the backlog to be measured")
                client.purge_queue("work")
                eventually(lambda: min(free()) > 0.7, 20.0, "the logs to be shortened")
        assert len(cluster.running) == 3


def test_cluster_warns_before_data_files_are_full(tmp_path: Path) -> None:
    with small_stores(tmp_path, 3) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            client.declare_queue("work")
            assert space_warnings(cluster) == []
            for _ in range(int(0.85 * STORE_BYTES) // BODY_BYTES):
                client.publish(bytes(BODY_BYTES), "", "work")
            eventually(
                lambda: space_warnings(cluster) == ["RaftMQStoreFills"] * 3, 20.0, "warnings"
            )
            assert 0 < cluster.nodes[0].metric("raftmq_store_free_ratio") < 0.2


@pytest.mark.parametrize("nodes", [1, 3])
def test_node_keeps_running_when_free_space_cannot_be_measured(tmp_path: Path, nodes: int) -> None:
    with Cluster(tmp_path, nodes=nodes, shards=2) as cluster:
        cluster.wait_ready()
        node = cluster.nodes[0]

        def is_measured() -> bool:
            return cluster.status(node).signs.disk_free is not None

        eventually(is_measured, 10.0, "the free share")
        moved = node.data_dir.rename(node.directory / "moved")
        eventually(lambda: not is_measured(), 10.0, "a tick without the directory")
        moved.rename(node.data_dir)
        eventually(is_measured, 10.0, "a tick with the directory")
        assert "Traceback" not in node.log()


@pytest.mark.parametrize("limit", ["sessions_max", "results_per_shard_max"])
def test_doctor_reports_which_limit_blocks_its_test_writes(tmp_path: Path, limit: str) -> None:
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            client.results.put("kept", b"", ttl=600)
            words = ("cluster", "limits", "--set", f"{limit}=1", "--url", cluster.url)
            assert raftmq(*words, cwd=tmp_path).returncode == 0
            examined = raftmq("doctor", "--url", cluster.url, cwd=tmp_path)
            assert examined.returncode == 1 and f"({limit}) is 1." in examined.stdout
