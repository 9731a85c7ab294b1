"""Tests of the scheduler's support for Celery's hooks, its scaling and its warnings."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import BaseSchedule, crontab, schedule
from kombu.exceptions import OperationalError

from broker.actions.tasks.list_schedules import ListOverdue, ListSchedule
from broker.client import Client
from kombu_transport.beat import RaftMQScheduler
from kombu_transport.beat import scheduler as beat_module
from kombu_transport.beat.queue import DueQueue
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat
from tests.support.cluster import Cluster, python_environment

START = datetime(2020, 1, 6, 12, tzinfo=UTC)


def at(*seconds: int) -> list[datetime]:
    return [START + timedelta(seconds=each) for each in seconds]


def unless_paused(now: datetime, answer: Any) -> Any:
    return (False, 5) if 15 <= (now - START).total_seconds() < 45 else answer


class PausingSchedule(schedule):  # type: ignore[misc]
    def is_due(self, last_run_at: datetime) -> Any:
        return unless_paused(self.now(), super().is_due(last_run_at))


class PausingEntry(ScheduleEntry):  # type: ignore[misc]
    def is_due(self) -> Any:
        return unless_paused(self.app.now(), super().is_due())


class WithPausingEntries(RaftMQScheduler):
    Entry = PausingEntry


class PausingScheduler(RaftMQScheduler):
    def is_due(self, entry: Any) -> Any:
        return unless_paused(self.app.now(), super().is_due(entry))


class WithoutEstimate(BaseSchedule):  # type: ignore[misc]
    def is_due(self, last_run_at: datetime) -> Any:
        return unless_paused(self.now(), (self.now() - last_run_at >= timedelta(seconds=10), 5))


@pytest.mark.parametrize(
    ("kind", "every"),
    [
        (RaftMQScheduler, PausingSchedule(10)),
        (RaftMQScheduler, WithoutEstimate()),
        (WithPausingEntries, 10),
        (PausingScheduler, 10),
    ],
    ids=["schedule", "no estimate", "entry", "scheduler"],
)
def test_overridden_is_due_controls_when_task_is_sent(
    single: Cluster, kind: Any, every: Any
) -> None:
    with SimulatedBeat(single.url, START, {"job": every}) as beat, beat.client() as client:
        beat.start(kind)
        beat.run_until(*at(40))
        (entry,) = ListSchedule().act(client).entries
        assert (entry.next_ms, entry.is_overdue) == (None, False)
        assert ListOverdue().act(client), "by the real clock, it has not been polled for years"
        beat.run_until(*at(60))
        assert (beat.sent["job"], len(beat.queued())) == (at(10, 45, 55), 3)


@pytest.mark.parametrize(("delay", "runs"), [(20, (0, 20, 40)), (float("inf"), (0,))])
def test_is_due_is_not_polled_before_returned_delay(
    single: Cluster, delay: float, runs: tuple[int, ...]
) -> None:
    class AlwaysDue(BaseSchedule):  # type: ignore[misc]
        def is_due(self, last_run_at: datetime) -> Any:
            return True, delay

    with SimulatedBeat(single.url, START, {"job": AlwaysDue()}, beat_max_loop_interval=5) as beat:
        beat.start()
        beat.run_until(*at(45))
    assert beat.sent["job"] == at(*runs)


def test_run_triggered_by_custom_is_due_is_queued_once_despite_crash(
    single: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SimulatedBeat(single.url, START, {"job": WithoutEstimate()}) as beat:
        first = beat.start()
        beat.run_until(*at(5))
        monkeypatch.setattr(first.records, "save", lambda *_: None)
        beat.run_until(*at(12))
        beat.start()
        beat.run_until(*at(13))
        assert (beat.sent["job"], len(beat.queued())) == (at(10, 12), 1)


@pytest.mark.parametrize("answer", [lambda: 1 / 0, lambda: (False, None), lambda: (False, 0)])
def test_faulty_is_due_does_not_stop_other_entries(single: Cluster, answer: Any) -> None:
    class Faulty(BaseSchedule):  # type: ignore[misc]
        def is_due(self, last_run_at: datetime) -> Any:
            return answer()

    with SimulatedBeat(single.url, START, {"faulty": Faulty(), "job": 1}) as beat:
        beat.start()
        beat.run_until(*at(2))
    assert beat.sent == {"faulty": [], "job": at(1, 2)}


def test_apply_entry_wrapper_sees_each_run_and_adds_headers(
    single: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, numbers = Scheduler.apply_entry, iter(range(10))

    def monitored(*args: Any, **kwargs: Any) -> None:
        _, entry = args  # as Sentry unpacks them
        if (number := next(numbers)) == 1:
            raise RuntimeError("the monitor is broken")
        entry.options["headers"]["check-in"] = number
        original(*args, **kwargs)

    monkeypatch.setattr(Scheduler, "apply_entry", monitored)
    with SimulatedBeat(single.url, START, {"job": 10}) as beat, beat.client() as client:
        beat.start()
        beat.run_until(*at(30))
        (entry,) = ListSchedule().act(client).entries
        queued = beat.queued()
    assert [each["check-in"] for each in queued] == [0, 2]
    assert entry.last is not None and entry.last.task_id == queued[-1]["id"]


def test_run_gets_headers_from_task_router(single: Cluster) -> None:
    with SimulatedBeat(single.url, START, {"job": 10}) as beat:
        beat.app.conf.task_routes = {"*": {"headers": {"x-key": "reports"}}}
        beat.start()
        beat.run_until(*at(10))
        (headers,) = beat.queued()
    assert headers["x-key"] == "reports" and "x-deduplication-id" in headers


def test_run_is_retried_after_connection_error(single: Cluster) -> None:
    errors = [OperationalError("connection lost")]

    class Disconnected(RaftMQScheduler):
        def send_task(self, *args: Any, **options: Any) -> Any:
            if errors:
                raise errors.pop()
            return super().send_task(*args, **options)

    with SimulatedBeat(single.url, START, {"job": 10}) as beat:
        beat.start(Disconnected)
        beat.run_until(*at(20))
        assert [each["beat_due"] for each in beat.queued()] == [t.isoformat() for t in at(10, 20)]


def test_work_per_entry_is_constant_when_many_entries_are_due_at_once(
    single: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []

    def count(owner: Any, name: str) -> None:
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: calls.append(name) or original(*args))

    schedules = {f"job-{number}": crontab("1") for number in range(100)}
    with SimulatedBeat(single.url, START, schedules) as beat:
        beat.start().tick()
        count(beat_module, "due_after")
        count(DueQueue, "scan")
        (beat.now,) = at(60)
        beat.run_until(beat.now)
    assert beat.sent == dict.fromkeys(schedules, at(60))
    assert (calls.count("due_after"), calls.count("scan")) == (200, 2)


def test_entry_removed_while_due_is_not_sent(single: Cluster) -> None:
    with SimulatedBeat(single.url, START, {"first": 5, "second": 6}) as beat:
        scheduler = beat.start()
        scheduler.tick()
        (beat.now,) = at(7)
        scheduler.tick()
        del scheduler.schedule["second"]
        beat.run_until(beat.now)
    assert beat.sent == {"first": at(7), "second": []}


DJANGO_PROJECT = """
import logging, sys, django
from celery import Celery
from django.apps import apps
from django.conf import settings
from django.db import connection
from kombu_transport import schedules
from kombu_transport.beat import RaftMQScheduler
from kombu_transport.beat.standby import ScheduleConflict

logging.basicConfig()
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(INSTALLED_APPS=sys.argv[2:], DATABASES={"default": database})
django.setup()
app = Celery("shop", broker=sys.argv[1])

def start():
    scheduler = RaftMQScheduler(app)
    try:
        scheduler.tick()
        print("started")
    except ScheduleConflict:
        print("rejected")
    scheduler.close()

start()  # without tables
if sys.argv[2:]:
    with connection.schema_editor() as editor:
        for model in apps.get_models():
            editor.create_model(model)
    Row = apps.get_model("django_celery_beat", "PeriodicTask")
    Clock = apps.get_model("django_celery_beat", "ClockedSchedule")
    clock = Clock.objects.create(clocked_time="2020-01-01T00:00Z")
    finished = [Row(name="one-off", one_off=True), Row(name="clocked", clocked=clock)]
    Row.objects.bulk_create(finished)
    Row.objects.update(total_run_count=1)
    start()  # the import skips these
    Row.objects.bulk_create([Row(name="report"), Row(name="deleted since the import")])
    start()
    schedules(app).set("report", 3600, "report")
    start()
    Row.objects.filter(name="report").update(enabled=False)
    start()  # its entry still shows that there was an import
    schedules(app).delete("report")
    start()
    Row.objects.update(enabled=False)
    start()
"""


@pytest.mark.slow
@pytest.mark.parametrize("apps", [[], ["django_celery_beat"]], ids=["without", "with"])
def test_scheduler_requires_rows_of_django_celery_beat_to_be_imported(
    single: Cluster, tmp_path: Path, apps: list[str]
) -> None:
    url = f"{single.url.rstrip('/')}/django-beat-{len(apps)}"
    done = subprocess.run(
        [sys.executable, "-c", DJANGO_PROJECT, url, *apps],
        cwd=tmp_path,
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    outcomes = "started started rejected started started rejected started" if apps else "started"
    assert done.stdout.split() == outcomes.split()
    with Client(url) as client:
        listing = ListSchedule().text(ListSchedule().act(client))
    warning = "does not send the periodic tasks that django-celery-beat stores"
    assert (warning in done.stderr, warning in listing) == (bool(apps), bool(apps))
