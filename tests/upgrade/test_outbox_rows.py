"""Tests that the current version sends the outbox rows that each release has stored.

Run this module to archive a release's SQLite database:

    python -m tests.upgrade.test_outbox_rows COMMIT
"""

import lzma
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from celery import Celery

from broker.client import Client
from broker.testing.celery_worker import use_test_broker
from kombu_transport.outbox.sweeper import Sweeper
from tests.kombu_transport.app import unique_app as tasks
from tests.kombu_transport.app.unique_workers import values, worker_of
from tests.support.cluster import Cluster, python_environment
from tests.support.entry_points import entry_points_installed
from tests.upgrade.earlier import RELEASES, V0_2, check_out
from tests.upgrade.fill import YEAR_2100_MS
from tests.upgrade.rolling import oldest_and_latest

STORE = """
import math, sys
from datetime import datetime, timezone
import sqlalchemy as sql
from celery import Celery
from sqlalchemy.orm import Session
from kombu_transport.outbox import outbox, outbox_table
from kombu_transport.outbox.relay import relay_of

ECHO = "tests.kombu_transport.app.unique_app.echo"
app, engine = Celery("unique", broker="raftmq://127.0.0.1:1"), sql.create_engine(sys.argv[1])
app.conf.raftmq_outbox = {"databases": [engine]}
outbox_table(sql.MetaData()).create(engine)
relay_of(app)._paused_until = math.inf
with Session(engine) as session, session.begin(), outbox(session):
    app.send_task(ECHO, ["Zo\\u00eb"], task_id="plain", priority=5, headers={"x-key": "north"})
    (app.signature(ECHO, [[1, 2]]) | app.signature(ECHO, task_id="second step")).delay()
    eta = datetime(2100, 1, 1, tzinfo=timezone.utc)
    app.send_task(ECHO, ["in 2100"], queue="later", eta=eta)
"""


def archive_of(commit: str) -> Path:
    return Path(__file__).with_name(f"outbox-{commit}.sqlite.xz")


@pytest.mark.slow
@pytest.mark.parametrize("release", oldest_and_latest(RELEASES[RELEASES.index(V0_2) :]))
def test_released_rows_are_sent_and_run(release, tmp_path):
    (database := tmp_path / "shop.db").write_bytes(
        lzma.decompress(archive_of(release).read_bytes())
    )
    with (
        Cluster(tmp_path / "cluster", nodes=1, shards=2) as cluster,
        entry_points_installed(tmp_path / "caller"),
        use_test_broker(tasks.app, cluster.url),
        Celery("unique", broker=cluster.url, set_as_current=False) as sweeping,
    ):
        cluster.wait_ready()
        sweeping.conf.raftmq_outbox = {"databases": [f"sqlite:///{database}"]}
        Sweeper(sweeping).sweep()
        with Client(cluster.url) as client:
            (later,) = client.browse("later", "scheduled").messages
        assert YEAR_2100_MS - 60_000 <= later.due_ms <= YEAR_2100_MS
        with worker_of(cluster.url, tmp_path, pool="solo") as worker:
            assert values(*map(tasks.app.AsyncResult, ("plain", "second step"))) == ["Zoë", [1, 2]]
            worker.kill()


def create_archive(commit: str) -> None:
    with tempfile.TemporaryDirectory(prefix="raftmq-outbox-") as name:
        folder = Path(name)
        environment = python_environment(PYTHONPATH=str(check_out(folder / "code", commit)))
        words = [sys.executable, "-c", STORE, "sqlite:///shop.db"]
        subprocess.run(words, cwd=folder, env=environment, check=True)
        archive_of(commit).write_bytes(lzma.compress((folder / "shop.db").read_bytes()))


if __name__ == "__main__":
    create_archive(*sys.argv[1:])
