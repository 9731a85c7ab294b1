"""Tests of election and run records, with in-process schedulers and a real node."""

import itertools
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.beat import BeatLazyFunc
from celery.schedules import crontab, schedule
from kombu import Queue

from broker.client import Client
from broker.client.schedules import DescribedEntry, Description, EntryRecord
from broker.client.session.checks import truncate_with_hash
from broker.errors import ConfigError, DeadlineExceeded
from kombu_transport.beat import RaftMQScheduler
from kombu_transport.beat import scheduler as beat_module
from kombu_transport.beat import standby as standby_module
from kombu_transport.beat.records import Records
from kombu_transport.beat.standby import ScheduleConflict, is_other_application, task_hashes
from tests.support.cluster import Cluster, eventually

SOON_S = 20.0


@pytest.fixture
def app(single: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    """An application with a schedule and a queue, but no worker."""
    monkeypatch.setattr(beat_module, "STANDBY_S", 0.2)
    name = f"beat-{uuid.uuid4().hex}"
    app = Celery(name, broker=single.url, set_as_current=False)
    app.conf.update(task_default_queue=name, task_ignore_result=True)
    app.conf.beat_schedule = {
        "often": {"task": "often", "schedule": 0.05},
        "nightly": {"task": "nightly", "schedule": crontab("0", "4")},
    }
    with app.connection() as connection:
        queue = Queue(name)(connection.default_channel)
        queue.declare()
        yield app
        queue.delete()


def scheduler_of(app: Celery) -> RaftMQScheduler:
    return RaftMQScheduler(app=app)


def fire(scheduler: RaftMQScheduler, count: int) -> None:
    """Tick until the entry "often" has been sent `count` times in total, by any scheduler."""
    ends = time.monotonic() + SOON_S
    while scheduler.schedule["often"].total_run_count < count:
        time.sleep(min(scheduler.tick(), 0.05))
        assert time.monotonic() < ends


def sent(app: Celery) -> list[str]:
    """Drain the queue and return the due time of each message."""
    found = []
    with app.connection() as connection:
        queue = Queue(app.main)(connection.default_channel)
        while (message := queue.get(no_ack=True)) is not None:
            found.append(message.headers["beat_due"])
    return found


def exactly_once(due: list[str]) -> None:
    times = [datetime.fromisoformat(each) for each in due]
    steps = {later - time for time, later in itertools.pairwise(times)}
    assert steps == {timedelta(seconds=0.05)}


def test_unrecorded_runs_are_resent_and_deduplicated(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = scheduler_of(app), scheduler_of(app)
    fire(first, 3)
    # Simulate a crash between sending each of the next runs and recording it.
    monkeypatch.setattr(first.records, "save", lambda *_: None)
    monkeypatch.setattr(first.records, "flush", lambda *_: None)
    fire(first, 6)
    first.close()
    fire(second, 9)
    second.close()
    due = sent(app)
    exactly_once(due)
    assert len(due) == 9


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The clock by which a standby measures how long its entries have differed."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(standby_module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.fixture
def start(app: Celery) -> Iterator[Any]:
    """Start a scheduler whose `beat_schedule` has further or other entries."""

    def start(**entries: dict[str, Any]) -> RaftMQScheduler:
        scheduler = stack.enter_context(closing(scheduler_of(app)))
        for name, fields in entries.items():
            scheduler.add(name=name, **{**app.conf.beat_schedule["nightly"], **fields})
        scheduler.tick()
        return scheduler

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    "entries",
    [
        {"extra": {}},
        {"nightly": {"schedule": crontab("0", "5")}},
        {"nightly": {"args": ["europe"]}},
        {"nightly": {"options": {"queue": "europe"}}},
    ],
)
def test_standby_whose_entries_keep_differing_is_rejected(start, clock, entries, caplog) -> None:
    active, same, other = start(), start(), start(**entries)
    clock.now = 3599
    other.tick()
    (warning,) = (each for each in caplog.messages if "during a deploy" in each)
    assert repr(*entries) in warning
    clock.now = 3600
    with pytest.raises(ScheduleConflict):
        other.tick()
    with pytest.raises(ScheduleConflict):
        start(**entries)  # as a supervisor would
    same.tick()
    for scheduler in (same, other, active):
        scheduler.close()
    assert start(**entries).duties.is_active()


def test_only_one_worker_is_rejected_per_hour(app, start, clock) -> None:
    app.conf.raftmq_beat = {"in_workers": True}
    _, first, second = start(), start(extra={}), start(extra={})
    clock.now = 3600
    with pytest.raises(ScheduleConflict):
        first.tick()
    assert second.tick() == start(extra={}).tick() == 0.0


def test_deploy_and_rollback_are_not_rejected(app, start, clock) -> None:
    old, new = start(before={}), start(after={})
    for count, entries in ((3, {"before": {}}), (6, {"after": {}})):
        fire(old, count)
        clock.now += 3599
        new.tick()
        old.close()
        fire(new, count + 1)
        old, new = new, start(**entries)
    exactly_once(sent(app))


def test_sending_an_entry_does_not_make_it_differ(app, start, clock) -> None:
    def entry() -> dict[str, Any]:
        links = {name: app.signature(name) for name in ("link", "link_error")}
        return {"schedule": 0.05, "args": [app.signature("a")], "options": {**links, "headers": {}}}

    active = start(often=entry())
    fire(active, 2)
    active._save_all_records()
    standby = start(often=entry())
    clock.now = 3600
    assert standby.tick() == 0.0


def test_values_that_differ_between_processes_are_not_a_conflict(start, clock) -> None:
    def entry() -> dict[str, Any]:
        return {"args": [datetime.now(UTC), BeatLazyFunc(time.time), object()]}

    _, standby = start(nightly=entry()), start(nightly=entry())
    clock.now = 3600
    assert standby.tick() == 0.0


def test_second_application_with_default_name_is_rejected(single: Cluster) -> None:
    def start(task: str, **options: str) -> RaftMQScheduler:
        app = Celery(broker=url, set_as_current=False)
        app.tasks.clear()  # the shared tasks of other tests
        app.conf.beat_schedule = {"nightly": {"task": task, "schedule": crontab("0", "4")}}
        app.conf.raftmq_beat = options
        return stack.enter_context(closing(RaftMQScheduler(app=app)))

    url = f"{single.url.rstrip('/')}/{uuid.uuid4().hex}"
    with ExitStack() as stack:
        start("shop.report").tick()
        with pytest.raises(ScheduleConflict):
            start("billing.invoice").tick()
        assert start("shop.report").tick() == 0.0
        named = start("billing.invoice", name="billing")
        named.tick()
        assert named.duties.is_active()


@pytest.mark.parametrize(
    ("own", "active", "is_other"),
    [  # a letter is a task, which is scheduled if it is in upper case
        ("Abc", "Xyz", True),
        ("Abl", "Xyl", True),  # with a library's task
        ("A", "xy", True),
        ("Nbc", "Abc", False),  # a deploy renames the only scheduled task
        ("Nb", "b", False),  # a deploy adds the first entry
        ("ANbcd", "Axyz", False),  # workers import different modules
        ("abc", "Xyz", False),  # no entry is left unsent
    ],
)
def test_other_application_is_told_from_other_version(
    own: str, active: str, is_other: bool
) -> None:
    def app_of(letters: str) -> tuple[Any, list[DescribedEntry]]:
        scheduled = ["celery.backend_cleanup", *(e.lower() for e in letters if e.isupper())]
        tasks = [f"celery.{number}" for number in range(9)] + list(letters.lower())
        return SimpleNamespace(tasks=tasks), [DescribedEntry(e, e, "") for e in scheduled]

    app, entries = app_of(active)
    description = Description(1, entries, task_hashes=task_hashes(app, entries))
    assert is_other_application(*app_of(own), description) is is_other
    assert not is_other_application(*app_of(own), Description(1, entries))  # as from 0.5.0


def test_successor_resumes_from_last_recorded_run(app: Celery) -> None:
    first, second = scheduler_of(app), scheduler_of(app)
    fire(first, 3)
    assert second.tick() == 0.0  # on standby
    assert second.schedule["often"].total_run_count == 0
    first.close()
    fire(second, 7)
    second.close()
    due = sent(app)
    exactly_once(due)
    assert len(due) == 7


def test_scheduler_sends_nothing_until_run_records_load(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = scheduler_of(app), scheduler_of(app)
    fire(first, 3)
    first.close()
    load, failures = second.records.load, [DeadlineExceeded("no answer")] * 2

    def loaded(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return load(*arguments)

    monkeypatch.setattr(second.records, "load", loaded)
    monkeypatch.setattr(beat_module, "STANDBY_S", SOON_S)  # the first tick must win the election
    assert [second.tick(), second.tick()] == [beat_module.PAUSE_S] * 2
    fire(second, 5)
    second.close()
    due = sent(app)
    exactly_once(due)
    assert len(due) == 5


def test_scheduler_stops_sending_after_losing_lock(app: Celery, single: Cluster) -> None:
    first, second = scheduler_of(app), scheduler_of(app)
    fire(first, 2)

    class Lost:
        """A `producer` descriptor that breaks the lock while the scheduler connects."""

        def __get__(self, scheduler: Any, kind: Any) -> Any:
            with Client(single.url) as client:
                assert client.locks.break_(str(app.main), "celery-beat") == 1
            eventually(
                lambda: not first.duties.is_active(),
                SOON_S,
                "the scheduler to detect the lost lock",
            )
            return first.connection.Producer()

    first._disconnect()
    Losing = type("Losing", (RaftMQScheduler,), {"producer": Lost()})
    first.__class__ = Losing
    eventually(lambda: first.tick() == 0.0 and not first.duties.is_active(), SOON_S, "a tick")
    before = sent(app)
    assert len(before) == 2
    fire(second, 5)
    assert first.tick() == 0.0
    first.close()
    second.close()
    exactly_once(before + sent(app))


def test_run_that_cannot_be_sent_is_skipped(app: Celery) -> None:
    def fails() -> None:
        raise ValueError("as it was told to")

    app.conf.beat_schedule["broken"] = {
        "task": "broken",
        "schedule": 0.05,
        "args": [BeatLazyFunc(fails)],
    }
    scheduler = scheduler_of(app)
    fire(scheduler, 5)
    assert scheduler.schedule["broken"].total_run_count >= 3
    scheduler.close()
    exactly_once(sent(app))


def test_schedule_that_raises_does_not_block_other_entries(app: Celery) -> None:
    class Broken(schedule):  # type: ignore[misc]
        def remaining_estimate(self, last_run_at: datetime) -> timedelta:
            raise ValueError("no such day")

    app.conf.beat_schedule["broken"] = {"task": "broken", "schedule": Broken(1)}
    scheduler = scheduler_of(app)
    fire(scheduler, 3)
    scheduler.close()
    exactly_once(sent(app))


def test_cron_starting_deadline_skips_late_runs(app: Celery, single: Cluster) -> None:
    app.conf.beat_schedule = {
        "hourly": {"task": "hourly", "schedule": crontab("0")},
        "often": {"task": "often", "schedule": 0.05},
    }
    app.conf.beat_cron_starting_deadline = 1
    past = datetime.now(UTC) - timedelta(hours=5)
    with Client(single.url) as client:
        records = Records(str(app.main))
        records.save(client, "hourly", EntryRecord(int(past.timestamp() * 1e6), 7))
        records.flush(client)
    scheduler = scheduler_of(app)
    fire(scheduler, 2)
    assert scheduler.schedule["hourly"].total_run_count == 8
    assert scheduler.schedule["hourly"].last_run_at > past + timedelta(hours=4)
    scheduler.close()
    exactly_once(sent(app))


def test_entries_can_be_added_and_removed_at_runtime(app: Celery) -> None:
    scheduler = scheduler_of(app)
    fire(scheduler, 2)
    scheduler.add(name="new", task="new", schedule=0.05)
    eventually(
        lambda: scheduler.tick() == 0.0 and scheduler.schedule["new"].total_run_count > 0,
        SOON_S,
        "the new one to be fired",
    )
    del scheduler.schedule["new"]
    fire(scheduler, scheduler.schedule["often"].total_run_count + 2)
    scheduler.close()


def test_info_tick_and_close_work_without_cluster() -> None:
    app = Celery("nowhere", broker="raftmq://127.0.0.1:1//", set_as_current=False)
    app.conf.beat_schedule = {"often": {"task": "often", "schedule": 1}}
    app.conf.broker_transport_options = {"connect_timeout": 0.2}
    lazy = RaftMQScheduler(app=app, lazy=True)
    assert "nowhere" in lazy.info
    scheduler = scheduler_of(app)
    assert scheduler.tick() > 0
    scheduler.close()


def test_invalid_setting_raises_error_that_names_it() -> None:
    for key, value in (("ttl", "long"), ("ttl", 0), ("nmae", "x"), ("catch_up", -1)):
        app = Celery("wrong", broker="raftmq://127.0.0.1:1//", set_as_current=False)
        app.conf.raftmq_beat = {key: value}
        with pytest.raises(ConfigError, match=key):
            scheduler_of(app)
    other = Celery("other", broker="memory://", set_as_current=False)
    with pytest.raises(ConfigError, match="broker_url"):
        scheduler_of(other).tick()


def test_truncate_with_hash_shortens_long_strings_and_keeps_them_distinct() -> None:
    assert truncate_with_hash("short", 100) == "short"
    one, two = truncate_with_hash("é" * 400 + "1", 200), truncate_with_hash("é" * 400 + "2", 200)
    assert one != two
    assert len(one.encode()) <= 200
