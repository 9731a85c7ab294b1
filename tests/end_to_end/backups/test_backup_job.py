"""Tests of scheduled backups into a directory, with real nodes."""

import os
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from broker.backup import directory
from broker.cli import cli
from broker.health.backups import backup_suggestions
from broker.wire.backups import JOBS_MAX
from tests.end_to_end.backups.backup_warning import expect_warning, run
from tests.end_to_end.http_calls import done
from tests.support.cluster import ROOT, Cluster, eventually

pytestmark = pytest.mark.slow
COPY = "RAFTMQ_BACKUP_COPY_COMMAND"


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "backups").mkdir()
    with Cluster(tmp_path / "c", nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def start_job(cluster, tmp_path):
    started = []

    def start(name, settings="", *options):
        file = tmp_path / "backup.env"
        file.write_text(f"RAFTMQ_URL={cluster.url}\nRAFTMQ_BACKUP_JOB={name}\n{settings}\n")
        words = [sys.executable, "-m", "broker.cli", "backup", "backups", "--every=1d", *options]
        env = {**os.environ, "RAFTMQ_ENV_FILE": str(file), "PYTHONPATH": str(ROOT)}
        job = subprocess.Popen(words, cwd=tmp_path, env=env, stderr=subprocess.PIPE, text=True)
        started.append(job)
        return job

    yield start
    for job in started:
        with job:
            job.kill()


def test_job_waits_for_the_cluster_and_retries_only_the_copy(cluster, start_job, tmp_path):
    old = tmp_path / "backups" / "n1-20200101T030000Z.backup"
    old.touch()
    old.with_name(f".{old.name}.1.part").touch()
    cluster.terminate(cluster.nodes[0])
    copy = f'{COPY}=mkdir out && exit 1; cp "$BACKUP_FILE" $TO'
    job = start_job("n1", f"RAFTMQ_BACKUP_KEEP=1\nTO=out\n{copy}", "--wait=2m", "--retries=1")
    assert "waiting for the cluster" in job.stderr.readline()
    cluster.restart(cluster.nodes[0])
    assert job.wait(120) == 0
    assert os.listdir(old.parent) == os.listdir(tmp_path / "out") != [old.name]
    expect_warning(cluster, "")


def test_success_is_recorded_after_a_node_restart(cluster, start_job, tmp_path):
    job = start_job("n1", f"{COPY}=echo >&2; until [ -e down ]; do sleep 0.1; done", "--retries=3")
    job.stderr.readline()
    (node,) = cluster.nodes
    cluster.terminate(node)
    (tmp_path / "down").touch()
    assert "was not recorded" in job.stderr.readline()
    cluster.restart(node)
    assert job.wait(120) == 0
    eventually(lambda: node.metric("raftmq_backup_last_success_timestamp_seconds"), 20, "a record")


def test_success_does_not_hide_a_failed_or_lost_copy(cluster, start_job):
    assert start_job("n1", f"{COPY}=false").wait(60) == 1
    assert start_job("n2").wait(60) == 0
    expect_warning(cluster, "job n1 failed")
    assert not backup_suggestions(cluster.status(cluster.nodes[0]).backup)
    start_job("n1").wait(60)
    expect_warning(cluster, "job n1 no longer has a copy command")
    done(cluster.nodes[0], "POST", "/cluster/backup/record", {"every_ms": 1000, "job": "n3"})
    assert not run(cluster, "cluster", "unwatch-backups", "--job=typo")
    run(cluster, "cluster", "unwatch-backups", "--job=n1")
    expect_warning(cluster, "job n3 is overdue")
    run(cluster, "cluster", "unwatch-backups", "--job=n3")
    expect_warning(cluster, "")
    assert "no backup job has a copy command" in run(cluster, "doctor")


def test_job_beyond_the_limit_replaces_the_oldest(cluster):
    names = [str(number) for number in range(JOBS_MAX + 1)]
    for name in names:
        done(cluster.nodes[0], "POST", "/cluster/backup/record", {"every_ms": 1000, "job": name})
    assert [job.name for job in cluster.status(cluster.nodes[0]).backup.jobs] == names[1:]


def test_interruption_is_not_recorded_as_a_failure(cluster, start_job):
    assert start_job("n1", f"{COPY}=kill $PPID; sleep 30").wait(60) == 130
    assert not cluster.status(cluster.nodes[0]).backup.jobs


def test_ignored_settings_fail_the_job_after_its_backup(cluster, start_job, tmp_path):
    names = ("RAFTMQ_BACKUP_COPY_CMD", "RAFTMQ_RETENTION", "COPY_COMMAND")
    lines = [*(f"{name}=hunter2" for name in names), f'{COPY}="cp "$BACKUP_FILE" hunter2"']
    _, log = start_job("n1", "\n".join(lines)).communicate(timeout=60)
    assert all(f": {name} is " in log for name in (*names, COPY)) and "hunter2" not in log
    assert os.listdir(tmp_path / "backups")
    expect_warning(cluster, "settings was ignored")


@pytest.mark.parametrize(
    "setting", ["KEPP=30", "KEEP=30d", "COPY_TIMEOUT=7200", "JOB=a/b", "COPY_COMMAND=' '"]
)
def test_bad_setting_is_recorded_and_deletes_nothing(cluster, start_job, tmp_path, setting):
    for day in range(10, 20):
        (tmp_path / "backups" / f"raftmq-202001{day}T030000Z.backup").touch()
    job = start_job("raftmq", f"RAFTMQ_BACKUP_{setting}")
    _, log = job.communicate(timeout=60)
    assert job.returncode == 1 and f"line 3: RAFTMQ_BACKUP_{setting.split('=')[0]} is" in log
    assert len(os.listdir(tmp_path / "backups")) == 11
    expect_warning(cluster, "settings was ignored")


def test_low_disk_space_fails_the_backup_and_deletes_nothing(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(directory, "RESERVE_SHARE", 1)
    monkeypatch.setattr(directory, "RESERVE_BYTES_MAX", shutil.disk_usage(tmp_path).total)
    monkeypatch.setattr("signal.signal", lambda *_: None)  # keep pytest's handlers
    old = tmp_path / "backups" / "raftmq-20200101T030000Z.backup"
    old.touch()
    result = CliRunner().invoke(cli, ["backup", str(old.parent), "--keep=1", "--url", cluster.url])
    assert "of the disk free" in result.output and os.listdir(old.parent) == [old.name]
