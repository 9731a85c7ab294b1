"""Tests of schedule entries that are set at run time, with a real scheduler and node."""

import gc
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from celery.result import AsyncResult
from celery.schedules import crontab
from msgspec.structs import replace

from broker.client import Client
from broker.client.schedule_store import ScheduleStore, bucket_of
from broker.client.schedules import Entry
from broker.errors import ConfigError, NotFound, PreconditionFailed
from broker.wire.cache import ENTRIES_CACHE
from kombu_transport import schedules
from kombu_transport.beat import RaftMQScheduler, agenda, timing
from kombu_transport.beat.due import to_us
from kombu_transport.beat.sender import WINDOW_MARGIN
from kombu_transport.beat.validation import build_entry
from kombu_transport.envelope import DEDUPLICATION_WINDOW
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat
from tests.support.cluster import Cluster, eventually

START = datetime(2027, 3, 1, 5, 0, tzinfo=UTC)
SECOND, MINUTE, HOUR, DAY = (timedelta(seconds=each) for each in (1, 60, 3600, 86_400))


@pytest.fixture
def beat(single):
    with SimulatedBeat(single.url, START, {}, beat_max_loop_interval=86_400) as beat:
        yield beat


@pytest.fixture
def stored(beat):
    return schedules(beat.app)


def accepted(beat):
    """Drain the queue, and return the task name and due time of each message."""
    return [(each["task"], datetime.fromisoformat(each["beat_due"])) for each in beat.queued()]


@pytest.mark.slow
def test_entry_is_sent_in_its_time_zone_until_it_is_paused(beat, stored):
    task = beat.app.signature("report", [17])
    assert stored.set("report-17", crontab(hour=7, minute=0), task, timezone="Europe/Berlin")
    beat.start()
    beat.run_until(START + 2 * DAY)
    assert beat.sent["report"] == [START + HOUR, START + 25 * HOUR]
    assert stored.pause("report-17")
    assert not stored.set("report-17", "0 7 * * *", task, timezone="Europe/Berlin")
    requested = stored.run("report-17")
    beat.run_until(START + 4 * DAY)
    assert len(beat.sent["report"]) == 3
    entry = stored.get("report-17")
    assert (entry.args, entry.run_count, entry.next_run) == ([17], 2, None)
    assert [headers["id"] for headers in beat.queued()] == [requested.id] == [entry.last_task_id]
    assert stored.resume("report-17")
    beat.run_until(START + 5 * DAY)
    assert beat.sent["report"][3:] == [START + 4 * DAY + HOUR]
    assert stored.delete("report-17")
    beat.run_until(START + 7 * DAY)
    assert (len(beat.sent["report"]), stored.list()) == (4, [])


def test_edit_keeps_an_overdue_run_unless_it_changes_the_times(beat, stored):
    edits = {
        "cron": ("0 * * * *", {}),
        "interval": (HOUR, {"timezone": "Asia/Tokyo"}),
        "new cron": ("0 * * * *", {"schedule": "5 * * * *"}),
        "new interval": (HOUR, {"schedule": 30 * MINUTE}),
        "new zone": ("0 * * * *", {"timezone": "Asia/Kolkata"}),
        "new spread": (HOUR, {"spread": 60}),
    }
    for name, (schedule, _) in edits.items():
        stored.set(name, schedule, name)
    beat.now += 70 * MINUTE
    beat.start()
    for version in (1, 2):  # the second edit must not repeat the run
        for name, (schedule, edit) in edits.items():
            task = beat.app.signature(name, [version])
            assert stored.set(name, task=task, **{"schedule": schedule, **edit})
        beat.run_until(beat.now)
    assert beat.sent == {"cron": [beat.now], "interval": [beat.now]}
    assert accepted(beat) == [("cron", START + HOUR), ("interval", START + HOUR)]


# --- daylight saving time -----------------------------------------------------------------

TRANSITIONS = {
    "Europe/Berlin": ("2027-03-28T01:00", "2027-10-31T01:00"),
    "America/New_York": ("2027-03-14T07:00", "2027-11-07T06:00"),
    "America/Santiago": ("2027-09-05T04:00", "2027-04-04T03:00"),  # at midnight
    "Australia/Lord_Howe": ("2027-10-02T15:30", "2027-04-03T15:00"),  # by half an hour
}


def walk_minutes(zone, start, end, hours, minutes):
    """Return the due times of a crontab by checking the wall clock at each UTC minute."""
    due, seen = set(), set()
    for now in (start + n * MINUTE for n in range(1, (end - start) // MINUTE + 1)):
        walls = [now.astimezone(zone).replace(tzinfo=None)]
        unchanged = now.replace(tzinfo=None) + start.astimezone(zone).utcoffset()
        if unchanged not in seen and unchanged < walls[0]:
            walls.append(unchanged)  # skipped by the transition
        for wall in walls:
            if (
                wall.hour in hours
                and wall.minute in minutes
                and (wall not in seen or len(hours) == 24)
            ):
                due.add(now)
        seen.add(walls[0])
    return sorted(due)


@pytest.mark.slow
@pytest.mark.parametrize("direction", [0, 1], ids=["forward", "back"])
@pytest.mark.parametrize("name", TRANSITIONS)
def test_daylight_saving_change_with_failover_matches_the_model(beat, stored, name, direction):
    zone = ZoneInfo(name)
    change = datetime.fromisoformat(TRANSITIONS[name][direction] + "+00:00")
    assert (change - SECOND).astimezone(zone).utcoffset() != change.astimezone(zone).utcoffset()
    start = beat.now = change - 2 * HOUR
    end = change + 3 * HOUR
    stored.set("fixed", "10,40 23,0,1,2 * * *", "fixed", timezone=name, overlap="allow")
    stored.set("hourly", "40 * * * *", "hourly", timezone=name, overlap="allow")
    stored.set("interval", HOUR, "interval", timezone=name, overlap="allow")
    for until in (change - 5 * MINUTE, change + 5 * MINUTE, change + 20 * MINUTE, end):
        beat.start()
        beat.run_until(until)
    expected = {
        "fixed": walk_minutes(zone, start, end, (23, 0, 1, 2), (10, 40)),
        "hourly": walk_minutes(zone, start, end, range(24), (40,)),
        "interval": [start + n * HOUR for n in range(1, 6)],
    }
    assert beat.sent == expected
    assert sorted(accepted(beat)) == [(task, due) for task in expected for due in expected[task]]


# --- failures of the scheduler ------------------------------------------------------------


class Killed(BaseException):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["killed", "suspended"])
def test_run_is_queued_once_if_the_scheduler_fails_while_sending(beat, stored, failure):
    class Failing(RaftMQScheduler):
        def send_task(self, *args, **options):
            if failure == "suspended":  # after it has checked its lock
                self.duties.resign()
                beat.start()
                beat.run_until(beat.now)
            return super().send_task(*args, **options)

    def kill(records):
        raise Killed

    stored.set("report", HOUR, "report", overlap="allow")
    first = Failing(beat.app)
    first.tick()
    beat.now += HOUR
    if failure == "killed":
        first._agenda.store.save_records = kill
        with pytest.raises(Killed):
            first.tick()
        first.duties.resign()
        beat.start()
    else:
        first.tick()
    first.connection.release()
    beat.run_until(START + 2 * HOUR)
    assert beat.sent["report"] == [START + HOUR, START + 2 * HOUR]  # by the successor
    assert accepted(beat) == [("report", START + HOUR), ("report", START + 2 * HOUR)]
    assert stored.get("report").run_count == 2


@pytest.mark.slow
def test_weekly_interval_survives_a_daily_restart_and_equal_set(beat, stored):
    for day in range(15):
        assert stored.set("weekly", 7 * DAY, "weekly") == (day == 0)
        beat.start()
        beat.run_until(beat.now + DAY)
    assert beat.sent["weekly"] == [START + 7 * DAY, START + 14 * DAY]


@pytest.mark.slow
def test_starting_deadline_skips_late_crontabs_only(beat, stored):
    beat.app.conf.beat_cron_starting_deadline = 600
    stored.set("late", "49 5 * * *", "late")
    stored.set("in-time", "50 5 * * *", "in-time")
    stored.set("interval", 40 * MINUTE, "interval")
    beat.now += HOUR
    beat.start()
    beat.run_until(beat.now)
    assert sorted(beat.sent) == ["in-time", "interval"]
    assert "beat_cron_starting_deadline" in stored.get("late").error
    assert stored.get("late").next_run == START + DAY + 49 * MINUTE


# --- queues -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("outage", [HOUR, pytest.param(DAY, marks=pytest.mark.long)], ids=str)
def test_one_task_waits_after_an_outage_of_the_workers(beat, stored, outage):
    stored.set("sync", "* * * * *", "sync")
    beat.start()
    beat.run_until(START + outage)
    assert len(beat.sent["sync"]) == outage // MINUTE
    assert accepted(beat) == [("sync", START + outage)]


def test_frequent_entry_keeps_few_deduplication_ids_and_no_results(beat, stored):
    expiries, counts = [], []

    class Counting(RaftMQScheduler):
        def send_task(self, *args, **options):
            window = timedelta(milliseconds=options["headers"][DEDUPLICATION_WINDOW])
            expiries.append(beat.now + window)
            counts.append(sum(each > beat.now for each in expiries))
            return super().send_task(*args, **options)

    beat.app.conf.result_backend = beat.url
    stored.set("sync", MINUTE, "sync", overlap="allow")
    beat.start(Counting)
    beat.run_until(START + 20 * MINUTE)
    assert counts == [1, 2] + [3] * 18
    gc.collect()
    assert not [x for x in gc.get_objects() if type(x) is AsyncResult and x.app is beat.app]


def test_single_and_manual_runs_keep_their_deduplication_ids_for_an_hour(beat, stored):
    windows = []

    class Measuring(RaftMQScheduler):
        def send_task(self, *args, **options):
            windows.append(timedelta(milliseconds=options["headers"][DEDUPLICATION_WINDOW]))
            return super().send_task(*args, **options)

    stored.set("once", START + SECOND, "once")
    stored.run("once")
    beat.now += DAY
    beat.start(Measuring)
    beat.run_until(beat.now + SECOND)
    assert windows == [HOUR + WINDOW_MARGIN] * 2


def test_oversized_run_is_skipped_with_its_reason(beat, stored):
    class Padding(RaftMQScheduler):
        def send_task(self, *args, **options):
            options["headers"] = {**options["headers"], "padding": "x" * (1 << 20)}
            return super().send_task(*args, **options)

    stored.set("large", HOUR, "large")
    beat.start(Padding)
    beat.run_until(START + HOUR + SECOND)
    assert "--header-bytes-max" in stored.get("large").error


def test_full_queue_delays_only_its_own_entries(beat, stored):
    arguments = {"x-max-length": 1, "x-overflow": "reject-publish"}
    beat.app.amqp.queues["small"].queue_arguments = arguments
    for name, queue in (("a", "celery"), ("b", "small"), ("c", "celery")):
        stored.set(name, HOUR, beat.app.signature(name, queue=queue), overlap="allow")
    beat.start()
    beat.run_until(START + 2 * HOUR + 10 * SECOND)
    assert accepted(beat) == [(name, START + n * HOUR) for n in (1, 2) for name in "ac"]
    assert stored.get("b").run_count == 1
    with beat.app.connection() as connection:
        assert connection.default_channel.queue_purge("small") == 1
        beat.run_until(beat.now + 5 * SECOND)
        assert connection.default_channel.queue_delete("small") == 1
    assert stored.get("b").last_run == START + 2 * HOUR


def test_deleted_queue_is_declared_again_without_losing_a_run(beat, stored):
    for name in "ab":
        stored.set(name, HOUR, name, overlap="allow")
    beat.start()
    beat.run_until(START + HOUR)
    with beat.app.connection() as connection:
        connection.default_channel.queue_delete("celery")
    beat.run_until(START + 2 * HOUR + MINUTE)
    assert sorted(accepted(beat)) == [(name, START + 2 * HOUR) for name in "ab"]


# --- loading ------------------------------------------------------------------------------


def test_loading_yields_between_buckets(beat, stored, monkeypatch):
    for name in "abc":
        stored.set(name, HOUR, name)
    with beat.client() as client:
        loading, loaded = agenda.Agenda(ScheduleStore(client, "simulated", watches=True)), []
        clock = SimpleNamespace(sleep=lambda _: loaded.append(len(loading.slots)))
        monkeypatch.setattr(agenda, "time", clock)
        loading.refresh()
    assert loaded == [0, 0, 1, 2]  # while parsing, then while scheduling


@pytest.mark.slow
def test_buckets_are_read_again_in_bulk_after_a_leader_change(tmp_path, monkeypatch):
    with Cluster(tmp_path, 1) as cluster:
        cluster.wait_ready()
        with (
            SimulatedBeat(cluster.url, START, {}) as beat,
            Client(beat.url, grace=120, reconnect=120, timeout=120) as client,
        ):
            loading = agenda.Agenda(ScheduleStore(client, "simulated", watches=True))
            schedules(beat.app).set("a", HOUR, "a")
            loading.refresh()
            cache, reads = loading.store._entries, []
            cluster.kill("n1")
            cluster.restart("n1")
            eventually(
                lambda: cache.get_many(map(str, range(100))) or cache.stats().keys <= 100,
                120,
                "dropped copies",
            )
            read = type(cache).read_entries
            monkeypatch.setattr(type(cache), "read_entries", lambda *a: reads.append(1) or read(*a))
            assert loading.store.changed_buckets() == {}
    assert len(reads) == 16


def test_expression_is_parsed_once_for_all_time_zones(monkeypatch):
    parsed = []
    monkeypatch.setattr(timing, "crontab", lambda **given: parsed.append(1) or crontab(**given))
    entries = [Entry(cron="17 13 * * 0-6", timezone=zone) for zone in ("UTC", "Asia/Tokyo")]
    hours = [timing.next_time("a", entry, START).hour for entry in entries]
    assert (hours, len(parsed)) == ([13, 4], 1)


# --- single runs --------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("at", [START + HOUR, START, START - 30 * DAY], ids=str)
def test_single_run_is_sent_once_even_if_its_time_has_passed(beat, stored, at):
    for day in range(3):
        assert stored.set("once", at, "once") == (day == 0)
        beat.start()
        beat.run_until(beat.now + DAY)
    assert stored.set("once", at, beat.app.signature("once", [1]), spread=30 * DAY)
    beat.run_until(beat.now + 31 * DAY)
    assert beat.sent["once"] == [pytest.approx(max(at, START), abs=SECOND)]
    assert stored.get("once").next_run is None
    assert stored.set("once", at - HOUR, "once")
    beat.run_until(beat.now + SECOND)
    assert len(beat.sent["once"]) == 2


@pytest.mark.slow
def test_overdue_single_run_is_canceled_by_a_pause_but_not_by_new_arguments(beat, stored):
    for name in ("edited", "paused"):
        stored.set(name, START + HOUR, name)
    stored.pause("paused")
    beat.now += DAY
    stored.set("edited", START + HOUR, beat.app.signature("edited", [2]))
    stored.resume("paused")
    beat.start()
    beat.run_until(beat.now + DAY)
    assert accepted(beat) == [("edited", START + HOUR)]


def test_single_run_that_was_sent_before_its_import_is_not_repeated(beat):
    entry = replace(build_entry(START - DAY, "once"), since_us=to_us(START - HOUR))
    with beat.client() as client:
        ScheduleStore(client, "simulated", now_us=lambda: to_us(START)).set({"once": entry})
    beat.start()
    beat.run_until(START + DAY)
    assert beat.sent == {}


# --- entries from beat_schedule -----------------------------------------------------------


@pytest.mark.slow
def test_entry_from_code_can_be_paused_and_run_but_not_edited(beat, stored):
    entry = {"task": "code", "schedule": HOUR, "options": {"task_id": "fixed"}}
    beat.app.conf.beat_schedule = {"code": entry}
    beat.start()
    beat.run_until(START + HOUR)
    assert stored.pause("code")
    beat.run_until(START + 150 * MINUTE)
    requested = stored.run("code")
    beat.run_until(beat.now)
    beat.now += HOUR  # the scheduler is down when the pause ends
    assert stored.resume("code")
    beat.start()
    beat.run_until(START + 4 * HOUR)
    assert beat.sent["code"] == [START + HOUR, START + 150 * MINUTE, START + 4 * HOUR]
    assert [each["id"] for each in beat.queued()] == ["fixed", requested.id, "fixed"]
    for edit in (lambda: stored.set("code", HOUR, "other"), lambda: stored.delete("code")):
        with pytest.raises(ConfigError, match="is defined in beat_schedule"):
            edit()
    for control in (stored.pause, stored.resume, stored.run):
        with pytest.raises(NotFound):
            control("missing")


def test_stored_entry_can_be_deleted_after_it_has_moved_to_code(beat, stored):
    stored.set("moved", HOUR, "stored")
    beat.app.conf.beat_schedule = {"moved": {"task": "code", "schedule": HOUR}}
    beat.start()
    beat.run_until(START + HOUR)
    assert stored.delete("moved")
    beat.run_until(START + 2 * HOUR)
    assert beat.sent == {"code": [START + HOUR, START + 2 * HOUR]}


# --- damaged data -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [{"task": 7}, {"every": 1e-9}, {"every": -5}, {"every": 1e300}, {"cron": "0 0 30 2 *"}],
    ids=str,
)
def test_unreadable_entry_does_not_stop_the_others(beat, stored, fields):
    neighbor = next(n for n in map(str, range(10**5)) if bucket_of(n) == bucket_of("bad"))
    stored.set(neighbor, HOUR, "good")
    with beat.client() as client:
        ScheduleStore(client, "simulated").set({"bad": Entry(**{"task": "bad", **fields})})
    beat.start()
    beat.run_until(START + HOUR)
    assert beat.sent == {"good": [START + HOUR]}
    assert [entry.name for entry in stored.list() if entry.error] == ["bad"]
    stored.set("bad", HOUR, "fixed")
    beat.run_until(START + 2 * HOUR)
    assert beat.sent["fixed"] == [START + 2 * HOUR]


@pytest.mark.slow
def test_overwritten_bucket_stops_only_its_entries_until_it_is_restored(beat, stored):
    for name, every in (("hit", 2 * HOUR), ("spared", HOUR)):
        stored.set(name, every, name)
    beat.start()
    beat.run_until(START + 2 * HOUR)
    key = f"simulated/{bucket_of('hit')}"
    with beat.client() as client:
        cache = client.cache(ENTRIES_CACHE, serializer="bytes", capacity_bytes=0)
        intact = cache.get(key)
        cache.put(key, b"\xff")
        beat.run_until(START + 3 * HOUR)
        with pytest.raises(PreconditionFailed, match=key):
            stored.set("hit", HOUR, "hit")
        cache.put(key, intact)
    beat.start()
    beat.run_until(START + 4 * HOUR)
    assert beat.sent["spared"] == [START + n * HOUR for n in (1, 2, 3, 4)]
    assert beat.sent["hit"] == [START + 2 * HOUR, START + 4 * HOUR]
