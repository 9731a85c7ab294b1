"""Tests of the validation, limits and atomicity of edits to stored schedule entries."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest
from celery import chain
from celery.schedules import crontab, schedule
from msgspec.structs import replace

from broker.client.schedule_store import REQUESTED_RUNS_MAX, ScheduleStore, bucket_of
from broker.client.schedules import (
    ENTRY_BYTES_MAX,
    ENTRY_NAME_BYTES_MAX,
    encode_entry,
    requested_run_id,
)
from broker.errors import ConfigError, ResourceExhausted
from kombu_transport import schedules
from kombu_transport.beat.due import to_us
from kombu_transport.beat.validation import PERIOD_MAX_S, build_entry
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat

START = datetime(2027, 3, 1, 5, 0, tzinfo=UTC)


@pytest.fixture
def beat(single):
    with SimulatedBeat(single.url, START, {}) as beat:
        yield beat


def names_in_one_bucket(count):
    return list(itertools.islice((n for n in map(str, range(10**6)) if not bucket_of(n)), count))


def test_set_rejects_invalid_input_and_stores_nothing(beat):
    @beat.app.task(name="report", lazy=False, shared=False)
    def report(customer):
        pass

    task = report.s(1)
    rejections = [
        ("name", [7, "", "a\nb", "\ud800"], "name"),
        ("schedule", ["0 0 30 2 *", "0 0 31 4 *"], "matches no date|never occurs"),
        ("schedule", ["* * *", "@never"], "five fields"),
        ("schedule", ["61 * * * *", "*/0 * * * *", "x * * * *", "1,,2 * * * *"], "is invalid"),
        ("schedule", [" "], "empty"),
        ("schedule", [0, -1, True, float("nan"), float("inf"), timedelta()], "the interval"),
        ("schedule", [None, schedule(60, relative=True), crontab(nowfun=beat.app.now)], "stored"),
        ("schedule", [START.replace(year=1970), START.replace(year=3001)], "between the years"),
        ("timezone", ["Mars/Olympus", "", "Europe", "../UTC"], "is unknown"),
        ("timezone", [timezone(timedelta(hours=2)), 2], "no IANA name"),
        ("spread", [-1, "5", None], "spread"),
        ("overlap", ["skip", None], "overlap"),
        ("task", [None, 7, "", len], "task is"),
        ("task", [chain(task, task)], "cannot be scheduled"),
        ("task", [report, report.s(1, 2), report.s(client=1)], "do not match"),
        ("task", [report.s(x) for x in (object(), {1}, float("nan"), "\ud800")], "as JSON"),
        ("task", [task.clone(task_id="a"), task.clone(eta=START)], "cannot be part"),
        ("task", [task.clone(priority="high"), task.clone(queue=7)], "must be of type"),
        ("task", [task.clone(expires=START), task.clone(countdown=-1)], "option"),
        ("task", [task.clone(headers={"x-key": ["a"]})], "x-key"),
    ]
    stored, valid = schedules(beat.app), {"name": "a", "schedule": 60, "task": task}
    for argument, values, message in rejections:
        for value in values:
            with pytest.raises(ConfigError, match=message):
                stored.set(**{**valid, argument: value})
    assert stored.list() == []
    assert stored.set(**valid)


def test_set_distinguishes_and_restores_the_types_of_arguments(beat):
    stored = schedules(beat.app)
    for value in (1, True, 1.0, Decimal(1), START):
        task = beat.app.signature("report", [value])
        assert [stored.set("a", 60, task), stored.set("a", 60, task)] == [True, False]
        (restored,) = stored.get("a").args
        assert (restored, type(restored)) == (value, type(value))


def test_explicit_defaults_are_not_a_change(beat):
    stored = schedules(beat.app)
    assert stored.set("a", 60, "report")
    decoded = {"timezone": b"UTC".decode(), "overlap": b"merge".decode(), "spread": float("0")}
    assert not stored.set("a", 60, "report", **decoded)


def test_limits_of_an_entry_are_exact(beat):
    def sized(size):
        empty = len(encode_entry(build_entry(60, "report", [""])))
        return beat.app.signature("report", ["x" * (size - empty)])

    stored, valid = schedules(beat.app), {"name": "a", "schedule": 60, "task": "report"}
    name = "é" + "n" * (ENTRY_NAME_BYTES_MAX - 2)
    for argument, allowed, rejected in [
        ("name", name, name + "n"),
        ("task", sized(ENTRY_BYTES_MAX), sized(ENTRY_BYTES_MAX + 1)),
        ("schedule", 1, 0.999),
        ("schedule", PERIOD_MAX_S, PERIOD_MAX_S + 1),
        ("spread", PERIOD_MAX_S, PERIOD_MAX_S + 1),
    ]:
        assert stored.set(**{**valid, argument: allowed})
        with pytest.raises(ConfigError):
            stored.set(**{**valid, argument: rejected})
    beat.start()
    beat.run_until(START + timedelta(seconds=60))
    assert [each["id"] for each in beat.queued()] == [stored.get(name).last_task_id]


@pytest.mark.slow
def test_manual_runs_are_limited_until_they_are_sent(beat):
    stored = schedules(beat.app)
    waiting = tuple(range(1, REQUESTED_RUNS_MAX))
    entry = replace(build_entry("@yearly", "report", overlap="allow"), runs=waiting)
    with beat.client() as client:
        ScheduleStore(client, "simulated", now_us=lambda: to_us(START)).set({"a": entry})
    ids = [*(requested_run_id("simulated", "a", each) for each in waiting), stored.run("a").id]
    with pytest.raises(ResourceExhausted, match="start a scheduler"):
        stored.run("a")
    beat.start()
    beat.run_until(START)
    ids.append(stored.run("a").id)
    beat.run_until(START)
    assert [each["id"] for each in beat.queued()] == ids


def test_full_bucket_rejects_an_entry_until_another_is_deleted(beat):
    stored, task = schedules(beat.app), beat.app.signature("report", ["x" * 32_000])
    *fitting, extra = names_in_one_bucket(33)
    with beat.client() as client:
        entry = build_entry(60, "report", task.args)
        ScheduleStore(client, "simulated").set(dict.fromkeys(fitting, entry))
    with pytest.raises(ResourceExhausted, match="the schedule is full"):
        stored.set(extra, 60, task)
    assert stored.delete(fitting[0])
    assert stored.set(extra, 60, task)


@pytest.mark.slow
def test_concurrent_edits_of_one_bucket_are_all_kept(beat):
    stored, names = schedules(beat.app), names_in_one_bucket(24)

    def edit(name):
        return stored.set(name, 60, "report") and stored.pause(name)

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(edit, names))
    assert {each.name: each.paused for each in stored.list()} == dict.fromkeys(names, True)
