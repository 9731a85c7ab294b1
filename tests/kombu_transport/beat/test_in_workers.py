"""Tests of the scheduler that real workers elect among themselves."""

import os
import signal
import uuid
from contextlib import ExitStack, closing
from datetime import datetime
from types import SimpleNamespace

import pytest
from celery import Celery

from broker.client import Election
from kombu_transport import schedules
from kombu_transport.beat import RaftMQScheduler
from kombu_transport.worker.bootsteps.beat_thread import STOP_TIMEOUT_S, BeatThread
from tests.kombu_transport.beat.beat_app import LINES
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

SOON_S = 30.0
ACTIVE = "beat: active"
GREEN_SHUTDOWN_S = 5.0
"""Time that Celery needs to stop a gevent worker: two polls of 2 s and one of 1 s."""


@pytest.fixture
def app(single):
    name = f"beat-{uuid.uuid4().hex}"
    with Celery(name, broker=single.url, backend=single.url, set_as_current=False) as app:
        yield app


@pytest.fixture
def start_worker(app, single, tmp_path):
    def start(name, pool, setting, *words, entries=None):
        worker = Worker(
            single.url,
            tmp_path,
            name=name,
            pool=pool,
            queue=app.main,
            application="tests.kombu_transport.beat.beat_app",
            configuration={
                "raftmq_beat": setting,
                "beat_schedule": entries or {},
                "task_default_queue": app.main,
                "result_backend": single.url,
                "task_ignore_result": False,
            },
            arguments=("--without-gossip", *words),
            environment={LINES: str(tmp_path / "lines")},
        )
        return stack.enter_context(worker)

    with ExitStack() as stack:
        yield start


@pytest.mark.smoke
def test_running_worker_follows_changes_to_the_schedule(app, start_worker, tmp_path):
    worker = start_worker("only", "solo", {"in_workers": True, "name": app.main})
    eventually(lambda: ACTIVE in worker.log(), SOON_S, "the election")

    def notes():
        return [line[0] for line in lines_of(tmp_path / "lines")]

    schedules(app).set("entry", 1, app.signature("note", ["added"]))
    eventually(lambda: "added" in notes(), SOON_S, "a run of the new entry")
    schedules(app).set("entry", 1, app.signature("note", ["changed"]))
    eventually(lambda: "changed" in notes(), SOON_S, "a run of the changed entry")
    schedules(app).delete("entry")


@pytest.mark.timing
@pytest.mark.parametrize(
    "pool",
    ["solo", *(pytest.param(each, marks=pytest.mark.long) for each in ("prefork", "gevent"))],
)
def test_warm_shutdown_hands_over_without_waiting_for_a_timeout(app, start_worker, pool):
    timeout_s = STOP_TIMEOUT_S
    if pool == "gevent":
        pytest.importorskip(pool)
        timeout_s += GREEN_SHUTDOWN_S
    setting = {"in_workers": True, "name": app.main, "ttl": 10 * SOON_S}
    stored = schedules(app)
    stored.set("manual", "@yearly", app.signature("note", ["manual"]))
    active = start_worker("active", pool, setting)
    assert stored.run("manual").get(SOON_S) is None
    standby, successor = (start_worker(name, pool, setting) for name in ("standby", "successor"))
    for worker in (standby, successor):
        worker.wait_ready()
    for worker in (standby, active):
        assert worker.stop(timeout_s) == 0
        assert "ERROR" not in worker.log()
    assert stored.run("manual").get(SOON_S) is None
    assert [each.log().count(ACTIVE) for each in (active, standby, successor)] == [1, 0, 1]


@pytest.mark.long
def test_each_run_is_sent_once_when_workers_are_suspended_and_killed(app, start_worker, tmp_path):
    def runs():
        return sorted({(due, id) for _, due, id in lines_of(tmp_path / "lines")})

    def wait_for_run():
        count = len(runs())
        eventually(lambda: len(runs()) > count, SOON_S, "another run")

    setting = {"in_workers": True, "name": app.main, "ttl": 1.5}
    first = start_worker("first", "prefork", setting)
    eventually(lambda: ACTIVE in first.log(), SOON_S, "the election")
    second = start_worker("second", "solo", setting)
    schedules(app).set("often", 1, app.signature("note", ["often"]), overlap="allow")
    second.wait_ready()
    wait_for_run()
    os.kill(first.process.pid, signal.SIGSTOP)
    eventually(lambda: ACTIVE in second.log(), SOON_S, "the first takeover")
    os.kill(first.process.pid, signal.SIGCONT)
    eventually(lambda: "after losing" in first.log(), SOON_S, "the loss of the lock")
    second.kill()
    eventually(lambda: first.log().count(ACTIVE) == 2, SOON_S, "the second takeover")
    wait_for_run()

    def is_complete():
        times = [datetime.fromisoformat(due) for due, _ in runs()]
        return [(each - times[0]).total_seconds() for each in times] == list(range(len(times)))

    eventually(is_complete, SOON_S, "one run for each second")


def test_worker_stops_if_another_application_has_its_schedulers_name(app, start_worker):
    app.tasks.clear()  # the shared tasks of other tests
    app.conf.beat_schedule = {"hourly": {"task": "other.report", "schedule": 3600}}
    own = {"hourly": {"task": "note", "schedule": 3600}}
    with closing(RaftMQScheduler(app)) as active:
        active.tick()
        worker = start_worker("second", "solo", {"in_workers": True, "name": app.main}, entries=own)
        assert worker.process.wait(SOON_S) == 1
    assert "Give each application its own name" in worker.log()


@pytest.mark.parametrize(
    ("setting", "words", "message"),
    [
        ({"in_workers": "yes"}, (), "raftmq_beat: option 'in_workers' must be of type bool"),
        ({"in_worker": True}, (), "raftmq_beat has no option 'in_worker'"),
        ({"in_workers": True}, ("-B",), "would send each periodic task twice; remove -B"),
    ],
)
def test_unusable_in_workers_stops_the_worker(start_worker, setting, words, message):
    worker = start_worker("invalid", "prefork", setting, *words)
    assert worker.process.wait(SOON_S) != 0
    assert message in worker.log()


@pytest.mark.parametrize("scheduler", ["raftmq", "kombu_transport.beat:RaftMQScheduler"])
def test_in_workers_allows_an_embedded_scheduler_that_joins_the_election(app, scheduler):
    app.conf.raftmq_beat = {"in_workers": True}
    assert BeatThread(None, beat=True).include_if(SimpleNamespace(app=app, scheduler=scheduler))


def test_scheduler_that_is_elected_during_shutdown_does_not_take_over(app, monkeypatch, caplog):
    app.conf.raftmq_beat = {"name": app.main}
    scheduler, campaign = RaftMQScheduler(app), Election.campaign

    def win_during_shutdown(election, timeout):
        leadership = campaign(election, SOON_S)
        scheduler.duties.withdraw()
        return leadership

    monkeypatch.setattr(Election, "campaign", win_during_shutdown)
    scheduler.tick()
    scheduler.close()
    assert [message for message in caplog.messages if message.startswith("beat:")] == []
