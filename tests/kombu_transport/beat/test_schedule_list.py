"""Tests of `raftmq schedule list` with the state that a real scheduler reports."""

import json
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
from celery import Celery
from celery.beat import BeatLazyFunc
from celery.schedules import crontab, schedule
from click.testing import CliRunner

from broker.actions.tasks.list_schedules import ListSchedule
from broker.actions.tasks.schedule import reader
from broker.actions.tasks.schedule.views import ScheduleView
from broker.cli import cli
from broker.client import Client
from broker.client.schedules import DOMAIN, record_key
from kombu_transport.beat.descriptions import schedule_text
from tests.kombu_transport.beat.beat_process import BeatProcess
from tests.kombu_transport.beat.support import scheduler_of
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import python_path


@pytest.fixture
def url(single: Cluster, tmp_path: Path) -> str:
    """The URL of a virtual host that only this test uses."""
    return f"{single.url.rstrip('/')}/{tmp_path.name}"


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url) as client:
        yield client


def wait_for_schedule(
    client: Client, is_ready: Callable[[ScheduleView], Any] = bool
) -> ScheduleView:
    def poll() -> ScheduleView | None:
        view = ListSchedule().act(client)
        return view if is_ready(view) else None

    return eventually(poll, 30, "the schedule")


@pytest.mark.slow
def test_list_shows_last_and_next_runs_then_overdue_entries(
    single: Cluster, url: str, client: Client, tmp_path: Path
) -> None:
    entries = {
        "good": {"task": "shop.part", "schedule": 2},
        "bad": {"task": "shop.part", "schedule": 2, "kwargs": {"how": "fail"}},
        "stuck": {"task": "shop.part", "schedule": 2, "options": {"queue": "slow"}},
        "rare": {"task": "shop.total", "schedule": 7200},
    }
    expected = {"good": "success", "bad": "failure", "stuck": "waiting"}
    beat = BeatProcess(url, tmp_path, "b1", "shop", entries)
    worker = Worker(
        url,
        tmp_path,
        queue="shop",
        pool="solo",
        application="tests.kombu_transport.story_app",
        environment=python_path(tmp_path / "installed"),
    )
    try:
        with worker:
            view = wait_for_schedule(
                client, lambda v: {e.name: e.last.state for e in v.entries if e.last} == expected
            )
        told = {entry.name: entry for entry in view.entries}
        assert view.schedulers[0].active.endswith(f":{beat.process.pid}") and view.gaps == []
        assert told["bad"].last.error == "KeyError"
        assert told["stuck"].last.note == "queue slow has no consumer"
        assert told["good"].next_ms == told["good"].last_ms + 2000
        assert (told["rare"].schedule, told["rare"].last_ms) == ("every 2 hours", None)
        assert beat.stop() == 0
    finally:
        beat.end()
    view = wait_for_schedule(client, lambda view: view.schedulers[0].overdue == 3)
    sentence = (
        "No RaftMQ scheduler is active for shop. Runs sent by other schedulers, such as "
        "django-celery-beat, are not shown here. Unless another scheduler has taken over, "
        "3 entries are"
    )
    output = CliRunner().invoke(cli, ["schedule", "list", "--url", url]).output
    assert output.startswith(sentence) and output.count("overdue by") == 3
    answer = json.loads(single.nodes[0].http(f"/schedule?vhost={tmp_path.name}", 10)[1])
    assert answer["schedulers"] == msgspec.to_builtins(view.schedulers)


def test_entries_are_listed_per_application(url: str, client: Client) -> None:
    nightly = {"task": "clean", "schedule": crontab("30", "4")}
    shop = scheduler_of(url, "shop", nightly=nightly, old=nightly)
    mail = scheduler_of(url, "mail", nightly=nightly)
    shop.close()
    shop = scheduler_of(url, "shop", nightly=nightly)
    shop.add(name="added", task="count", schedule=60)
    shop.tick()
    view = wait_for_schedule(client)
    shop.close(), mail.close()
    names = {(each.scheduler, each.name) for each in view.entries}
    assert names == {("shop", "added"), ("shop", "nightly"), ("mail", "nightly")}
    entry = next(each for each in view.entries if each.name == "nightly")
    due = datetime.fromtimestamp(entry.next_ms / 1000, shop.app.timezone)
    assert (entry.schedule, f"{due:%H:%M}") == ("at 04:30 every day (Europe/Berlin)", "04:30")


def test_last_task_and_send_error_survive_failover(url: str, client: Client) -> None:
    entries = {
        "sent": {"task": "count", "schedule": 0.01},
        "broken": {"task": "count", "schedule": 0.01, "args": [BeatLazyFunc(lambda: 1 / 0)]},
    }
    first = scheduler_of(url, "shop", **entries)
    while not all(entry.total_run_count for entry in first.schedule.values()):
        time.sleep(first.tick())
    first.close()
    hourly = {name: {**entry, "schedule": 3600} for name, entry in entries.items()}
    second = scheduler_of(url, "shop", **hourly)
    told = {entry.name: entry for entry in wait_for_schedule(client).entries}
    second.close()
    assert (told["sent"].last.state, told["sent"].schedule) == ("waiting", "every hour")
    assert told["broken"].last is None and told["broken"].fault.startswith("ZeroDivisionError")


def test_list_handles_takeover_by_older_scheduler_version(
    url: str, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "LATE_MS", -1)
    scheduler_of(url, "shop", hourly={"task": "count", "schedule": 3600}).close()
    due_us = int(time.time()) * 1_000_000
    with client.election("shop", ttl=10, domain=DOMAIN).campaign(10):
        data = b'{"due_us":%d,"count":7}' % due_us  # the only fields that version writes
        client.results.put(record_key("shop", "hourly"), data)
        view = wait_for_schedule(client)
    (entry,) = view.entries
    assert (entry.count, entry.last, entry.next_ms) == (7, None, due_us // 1000 + 3_600_000)
    assert "has not published its entries" in view.gaps[0]


def test_eta_tasks_from_all_queues_are_listed_soonest_first(url: str, client: Client) -> None:
    soon = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    with Celery("shop", broker=url, set_as_current=False) as app:
        for number in reversed(range(30)):
            eta, queue = soon + timedelta(seconds=number), "a" if number < 8 else f"q{number % 3}"
            app.send_task("remind", task_id=str(number), eta=eta, queue=queue)
    view = ListSchedule(limit=10).act(client)
    assert [each.task_id for each in view.scheduled] == list(map(str, range(10)))
    assert (view.scheduled_count, view.scheduled[0].due_ms) == (30, soon.timestamp() * 1000)
    assert ListSchedule().text(view).endswith("... and 20 more")


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ((), "every minute"),
        (("*/15",), "every 15 minutes"),
        (("*/25",), "at minute 0, 25 and 50 of every hour"),
        (("0", "*/3"), "every 3 hours at minute 0 (UTC)"),
        (("0", "9-17"), "at minute 0 of every hour from 09:00 to 17:59 (UTC)"),
        (
            ("*/5", "8-9", "mon-fri"),
            "every 5 minutes from 08:00 to 09:59 on Monday to Friday (UTC)",
        ),
        (("*", "3,17-19"), "every minute in the hours 3 and 17 to 19 (UTC)"),
        (("30", "7,19", "sat,sun"), "at 07:30 and 19:30 on Saturday and Sunday (UTC)"),
        (("0", "0", "*", "1", "1,7"), "at 00:00 on day 1 of the month in January and July (UTC)"),
        (("0", "6", "mon", "1-7"), "at 06:00 on Monday if that is day 1 to 7 of the month (UTC)"),
    ],
)
def test_schedule_text_describes_crontab(fields: tuple[str, ...], words: str) -> None:
    named = dict(
        zip(
            ("minute", "hour", "day_of_week", "day_of_month", "month_of_year"), fields, strict=False
        )
    )
    assert schedule_text(crontab(**named, app=Celery(set_as_current=False))) == words


def test_schedule_text_describes_interval() -> None:
    words = [schedule_text(schedule(seconds)) for seconds in (0.5, 90, 300, 86_400)]
    assert words == ["every 0.5 seconds", "every 90 seconds", "every 5 minutes", "every day"]
