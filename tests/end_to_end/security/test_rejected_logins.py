"""Tests that workers and schedulers outlast a cluster that has started without its users."""

import json
import subprocess
import sys

import pytest
from celery import Celery

from broker.client import Client
from tests.support.celery_app import CONFIGURATION, URL, hold, record
from tests.support.celery_worker import Worker, lines_of
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import ROOT, Cluster, eventually, python_environment

pytestmark = pytest.mark.slow

WAIT_S = 60.0
REJECTION = "user 'shop' does not exist"


@pytest.fixture
def cluster(tmp_path):
    trust = Authority(tmp_path / "ca").issue("n1", "127.0.0.1")
    with Cluster(tmp_path, 1, settings=secured_by(trust)) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def url(cluster):
    place = f"{cluster.nodes[0].address}//?ca={cluster.settings['RAFTMQ_TLS_CA']}"
    with Client(f"raftmqs://admin:{PASSWORD}@{place}") as admin:
        return f"raftmqs://shop:{admin.add_user('shop', {'/': 'app'})}@{place}"


def restart_on(cluster, directory):
    (node,) = cluster.nodes
    cluster.kill(node)
    node.data_dir = node.directory / directory
    cluster.restart(node)
    cluster.wait_ready()


@pytest.mark.parametrize(
    "pool",
    ["prefork", *(pytest.param(each, marks=pytest.mark.long) for each in ("solo", "gevent"))],
)
def test_worker_keeps_its_task_until_the_data_is_back(cluster, url, tmp_path, pool):
    lines, release = tmp_path / "lines", tmp_path / "release"
    settings = {"result_backend": url, "task_ignore_result": False}
    with (
        Worker(url, tmp_path, pool=pool, configuration=settings) as worker,
        Celery(broker=url, set_as_current=False) as app,
    ):
        worker.wait_ready()
        then = app.signature(record.name, (str(lines), 2), immutable=True)
        app.send_task(hold.name, (str(lines), 1, str(release)), link=then)
        eventually(lines.exists, WAIT_S, "the task to start")
        restart_on(cluster, "empty")
        release.touch()
        eventually(lambda: REJECTION in worker.log(), WAIT_S, "the rejection to be logged")
        restart_on(cluster, "data")
        eventually(lambda: worker.log().count(" succeeded in ") == 2, WAIT_S, "both results")
        assert lines_of(lines) == [["1", "begins"], ["1", "ends"], ["2", "w1@test"]]


@pytest.mark.long
def test_rejected_worker_still_shuts_down(cluster, url, tmp_path):
    with Worker(url, tmp_path) as worker:
        worker.wait_ready()
        restart_on(cluster, "empty")
        eventually(lambda: REJECTION in worker.log(), WAIT_S, "the rejection to be logged")
        assert worker.stop(WAIT_S) == 0


@pytest.mark.long
@pytest.mark.parametrize("scheduler", ["raftmq", "celery.beat:Scheduler"])
def test_scheduler_continues_when_the_data_is_back(cluster, url, tmp_path, scheduler):
    log = tmp_path / "beat.log"
    log.touch()
    settings = {"beat_schedule": {"tick": {"task": record.name, "args": ["", 1], "schedule": 1}}}
    command = [sys.executable, "-m", "celery", "-A", "tests.support.celery_app", "beat"]
    with subprocess.Popen(
        [*command, "-S", scheduler, "--logfile", log, "--loglevel", "DEBUG"],
        cwd=ROOT,
        env=python_environment(**{URL: url, CONFIGURATION: json.dumps(settings)}),
    ) as beat:
        try:
            eventually(lambda: " sent. id" in log.read_text(), WAIT_S, "the first run")
            restart_on(cluster, "empty")
            eventually(lambda: REJECTION in log.read_text(), WAIT_S, "the rejection to be logged")
            sent = log.read_text().count(" sent. id")
            restart_on(cluster, "data")
            eventually(lambda: log.read_text().count(" sent. id") > sent + 1, WAIT_S, "more runs")
        finally:
            beat.kill()
            print(log.read_text())
