"""Tests that due times are deterministic, and of catching up on missed runs."""

from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.schedules import crontab, schedule
from hypothesis import example, given
from hypothesis import strategies as st

from kombu_transport.beat.due import due_after, from_us, next_due, to_us

UTC = UTC
START = datetime(2027, 3, 1, 12, 0, 7, 123456, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
app = Celery("due", set_as_current=False)


def every(seconds: float) -> schedule:
    return schedule(seconds, app=app)


def cron(*fields: str, zone: str = "UTC") -> crontab:
    zoned = Celery("due", set_as_current=False)
    zoned.conf.timezone = zone
    return crontab(*fields, app=zoned)


def all_due(one: Any, last: datetime, until: datetime) -> list[datetime]:
    found = []
    while (last := next_due(one, last)) <= until:
        found.append(last)
    return found


def test_interval_does_not_drift() -> None:
    due = all_due(every(0.7), START, START + MINUTE)
    assert due == [START + n * timedelta(seconds=0.7) for n in range(1, 86)]


def test_crontab_is_due_at_its_configured_minutes() -> None:
    due = all_due(cron("*/20", "13"), START, START + timedelta(days=1))
    assert [time.isoformat() for time in due] == [
        f"2027-03-01T13:{minute}:00+00:00" for minute in ("00", "20", "40")
    ]


@pytest.mark.parametrize(("day", "hours"), [("2027-03-28", 23), ("2027-10-31", 25)])
def test_each_elapsed_hour_counts_once_on_daylight_saving_days(day: str, hours: int) -> None:
    zone = ZoneInfo("Europe/Berlin")
    start = datetime.fromisoformat(day).replace(tzinfo=zone)
    end = (start + timedelta(days=1)).astimezone(UTC)
    assert (end - start.astimezone(UTC)) == timedelta(hours=hours)
    due = all_due(every(3600), start.astimezone(UTC), end)
    assert len(due) == hours
    daily = all_due(cron("30", "12", zone="Europe/Berlin"), start, end)
    assert [time.astimezone(zone).hour for time in daily] == [12]


@given(st.integers(0, 10**6), st.sampled_from(["interval", "crontab"]))
def test_due_times_do_not_depend_on_current_time(late: int, kind: str) -> None:
    one: Any = every(61.5) if kind == "interval" else cron("*/7", "*/3")
    first = next_due(one, START)
    again = every(61.5) if kind == "interval" else cron("*/7", "*/3")
    again.nowfun = lambda: START + timedelta(seconds=late)
    assert next_due(again, START) == first > START
    assert from_us(to_us(first), UTC) == first


@pytest.mark.slow
@example(every(3601.0), 3600, 0)
@given(
    st.one_of(
        st.floats(0.5, 5000).map(lambda s: every(round(s, 3))),
        st.sampled_from([("*",), ("*/7", "*/3"), ("0", "4"), ("*", "9"), ("5,50", "*", "1")]).map(
            lambda fields: cron(*fields)
        ),
    ),
    st.integers(0, 5 * 86_400),
    st.integers(0, 3600),
)
def test_catch_up_sends_runs_missed_within_window_or_falls_back_to_latest(
    one: Any, late_s: int, catch_up_s: int
) -> None:
    now, catch_up = START + timedelta(seconds=late_s), timedelta(seconds=catch_up_s)
    missed = all_due(one, START, now) if late_s < 3600 or not isinstance(one, schedule) else None
    fired, last = [], START
    while (due := due_after(one, last, now, catch_up)) <= now:
        fired.append(due)
        last = due
        if missed is None and len(fired) > 2:
            break
    assert due > now or missed is None
    if missed is not None:
        recent = [time for time in missed if time > now - catch_up]
        assert fired == (recent or missed[-1:])
    else:
        assert all((time - START) % one.run_every == timedelta() for time in fired)
        assert bool(fired) == (now - START >= one.run_every)
        assert all(time > now - max(catch_up, one.run_every) for time in fired)


ZONES = ["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago"]


@given(
    st.sampled_from([("*/7", "*/3"), ("5,50", "4,23", "1"), ("0", "0", "*", "31", "1,3")]),
    st.integers(0, 400 * 86_400),
)
def test_crontab_matches_celery_without_clock_changes(fields: tuple[str, ...], after: int) -> None:
    one = cron(*fields, zone="Asia/Kathmandu")
    last = (START + timedelta(seconds=after)).astimezone(one.tz)
    one.nowfun = lambda: last
    assert next_due(one, last) == last + one.remaining_estimate(last)


@pytest.mark.parametrize("zone", ZONES)
def test_relative_weekly_schedule_stays_at_local_midnight_after_long_pause(zone: str) -> None:
    weekly = schedule(timedelta(days=7), relative=True, app=cron(zone=zone).app)
    monday = datetime(2027, 1, 4, tzinfo=ZoneInfo(zone))
    now = datetime(2027, 7, 8, tzinfo=UTC)
    assert due_after(weekly, monday, now, MINUTE) == monday.replace(month=7, day=5)


def test_crontab_finds_leap_day_40_years_ahead() -> None:
    leap_monday = cron("0", "0", "mon", "29", "2")
    last = datetime(2072, 2, 29, tzinfo=UTC)
    assert next_due(leap_monday, last) == datetime(2112, 2, 29, tzinfo=UTC)


def test_long_gap_is_skipped_in_one_step() -> None:
    now = START + timedelta(days=30)
    assert due_after(every(1), START, now, MINUTE) == now - MINUTE + timedelta(seconds=1)
    yearly = cron("0", "0", "1", "1")
    later = START + timedelta(days=800)
    assert due_after(yearly, START, later, MINUTE) == datetime(2029, 1, 1, tzinfo=UTC)


def test_zero_interval_still_advances() -> None:
    assert next_due(every(0), START) > START
