"""Tests of the record of backups and its warning, with real nodes."""

import json

import pytest
from click.testing import CliRunner

from broker.cli import cli
from tests.end_to_end.backups.backup_warning import CHECK, expect_warning, run
from tests.end_to_end.http_calls import ADMIN, ask, basic, client_of
from tests.end_to_end.storage.disks import restored, resume
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.support.receiver import Receiver

FAST = {"RAFTMQ_WEBHOOK_CHECK_MS": "30", "no_proxy": "*"}


def back_up(cluster, file, *options):
    cwd = cluster.nodes[0].data_dir.parent
    return raftmq("backup", file, *options, "--url", cluster.url, cwd=cwd, timeout_s=60.0)


@pytest.mark.slow
def test_only_regular_backups_raise_and_clear_the_warning(tmp_path):
    file, copy = tmp_path / "it's a.backup", tmp_path / "copy"
    with Cluster(tmp_path / "c", nodes=1, settings=FAST) as cluster, Receiver() as receiver:
        cluster.wait_settled()
        run(cluster, "webhook", "set", input=receiver.url)
        assert back_up(cluster, file, "--copy-command=exit 3").returncode == 1
        assert "no backup has been recorded" in run(cluster, "doctor")
        expect_warning(cluster, "")

        file.unlink()
        failed = back_up(cluster, file, "--every=1d", "--copy-command=exit 3")
        assert failed.returncode == 1 and "exited with 3" in failed.stderr and file.exists()
        expect_warning(cluster, "copy command failed. Last success: none")
        eventually(lambda: CHECK in str([each.message for each in receiver.requests]), 20, CHECK)
        assert back_up(cluster, file).returncode == 0
        expect_warning(cluster, "copy command failed. Last success: 2")

        back_up(cluster, file, "--every=1d", f'--copy-command=cp "$BACKUP_FILE" {copy}')
        assert copy.read_bytes() == file.read_bytes()
        expect_warning(cluster, "")

        back_up(cluster, file, "--every=1s", "--copy-command=true")
        expect_warning(cluster, "is overdue")
        assert json.loads(run(cluster, "cluster", "unwatch-backups", "--json")) == {"done": 1}
        expect_warning(cluster, "")
        assert cluster.nodes[0].metric("raftmq_backup_last_success_timestamp_seconds") > 0


@pytest.mark.slow
def test_only_an_admin_changes_the_record(tmp_path):
    settings = secured_by(Authority(tmp_path / "ca").issue("node", "127.0.0.1"))
    with Cluster(tmp_path / "c", nodes=1, settings=settings) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            client.add_user("ann", {"*": "operator"}, "right")
        for verb, login, body, code in (
            ("record", basic("ann"), {"every_ms": 0}, 403),
            ("unwatch", basic("ann"), {}, 403),
            ("record", ADMIN, {"every_ms": -1}, 400),
            ("record", ADMIN, {"every_ms": 1000, "failure": "x" * 201}, 400),
            ("record", ADMIN, {"every_ms": 1000, "failure": "x" * 200}, 200),
            ("unwatch", ADMIN, {}, 200),
        ):
            assert ask(cluster.nodes[0], f"/cluster/backup/{verb}", login, "POST", body)[0] == code


@pytest.mark.long
def test_warning_survives_failover_and_restart_but_not_a_restore(tmp_path):
    file = tmp_path / "shop.backup"
    with Cluster(tmp_path / "old") as old:
        old.wait_settled()
        assert back_up(old, tmp_path / "missing" / "file", "--every=1d").returncode == 1
        old.kill(old.leader_of(0))
        assert "warning" not in back_up(old, file).stderr
        expect_warning(old, "no file was written")
        for node in old.running:
            old.terminate(node)
        for node in old.nodes:
            old.restart(node)
        old.wait_ready()
        expect_warning(old, "no file was written")
        kill = "kill -9 " + " ".join(str(old.status(node).pid) for node in old.nodes)
        unrecorded = back_up(old, file, "--every=1d", "--copy-command", kill)
        assert unrecorded.returncode == 0 and "was not recorded" in unrecorded.stderr
    with restored(file, tmp_path / "new", 1) as new:
        resume(new)
        new.wait_settled()
        expect_warning(new, "")
        assert "the last backup was at" in run(new, "doctor")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--every=24"], "needs a unit"),
        (["--every=0s"], "between 1 second and 366 days"),
        (["--every=367d"], "between 1 second and 366 days"),
        (["--every=daily"], "not a valid duration"),
        (["--copy-command= "], "must not be empty"),
        (["--keep=3"], "needs an existing directory"),
        (["--job=../n1"], "limited to 64 letters"),
        (["--copy-timeout=5"], "needs a unit"),
        (["--every=1d", "--copy-timeout=5"], "needs a unit"),
        (["--verify", "--every=1d"], "cannot be combined"),
    ],
)
def test_invalid_options_are_rejected_before_the_backup(tmp_path, options, error):
    result = CliRunner().invoke(cli, ["backup", str(tmp_path / "file"), *options])
    assert result.exit_code and error in f"{result.output}{result.exception}"
