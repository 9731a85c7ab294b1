"""Tests of the scheduler across both daylight saving transitions in four time zones."""

from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery.schedules import crontab, schedule

from kombu_transport.beat import scheduler as beat_module
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat
from tests.support.cluster import Cluster

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)

# The zone, the change in UTC, a local time that it skips or repeats, and the minutes from the
# change to the only run of a daily entry at that time.
CHANGES = [
    ("Europe/Berlin", "2027-03-28T01:00", (2, 20), 20),
    ("Europe/Berlin", "2027-10-31T01:00", (2, 20), -40),
    ("America/New_York", "2027-03-14T07:00", (2, 20), 20),
    ("America/New_York", "2027-11-07T06:00", (1, 20), -40),
    ("Australia/Lord_Howe", "2027-10-02T15:30", (2, 20), 20),  # by half an hour
    ("Australia/Lord_Howe", "2027-04-03T15:00", (1, 40), -20),
    ("America/Santiago", "2027-09-05T04:00", (0, 20), 20),  # at midnight
    ("America/Santiago", "2027-04-04T03:00", (23, 20), -40),
]


class OwnEstimate(schedule):  # type: ignore[misc]
    def remaining_estimate(self, last_run_at: datetime) -> Any:
        return super().remaining_estimate(last_run_at)


class OwnIsDue(schedule):  # type: ignore[misc]
    def is_due(self, last_run_at: datetime) -> Any:
        return super().is_due(last_run_at)


@pytest.fixture(autouse=True)
def long_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(beat_module, "STANDBY_S", 300.0)


@pytest.mark.slow
@pytest.mark.parametrize(("zone", "change_at", "affected", "minutes"), CHANGES)
def test_scheduler_stays_on_schedule_across_daylight_saving_change(
    single: Cluster, zone: str, change_at: str, affected: tuple[int, int], minutes: int
) -> None:
    change, local = datetime.fromisoformat(f"{change_at}+00:00"), ZoneInfo(zone)
    assert change.astimezone(local).utcoffset() != (change - MINUTE).astimezone(local).utcoffset()
    start, end = change - 2 * HOUR, change + 2 * HOUR
    every_minute = [start + number * MINUTE for number in range(1, 241)]
    after = end.astimezone(local)
    schedules = {
        "interval": 1200,
        "hourly": 3600,
        "own_estimate": OwnEstimate(1200),
        "own_is_due": OwnIsDue(1200),
        "relative": schedule(1200, relative=True),
        "quarters": crontab("*/15"),
        "every_hour": crontab("45"),
        "affected": crontab(affected[1], affected[0]),
        "afterwards": crontab(after.minute, after.hour),
    }
    with SimulatedBeat(single.url, start, schedules, timezone=zone) as beat:
        beat.start()
        beat.run_until(change + 10 * MINUTE)
        beat.start()  # a failover during the repeated hour
        beat.run_until(end)
        queued = beat.queued()
    assert beat.sent == {
        **dict.fromkeys(
            ("interval", "own_estimate", "own_is_due", "relative"), every_minute[19::20]
        ),
        "hourly": every_minute[59::60],
        "quarters": every_minute[14::15],
        "every_hour": [each for each in every_minute if each.astimezone(local).minute == 45],
        "affected": [change + minutes * MINUTE],
        "afterwards": [end],
    }
    for name, times in beat.sent.items():  # no task was dropped as a duplicate
        due = [each["beat_due"] for each in queued if each["task"] == name]
        assert due == [each.astimezone(local).isoformat() for each in times]


@pytest.mark.parametrize(("zone", "change_at"), [each[:2] for each in CHANGES])
def test_catch_up_window_uses_elapsed_time_across_daylight_saving_change(
    single: Cluster, zone: str, change_at: str
) -> None:
    change = datetime.fromisoformat(f"{change_at}+00:00")
    schedules = {"interval": 600, "crontab": crontab("*/10")}
    settings = {"timezone": zone, "raftmq_beat": {"catch_up": 1800}}
    with SimulatedBeat(single.url, change - 2 * HOUR, schedules, **settings) as beat:
        beat.start().tick()
        beat.now = change + 15 * MINUTE
        beat.run_until(beat.now)
        queued = beat.queued()
    for name in schedules:
        due = [datetime.fromisoformat(each["beat_due"]) for each in queued if each["task"] == name]
        assert [each.astimezone(UTC) - change for each in due] == [
            number * MINUTE for number in (-10, 0, 10)
        ]
