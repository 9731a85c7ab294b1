"""Tests that the latest release's state matches on mixed replicas and survives an upgrade."""

import sys
from pathlib import Path

import pytest
from celery import Celery, chord
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from broker.errors import AccessRefused
from broker.tasks.repair.erase import erase_runs
from broker.tasks.workflow.status import read_status
from broker.testing.celery_worker import running_worker
from raftmq import TaskFilter
from tests.support.cluster import NODES, READY_S, eventually, python_environment
from tests.upgrade import task_workload
from tests.upgrade.earlier import V0_5, MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import finalize, replace, upgrade_stopped
from tests.upgrade.task_workload import OUTCOMES, PASSWORD

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def run_workload(cluster: MixedVersionCluster, folder: Path, name: str) -> None:
    """Run the workload with the released code if `name` is "old", else the current code."""
    command, log = [sys.executable, task_workload.__file__, cluster.url, name], folder / name
    with log.open("wb") as output:
        if name == "old":
            program = cluster.run_earlier(command, folder, output)
        else:
            program = NODES.start(command, cwd=folder, env=python_environment(), output=output)
        assert program.wait(180) == 0, log.read_text()


def log_in(cluster: MixedVersionCluster, user: str, password: str) -> Client:
    return Client(cluster.url.replace("//", f"//{user}:{password}@", 1)).open()


def state_of(cluster: MixedVersionCluster, id: str) -> list[object]:
    """Make this node the leader of all shards, and return what its replicas contain."""
    words = ["cluster", "transfer", "--all", id, "--yes", "--url", cluster.node(id).http_url]
    done = CliRunner().invoke(cli, words)
    assert done.exit_code == 0, done.output
    eventually(lambda: all(s.in_service for s in cluster.status(id).shards), READY_S, "the shards")
    queue = cluster.queue("celery")
    with Client(cluster.url_of(id)) as client:
        return [
            list(client.tasks.runs(tracebacks=True)),
            client.tasks.deploys(),
            client.users(),
            (queue.ready, queue.checked_out, queue.scheduled, queue.parked, queue.settings),
        ]


def send_workflow(cluster: MixedVersionCluster) -> str:
    with Celery(broker=cluster.url, backend=cluster.url, set_as_current=False) as app:
        first, *parts, last = (app.signature("linked.step", queue="idle") for _ in range(4))
        return (first | chord(parts, last, app=app)).delay().id


def check_workflow_is_found(url: str, id: str) -> None:
    shown = CliRunner().invoke(cli, ["task", "show", id, "--url", url])
    assert shown.exit_code == 0 and "queue idle" in shown.output, shown.output
    with Client(url) as client:
        status = read_status(client, id)
    assert (status.state, status.done, status.total, status.gaps) == ("queued", 0, 4, [])


def test_replica_state_stays_consistent_during_and_after_upgrade(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))
    names = ("old", "new")
    with MixedVersionCluster(
        tmp_path / "cluster", code, shards=2, RAFTMQ_AUDIT_MS="100"
    ) as cluster:
        cluster.wait_ready()
        replace(cluster, "n1", kill=False)
        for name in names:
            run_workload(cluster, tmp_path, name)
        workflow = send_workflow(cluster)
        for node in ("n1", "n2"):
            check_workflow_is_found(cluster.url_of(node), workflow)
        # Audits compare replicas only while both versions have the same `HASH_FORMAT`.
        assert state_of(cluster, "n1") == state_of(cluster, "n2")
        assert not any(node.metric("raftmq_audits_different_total") for node in cluster.nodes)

        # Without n1, the state comes from directories that only the released code has written.
        for node in cluster.nodes:
            cluster.kill(node)
        cluster.earlier.clear()
        survivors = cluster.nodes[1:]
        for node in survivors:
            cluster.restart(node)
        cluster.wait_ready()
        with Client(cluster.url) as client:
            runs = [run for run in client.tasks.runs() if run.state != "retry"]
            assert {run.task_id: run.state for run in runs} == {
                f"{name}-{task}": state for name in names for task, state in OUTCOMES.items()
            }
            assert {run.message for run in runs if run.state == "failure"} == {
                "no card for req_hKKb3Kks"
            }
            assert {deploy.name for deploy in client.tasks.deploys()} == set(names)
            assert client.queue_keys("celery").limits
        check_workflow_is_found(cluster.url, workflow)
        cluster.restart("n1")
        cluster.wait_ready()
        finalize(cluster, tmp_path)
        with Client(cluster.url) as client:
            assert any(page.messages for page in client._find_linked([workflow], (), 1))
        check_workflow_is_found(cluster.url, workflow)
        with log_in(cluster, "new", PASSWORD) as client:
            client.set_security(True)
        for name in names:
            log_in(cluster, name, PASSWORD).close()
        with pytest.raises(AccessRefused):
            log_in(cluster, "old", "another-password")


def test_upgrade_can_be_rolled_back_while_hold_upgrades_is_set(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))
    keys = [f"celery-task-meta-{number}" for number in range(100)]
    with MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes

        def restart(*, is_earlier: bool, **settings: str) -> None:
            cluster.kill(node)
            cluster.earlier, cluster.settings = {"n1"} if is_earlier else set(), settings
            cluster.restart(node)
            cluster.wait_ready()

        def read() -> list[object]:
            with Client(cluster.url) as client:
                runs = {(run.task_id, run.state) for run in client.tasks.runs()}
                return [client.results.get_many(keys), runs]

        finalize(cluster, tmp_path)
        often = {"RAFTMQ_RECENT_RESULTS": "4", "RAFTMQ_REPLAY_COMMANDS_MAX": "20"}
        restart(is_earlier=False, RAFTMQ_HOLD_UPGRADES="true", **often)
        run_workload(cluster, tmp_path, "new")
        with Client(cluster.url) as client:
            for key in keys:
                client.results.put(key, key.encode(), final=True)
        expected = [[key.encode() for key in keys], read()[1]]
        assert len(expected[1]) >= len(OUTCOMES)
        restart(is_earlier=True)
        assert read() == expected

        restart(is_earlier=False, RAFTMQ_HOLD_UPGRADES="true", **often)
        shown = CliRunner().invoke(cli, ["status", "--url", node.http_url])
        assert "is not finalized" in shown.output
        done = CliRunner().invoke(cli, ["cluster", "finalize", "--yes", "--url", node.http_url])
        assert done.exit_code == 0, done.output
        eventually(lambda: node.metric("raftmq_results_archived", shard="1") > 90, 10, "blocks")
        assert read() == expected
        assert cluster.terminate(node) == 0
        cluster.earlier = {"n1"}
        cluster.restart(node)
        assert node.process.wait(READY_S) != 0
        # It meets either a checkpoint of the new format or the entry that has finalized.
        advice = ("run the version that wrote it", "reinstall the later version")
        assert any(each in node.log() for each in advice)
        cluster.earlier.clear()
        cluster.restart(node)
        cluster.wait_ready()
        assert read() == expected


def test_running_worker_hashes_arguments_once_a_held_upgrade_is_finalized(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier", V0_5)
    except NoHistory as why:
        pytest.skip(str(why))
    with (
        MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster,
        Celery(broker=cluster.url, backend=cluster.url, set_as_current=False) as app,
    ):
        cluster.wait_ready()
        finalize(cluster, tmp_path)
        cluster.settings = {"RAFTMQ_HOLD_UPGRADES": "true"}
        upgrade_stopped(cluster)

        @app.task(name="mail", shared=False)
        def mail(order: object) -> None: ...

        def can_erase(address: str) -> bool:
            result = mail.delay([[[[[address]]]]])  # deeper than Celery's `repr`
            result.get(READY_S)
            own = TaskFilter(task_id=result.id)
            eventually(lambda: list(client.tasks.runs(own)), READY_S, "the run")
            erase_runs(client, TaskFilter(text=address))
            return not list(client.tasks.runs(own))

        with Client(cluster.url) as client, running_worker(app):
            assert not can_erase("ann@example.org")
            finalize(cluster, tmp_path)
            eventually(lambda: can_erase("bob@example.org"), READY_S, "a heartbeat")
