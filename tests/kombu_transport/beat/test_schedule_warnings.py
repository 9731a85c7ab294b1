"""Tests of the warnings about overdue `beat_schedule` entries, and of the checks' limits."""

import time
from contextlib import closing

import msgspec
import pytest
from msgspec.structs import replace

from broker.actions.tasks.list_schedules import ListSchedule, ListScheduleWarnings
from broker.actions.tasks.schedule import failed_jobs
from broker.actions.tasks.schedule.outcomes import reported_failure
from broker.actions.tasks.schedule.stored import stored_entry_view
from broker.actions.tasks.schedule.views import JobRun, RunState
from broker.actions.tasks.schedule_entries import ForgetSchedule
from broker.client import Client, TaskFilter
from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import EntryRecord, earlier_runs, run_task_id, sent_runs
from broker.errors import InvalidArgument, NotFound, PreconditionFailed
from broker.services.history.blocks import decode_summary, seal_command
from broker.services.history.filters import RowFilter
from broker.wire.task_ends import FAILED, EndState, TaskEnd, encode_end
from tests.kombu_transport.beat.support import HOURLY, make_late, scheduler_of, store_in_the_past
from tests.support.full_history import enable_history, record_run

ENTRY = {"task": "shop.total", "schedule": 3600}


@pytest.fixture
def url(single, tmp_path):
    return f"{single.url.rstrip('/')}/{tmp_path.name}"


@pytest.fixture
def client(url):
    with Client(url) as client:
        yield client


def checks(client):
    return [each.check for each in ListScheduleWarnings().act(client)]


def test_dead_scheduler_gives_one_warning_until_it_is_forgotten(url, client):
    with closing(scheduler_of(url, "shop", a=ENTRY, b=ENTRY)), pytest.raises(PreconditionFailed):
        ForgetSchedule("shop").act(client)
    for seconds, expected in ((30, []), (61, ["overdue_schedules"])):
        make_late(client, "a", seconds)
        make_late(client, "b", seconds)
        assert checks(client) == expected
    ScheduleStore(client, "shop").request_run("a", is_in_code=True)
    assert ForgetSchedule("shop").act(client).warnings == []
    assert checks(client) == ListSchedule().act(client).schedulers == []
    with pytest.raises(NotFound):
        ForgetSchedule("shop").act(client)
    with closing(scheduler_of(url, "shop", c=ENTRY)):
        assert [each.name for each in ListSchedule().act(client).entries] == ["c"]


def test_removed_entry_is_not_overdue_but_that_of_a_stalled_scheduler_is(url, client):
    scheduler_of(url, "shop", a=ENTRY, b=ENTRY).close()
    make_late(client, "a", 600)
    with closing(scheduler_of(url, "shop", b=ENTRY)):
        assert checks(client) == []
        make_late(client, "b", 600)
        assert "although its scheduler is active" in ListScheduleWarnings().act(client)[0].text


@pytest.mark.parametrize(("resumed_s", "count"), [(0, 0), (61, 1)])
def test_paused_entry_is_overdue_only_a_minute_after_it_is_resumed(url, client, resumed_s, count):
    scheduler_of(url, "shop", a=ENTRY).close()
    make_late(client, "a", 600)
    store_in_the_past(client, 900).set_paused("a", True, is_in_code=True)
    assert checks(client) == []
    store_in_the_past(client, resumed_s).set_paused("a", False, is_in_code=True)
    assert checks(client) == ["overdue_schedules"] * count


def test_incomplete_check_says_so(single, client, monkeypatch):
    store, now_us = ScheduleStore(client, "shop"), time.time_ns() // 1000
    store.set(dict.fromkeys("ab", HOURLY))
    store.save_records(
        {name: EntryRecord(now_us, 1, task_id=name, sent_us=now_us) for name in "ab"}
    )
    for name in "ab":
        record_run(client, "celery", "shop.total", name, fails=True)
    monkeypatch.setattr(failed_jobs, "FAILED_MAX", 2)
    assert checks(client) == ["failed_schedules"] * 2
    monkeypatch.setattr(failed_jobs, "FAILED_MAX", 1)
    assert checks(client) == ["failed_schedules", "unchecked_schedules"]
    (warning,), is_cut_short = failed_jobs.find_failed_jobs(client, 0)
    assert is_cut_short and warning.text.endswith("were checked: the check took more than 0 s.")
    client.tasks.keep(keep_ms=0)
    try:
        assert "history is disabled" in ListScheduleWarnings().act(client)[0].text
    finally:
        enable_history(single)


@pytest.mark.parametrize(
    ("minutes", "states", "reported"),
    [
        (31, "failed finished", 0),
        (31, "finished failed", None),
        (31, "unfinished canceled failed", 2),
        (31, "not_sent", 0),
        (31, "unknown failed", None),
        (30, "failed", 0),
        (30, "unfinished unfinished unfinished unfinished failed", None),
        (30, "failed failed finished failed failed", None),
        (30, "unfinished failed failed failed finished", 1),
        (30, "unfinished unfinished unfinished failed failed", 3),
    ],
)
def test_rare_job_fails_at_once_and_frequent_job_after_three_runs(minutes, states, reported):
    runs = [JobRun(str(age), 0, RunState(state)) for age, state in enumerate(states.split())]
    entry = stored_entry_view("shop", "a", HOURLY, EntryRecord(0), 0)
    entry = replace(entry, runs=runs, count=9, last_ms=1, next_ms=1 + minutes * 60_000)
    assert reported_failure(entry) == (None if reported is None else runs[reported])


@pytest.mark.parametrize(("minutes", "samples"), [(1, 2), (1440, 0)])
def test_record_of_frequent_job_keeps_runs_that_have_had_time_to_fail(minutes, samples):
    record = EntryRecord(0)
    for number in range(1, 200):
        at_us = number * minutes * 60_000_000
        record = EntryRecord(
            at_us, task_id=str(number), sent_us=at_us, earlier=earlier_runs(record)
        )
        ages = [number - int(run.task_id) for run in sent_runs(record)]
        if number > 60:
            assert ages[:5] == [0, 1, 2, 3, 4] and len(ages) <= 8
            assert sum(age > 15 for age in ages) == samples


def test_search_for_roots_reads_only_blocks_that_can_match():
    good, bad, absent = (run_task_id("shop", name, "1") for name in "abc")
    ends = [TaskEnd("t", good, EndState.SUCCESS)]
    ends += [TaskEnd("t", "step", EndState.FAILURE, root_id=root) for root in (bad, "fixed")]
    summary = decode_summary(seal_command(0, [(1, "/", "q", encode_end(e)) for e in ends]).summary)

    def matching(summary, states):
        return [
            id
            for id in (good, bad, absent, "fixed", "other")
            if RowFilter("/", TaskFilter(root_ids=(id,), states=states), 0).may_match_block(summary)
        ]

    assert matching(summary, FAILED) == [bad, "fixed"]
    assert matching(summary, ()) == [good, bad, "fixed"]
    released = decode_summary(msgspec.msgpack.encode(msgspec.structs.astuple(summary)[:5]))
    assert matching(released, FAILED) == [good, bad, "fixed"]


def test_search_accepts_a_thousand_roots(client):
    for id in ("999", "1000"):
        record_run(client, "celery", "shop.total", id)
    ids = tuple(map(str, range(1001)))
    assert [run.task_id for run in client.tasks.runs(TaskFilter(root_ids=ids[:-1]))] == ["999"]
    with pytest.raises(InvalidArgument, match="root_ids has 1,001 entries"):
        client.tasks.history(TaskFilter(root_ids=ids))
