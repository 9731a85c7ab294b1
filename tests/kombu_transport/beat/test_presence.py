"""Tests of the warning about a stopped scheduler of any kind, with real scheduler processes."""

import json
import subprocess
import sys
import threading
from contextlib import ExitStack, closing

import pytest
from celery import Celery
from celery.beat import Scheduler

from broker.actions.tasks.list_schedules import ListSchedule, ListScheduleWarnings
from broker.actions.tasks.schedule_entries import ForgetSchedule, PauseEntry
from broker.client import Client, scheduler_presence
from broker.client.scheduler_presence import Presence, read_presences, record_presence
from broker.errors import NotFound
from kombu_transport.beat import presence
from tests.end_to_end.http_calls import client_of
from tests.kombu_transport.beat.beat_app import LINES
from tests.kombu_transport.beat.support import make_late, scheduler_of
from tests.support.celery_app import CONFIGURATION, URL
from tests.support.celery_worker import WORKERS
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually, python_environment
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

APP = "tests.kombu_transport.beat.beat_app"
DJANGO = "tests.kombu_transport.django_support.django_beat_project"
WORKER = "worker --pool solo --without-mingle --without-gossip"
ENTRY = {"task": "shop.total", "schedule": 3600}
OTHER = Presence(0, "web1:7", "DatabaseScheduler")
CANNOT_REPORT = "cannot report that this scheduler is running"


@pytest.fixture
def url(single, tmp_path):
    return f"{single.url.rstrip('/')}/{tmp_path.name}"


@pytest.fixture
def client(url):
    with Client(url) as client:
        yield client


@pytest.fixture
def start(tmp_path):
    def start(url, words, app=APP, **settings):
        variables = {URL: url, "BROKER": url, LINES: str(tmp_path / "lines")}
        env = python_environment(**variables, **{CONFIGURATION: json.dumps(settings)})
        if app == DJANGO and not (tmp_path / "beat.sqlite3").exists():
            subprocess.run([sys.executable, "-m", app, "{}"], cwd=tmp_path, env=env, check=True)
        command = [sys.executable, "-m", "celery", "-A", app, *words.split(), "-l", "INFO"]
        with (tmp_path / "log").open("ab") as log:
            process = WORKERS.start(command, cwd=tmp_path, env=env, output=log)
        stack.callback(stop, process)
        return process

    with ExitStack() as stack:
        yield start
    print((tmp_path / "log").read_text())


def stop(process):
    if process.poll() is None:
        process.terminate()
    return process.wait(20)


def warnings(client):
    return [each.text for each in ListScheduleWarnings().act(client)]


def skip_five_minutes(client, name):
    assert client.results.delete(f"celery-beat:recent:{name}")


def wait_for_report(client):
    def recent():
        return [name for name, each in read_presences(client.results).items() if each.is_recent]

    return eventually(recent, 40, "the scheduler's report")[0]


def check_absence(client, name, kind):
    assert warnings(client) == []
    skip_five_minutes(client, name)
    (warning,) = ListScheduleWarnings().act(client)
    assert warning.text.startswith(f"No scheduler has run for {name} in virtual host")
    assert f"was {kind} on " in warning.text and "schedule forget" in warning.advice
    (view,) = ListSchedule().act(client).schedulers
    assert view.is_absent and view.can_be_forgotten
    ForgetSchedule(name).act(client)
    assert warnings(client) == ListSchedule().act(client).schedulers == []
    with pytest.raises(NotFound):
        ForgetSchedule(name).act(client)


@pytest.mark.parametrize(
    ("app", "words", "kind"),
    [
        (APP, "beat", "PersistentScheduler"),
        (DJANGO, "beat -S django", "DatabaseScheduler"),
        long_case(APP, "beat -S celery.beat:Scheduler", "Scheduler"),
        long_case(APP, f"{WORKER} -B", "PersistentScheduler"),
        long_case(APP, f"{WORKER} -B --pool prefork -c 1", "PersistentScheduler"),
    ],
)
def test_other_scheduler_is_missed_until_it_is_forgotten(url, client, start, app, words, kind):
    process = start(url, words, app)
    name = wait_for_report(client)
    assert client.locks.list("celery-beat").locks == []
    (view,) = ListSchedule().act(client).schedulers
    assert (view.other, view.is_absent) == (kind, False) and "needs -S raftmq" in view.sentence
    assert stop(process) == 0
    check_absence(client, name, kind)


@pytest.mark.long
@pytest.mark.parametrize("words", ["beat", "beat -S kombu_transport.beat:RaftMQScheduler", WORKER])
def test_next_scheduler_of_any_kind_clears_the_warning(url, client, start, words):
    record_presence(client.results, "shop", OTHER)
    skip_five_minutes(client, "shop")
    process = start(url, words, raftmq_beat={"name": "shop", "in_workers": words == WORKER})
    assert wait_for_report(client) == "shop"
    eventually(lambda: read_presences(client.results)["shop"].at_ms, 10, "the rest of the report")
    assert stop(process) == 0
    check_absence(client, "shop", "PersistentScheduler" if words == "beat" else "RaftMQScheduler")


def test_scheduler_that_hangs_stops_reporting(url, client, monkeypatch):
    monkeypatch.setattr(presence, "REPORT_S", 0.2)
    monkeypatch.setattr(presence, "RETRY_S", 0.05)
    monkeypatch.setattr(scheduler_presence, "ABSENT_S", 0.5)
    may_tick, is_over = threading.Event(), threading.Event()

    class Blocking(Scheduler):
        def tick(self):
            return may_tick.wait() and 0.05

    def run():
        presence.start_presence(scheduler := Blocking(app, lazy=True))
        while not is_over.wait(scheduler.tick()):
            pass

    with Celery("shop", broker=url, set_as_current=False) as app, ExitStack() as stack:
        (thread := threading.Thread(target=run)).start()
        for step in (thread.join, may_tick.set, is_over.set):
            stack.callback(step)
        for _ in range(2):
            may_tick.set()
            wait_for_report(client)
            may_tick.clear()
            eventually(lambda: warnings(client), 10, "the warning")


def test_report_expires_by_the_clock_of_the_cluster(client, monkeypatch):
    record_presence(client.results, "shop", OTHER)
    assert warnings(client) == []
    monkeypatch.setattr(scheduler_presence, "ABSENT_S", 0.1)
    record_presence(client.results, "shop", OTHER)
    eventually(lambda: warnings(client), 10, "the warning")


def test_switch_between_kinds_of_scheduler_causes_no_warning(url, client):
    record_presence(client.results, "shop", OTHER)
    skip_five_minutes(client, "shop")
    with closing(scheduler_of(url, "shop", a=ENTRY)):  # it has yet to report
        assert warnings(client) == []
        record_presence(client.results, "shop", OTHER)
        make_late(client, "a", 600)
        assert len(warnings(client)) == len(ListSchedule().act(client).entries) == 1
    assert warnings(client) == ListSchedule().act(client).entries == []


def test_application_with_another_scheduler_does_not_make_entries_ambiguous(url, client):
    scheduler_of(url, "shop", a=ENTRY).close()
    record_presence(client.results, "blog", OTHER)
    assert PauseEntry("a").act(client).app == "shop"


@pytest.mark.long
def test_scheduler_runs_and_stops_although_it_cannot_report(start, tmp_path):
    settings = secured_by(Authority(tmp_path / "ca").issue("node", "127.0.0.1"))
    with Cluster(tmp_path / "cluster", nodes=1, settings=settings) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            client.add_user("looker", {"/": "monitor"}, "right")
        url = f"raftmq://looker:right@{cluster.nodes[0].address}//"

        def check_runs(failures):
            process = start(url, "beat --max-interval 1")
            log = tmp_path / "log"
            eventually(lambda: log.read_text().count(CANNOT_REPORT) == failures, 40, "the failure")
            assert process.poll() is None and stop(process) == 0
            assert "Traceback" not in log.read_text()

        check_runs(1)
        cluster.kill(cluster.nodes[0])
        check_runs(2)


@pytest.mark.long
def test_scheduler_reports_again_after_an_outage(start, tmp_path):
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.wait_settled()
        cluster.kill(cluster.nodes[0])
        start(cluster.url, "beat")
        eventually(lambda: CANNOT_REPORT in (tmp_path / "log").read_text(), 40, "the failure")
        cluster.restart(cluster.nodes[0])
        cluster.wait_ready()
        with Client(cluster.url) as client:
            wait_for_report(client)
