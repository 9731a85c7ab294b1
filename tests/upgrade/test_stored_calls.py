"""Tests that the unique tasks and outbox rows that 0.2.0 stored run after an upgrade."""

from __future__ import annotations

import sys

import pytest
from celery import Celery

from broker.testing.celery_worker import use_test_broker
from kombu_transport.outbox.sweeper import Sweeper
from tests.kombu_transport.app import unique_app as tasks
from tests.kombu_transport.app.unique_workers import SOON_S, runs, values, worker_of
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed
from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out

STORE = """
import math, sys
import sqlalchemy as sql
from celery import Celery
from sqlalchemy.orm import Session
from kombu_transport.outbox import outbox, outbox_table
from kombu_transport.outbox.relay import relay_of

url, database, page = sys.argv[1:]
app, engine = Celery("unique", broker=url), sql.create_engine(database)
for version in ("first", "second"):
    headers = {"x-unique-task": "page", "x-key": "north"}
    app.send_task("late", [page, version], task_id=version, headers=headers, countdown=2)
app.conf.raftmq_outbox = {"databases": [engine]}
outbox_table(sql.MetaData()).create(engine)
relay_of(app)._paused_until = math.inf
with Session(engine) as session, session.begin(), outbox(session):
    app.send_task("tests.kombu_transport.app.unique_app.echo", ["row"], task_id="row")
"""


@pytest.mark.slow
def test_stored_unique_calls_and_outbox_rows_run(tmp_path):
    try:
        code = check_out(tmp_path / "earlier", "04f39e71")
    except NoHistory as why:
        pytest.skip(str(why))
    page, database, log = str(tmp_path / "page"), f"sqlite:///{tmp_path}/shop.db", tmp_path / "log"
    (program := tmp_path / "store.py").write_text(STORE)
    with (
        MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster,
        entry_points_installed(tmp_path / "caller"),
        use_test_broker(tasks.app, cluster.url),
        Celery("unique", broker=cluster.url, set_as_current=False) as sweeping,
        log.open("wb") as output,
    ):
        cluster.wait_ready()
        command = [sys.executable, str(program), cluster.url, database, page]
        assert cluster.run_earlier(command, tmp_path, output).wait(60) == 0, log.read_text()
        cluster.kill("n1")
        cluster.earlier.clear()
        cluster.restart("n1")
        cluster.wait_ready()
        sweeping.conf.raftmq_outbox = {"databases": [database]}
        sweeper, results = (
            Sweeper(sweeping),
            [*map(tasks.app.AsyncResult, ("first", "second", "row"))],
        )
        with worker_of(cluster.url, tmp_path, pool="solo") as worker:
            eventually(lambda: sweeper.sweep() or results[2].ready(), SOON_S, "the row's task")
            assert (values(*results), runs(page)) == (["second", "second", "row"], ["second"])
            worker.kill()
