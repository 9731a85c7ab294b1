"""Tests for rolling upgrades under traffic from both old and current clients."""

import json
import re
import sys
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest
from click.testing import CliRunner
from kombu import Producer

from broker.backup.create import verify_backup
from broker.cli import cli
from broker.client import Client
from broker.errors import PreconditionFailed
from broker.wire.features import NEWEST
from broker.wire.results import PurgeResults
from tests.end_to_end.traffic import Publisher
from tests.support.celery_app import record
from tests.support.celery_worker import lines_of
from tests.support.cluster import READY_S, ROOT, eventually
from tests.support.commands import raftmq
from tests.upgrade import traffic
from tests.upgrade.deployed import DeployedCluster
from tests.upgrade.earlier import (
    MixedVersionCluster,
    NoHistory,
    check_out,
)
from tests.upgrade.programs import Programs, assert_nothing_is_lost
from tests.upgrade.rolling import cluster, finalize, release, replace

__all__ = ["cluster", "release"]


@pytest.mark.parametrize(
    ("stage_s", "pause_s"),
    [
        pytest.param(0.5, 0.1, id="quick", marks=[pytest.mark.slow, pytest.mark.timeout(600)]),
        pytest.param(20.0, 0.005, id="long", marks=[pytest.mark.long, pytest.mark.timeout(900)]),
    ],
)
def test_rolling_upgrade_does_not_lose_duplicate_or_reorder_messages(
    cluster: MixedVersionCluster,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    stage_s: float,
    pause_s: float,
) -> None:
    """`stage_s` is the delay between upgrades, and `pause_s` that between a client's calls."""
    programs = Programs(cluster, tmp_path / "programs", pause_s)
    for id in ("n1", "n2", "n3"):
        time.sleep(stage_s)
        replace(cluster, id, kill=id == "n2")
    time.sleep(stage_s)
    seen = programs.end()
    for name, code in (("old", tmp_path / "earlier"), ("new", ROOT)):
        assert all(Path(file).is_relative_to(code) for file in seen[name]["code"])
    assert_nothing_is_lost(seen)
    with Client(cluster.url) as client:
        counted = sum(program["counted"] for program in seen.values())
        assert client.results.increment(traffic.COUNTER, 0) == counted
    pauses = {
        name: max(after - before for before, after in pairwise(program["confirmed"]))
        for name, program in seen.items()
    }
    with capsys.disabled():
        said = ", ".join(f"{pause:.1f} s of the {name} client" for name, pause in pauses.items())
        print(f"\nlongest pause between two confirms: {said}")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_held_upgrade_and_its_rollback_lose_nothing_under_load(cluster, tmp_path):
    finalize(cluster, tmp_path)
    with Client(cluster.url) as client:
        has_new_level = client.io_thread().core.feature < NEWEST
    programs = Programs(cluster, tmp_path / "programs", 0.05)
    cluster.settings |= {"RAFTMQ_HOLD_UPGRADES": "true", "RAFTMQ_REPLAY_COMMANDS_MAX": "50"}
    for id in ("n1", "n2", "n3"):
        replace(cluster, id, kill=id == "n2")
    words = ["status", "--url", cluster.nodes[0].http_url]
    if has_new_level:
        eventually(
            lambda: "not finalized" in CliRunner().invoke(cli, words).output, READY_S, "a hold"
        )
        with Client(cluster.url) as client, pytest.raises(PreconditionFailed, match="finalized"):
            client.call(lambda seq: PurgeResults(seq, 1, 1), None)
    time.sleep(2)  # without the hold, this would be enough to finalize the upgrade
    del cluster.settings["RAFTMQ_HOLD_UPGRADES"]
    for id in ("n1", "n2", "n3"):
        replace(cluster, id, kill=id == "n3", code=tmp_path / "earlier")
    assert_nothing_is_lost(programs.end())


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_old_and_new_cli_can_back_up_mixed_cluster(
    cluster: MixedVersionCluster, tmp_path: Path
) -> None:
    with Client(cluster.url) as client:
        for number in range(30):
            client.declare_queue(f"q{number}")
            client.publish(b"%d" % number, "", f"q{number}")
    replace(cluster, "n2", kill=False)
    eventually(lambda: any(v.role == "leader" for v in cluster.status("n2").shards), 60, "a shard")
    old, new, log = (tmp_path / name for name in ("old.backup", "new.backup", "log"))
    words = [sys.executable, "-m", "broker.cli", "backup", str(old), "--url", cluster.url]
    with log.open("wb") as output:
        code = cluster.run_earlier(words, tmp_path, output).wait(60)
    assert code == 0, log.read_text()
    done = raftmq("backup", new, "--every=1d", "--url", cluster.url, cwd=tmp_path, timeout_s=60.0)
    assert done.returncode == 0, done.stderr
    assert "not recorded" not in done.stderr
    for file in (old, new):
        assert verify_backup(file, lambda text: None).bodies == 30


class TaskSender(Publisher):
    """Sends tasks that append their number to a file, at a rate that a worker can sustain."""

    def __init__(self, url: str, file: Path) -> None:
        super().__init__(url, str(file))
        self._busy_until = 0.0

    def _publish(self, producer: Producer) -> None:
        options = {"task_id": f"task-{self.confirmed}", "ignore_result": False}
        record.apply_async((self._name, self.confirmed), producer=producer, **options)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_tasks_keep_running_during_upgrade_with_deploy_files(tmp_path: Path) -> None:
    """The worker runs the earlier version, and the producer runs the current one."""
    try:
        code = check_out(tmp_path / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))
    done = tmp_path / "done"
    with DeployedCluster(tmp_path / "cluster", code) as cluster, ExitStack() as stack:
        cluster.wait_ready()
        worker = cluster.start_worker(tmp_path / "worker.log")
        stack.callback(worker.kill)
        with TaskSender(cluster.url, done) as sender:

            def go_on() -> None:
                goal = sender.confirmed + 5
                eventually(lambda: len(lines_of(done)) > goal, READY_S, "more tasks")

            go_on()
            for node in cluster.nodes:
                url = f"raftmq://{node.address}"
                words = ["--url", url, "cluster", "check-stop", node.id, "--wait", "60s"]
                said = CliRunner().invoke(cli, words)
                assert said.exit_code == 0, said.output
                cluster.upgrade(node)
                go_on()
            assert "can stop" in cluster.run_pre_stop(cluster.nodes[0])
        eventually(lambda: len(lines_of(done)) >= sender.confirmed, READY_S, "the last task")
        worker.terminate()
        assert worker.wait(READY_S) == 0
        with Client(cluster.url) as client:
            keys = (f"celery-task-meta-task-{n}" for n in range(sender.confirmed))
            assert {json.loads(each)["status"] for each in client.results.get_many(keys)} == {
                "SUCCESS"
            }
    assert sorted(int(number) for number, _ in lines_of(done)) == list(range(sender.confirmed))
    log = (tmp_path / "worker.log").read_text()
    assert not re.findall(r".*(?:ERROR|CRITICAL|Traceback).*", log)
