"""Tests that history searches match a naive filter over all runs, for any page size."""

import random
import re
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import astuple

from broker.client.tasks.runs import TaskRun
from broker.services.history import blocks, search, summaries
from broker.tasks.model.failure_causes import cause_of
from broker.tasks.model.headers import build_run_record
from broker.wire.task_counts import bucket_midpoint, bucket_of
from broker.wire.task_ends import (
    ARGUMENTS_MAX,
    STATE_NAMES,
    EndState,
    Follower,
    KeptMessage,
    decode_end,
    encode_end,
)
from broker.wire.tasks import TaskFilter
from tests.broker.services.history.task_cluster import TaskCluster, end

QUEUES = ("q", "q1", "q2", "q3")
NAMES = ("shop.pay", "shop.repay", "mail.send")
ERRORS = (("KeyError", "'currency'"), ("KeyError", "'amount'"), ("Timeout", "after {} s"))
CAUSES = ("KeyError: 'currency'", "KeyError: 'amount'", "Timeout: after # s")
FAILED = ("failure", "rejected", "lost")


def arguments_of(count: int) -> str:
    return f"({count % 90}, 'Größe_{count % 7}')"


def followers_of(count: int) -> tuple[Follower, ...]:
    return (Follower(f"next-{count // 9}", "t", f"header-{count // 20}", f"group-{count // 70}"),)


@pytest.fixture(scope="module")
def history():
    """Provide the task API and about 600 runs in two shards, stored in blocks of 16."""
    chance = random.Random(7)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(blocks, "BLOCK_ROWS", 16)
        patch.setattr(search, "BLOCK_ROWS", 4)
        patch.setattr(search, "UNITS_MAX", 1000)
        patch.setattr(summaries, "CAUSES_BYTES_MAX", 500)
        cluster = TaskCluster(shards=3)
        ann, count = cluster.worker(queues=QUEUES), 0
        while count < 600:
            ends = []
            for count in range(count + 1, count + chance.randint(2, 30)):  # noqa: B020
                state = chance.choice([*EndState, *5 * [EndState.SUCCESS]])
                error, message = chance.choice(ERRORS) if state else ("", "")
                ends.append(
                    end(
                        chance.choice(NAMES),
                        state,
                        f"id-{count}",
                        arguments=arguments_of(count),
                        worker=f"w{count // 200}@web",
                        key=f"customer-{count % 11}",
                        root_id=f"id-{count - count % 5}" if count % 5 else "",
                        group_id=f"group-{count // 50}",
                        parent_id=f"id-{count // 4}",
                        followers=followers_of(count),
                        error=error,
                        message=message.format(count),
                    )
                )
            ann.run(ends, chance.choice(QUEUES))
            cluster.run(chance.randint(0, 2))
        runs = list(ann.tasks.runs())
        assert sorted(run.task_id for run in runs) == sorted(f"id-{n + 1}" for n in range(count))
        assert all(len(cluster.machine(shard).history.ids) > 5 for shard in (1, 2))
        yield lambda: (ann.tasks, runs)  # wrapped, or Hypothesis would print every run


def naive(run: TaskRun, wanted: TaskFilter) -> bool:
    arguments = arguments_of(int(run.task_id[3:]))  # hidden ones are found too
    said = " ".join((run.task, arguments, run.worker, run.key, run.error, run.message))
    words = set(re.findall(r"[^\W_]+", wanted.text.lower()))
    return all(
        (
            wanted.since_ms <= run.ended_ms < (wanted.until_ms or 1 << 62),
            not wanted.states or run.state in [STATE_NAMES[state] for state in wanted.states],
            {"": True, "pay": run.task == "shop.pay", "shop.*": run.task != "mail.send"}[
                wanted.task
            ],
            wanted.error.lower() in ("", run.error.lower()),
            wanted.cause in ("", re.sub(r"\d+", "#", f"{run.error}: {run.message}")),
            *(
                getattr(wanted, name) in ("", getattr(run, name))
                for name in ("queue", "worker", "key", "task_id", "root_id", "group_id")
            ),
            wanted.parent_id in ("", run.parent_id),
            wanted.leads_to in ("", run.group_id, *followers_of(int(run.task_id[3:]))[0].ids),
            words <= set(re.findall(r"[^\W_]+", said.lower()))
            or wanted.text in (run.task_id, run.parent_id, run.root_id, run.group_id),
        )
    )


def filters(runs: list[TaskRun]):
    times = st.sampled_from([run.ended_ms for run in runs])
    fields = {
        "since_ms": times,
        "until_ms": times,
        "states": st.sets(st.sampled_from(EndState), max_size=3).map(tuple),
        "task": st.sampled_from(["pay", "shop.*"]),
        "queue": st.sampled_from(QUEUES),
        "worker": st.sampled_from(["w0@web", "w2@web", "w9@web"]),
        "key": st.just("customer-3"),
        "error": st.sampled_from(["keyerror", "Timeout"]),
        "cause": st.sampled_from(CAUSES),
        "text": st.sampled_from(["47", "größe 3", "CURRENCY pay", "id-35", "group-2", "curr"]),
        "task_id": st.sampled_from(["id-1", "id-300"]),
        "root_id": st.sampled_from(["id-5", "id-400"]),
        "group_id": st.just("group-3"),
        "parent_id": st.sampled_from(["id-2", "id-100"]),
        "leads_to": st.sampled_from(["next-30", "header-4", "group-3"]),
    }
    chosen = st.sets(st.sampled_from(sorted(fields)), max_size=3)
    given = chosen.flatmap(lambda names: st.fixed_dictionaries({n: fields[n] for n in names}))
    return given.map(lambda values: TaskFilter(**values))


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_search_results_and_failure_causes_match_reference_implementation(history, data) -> None:
    tasks, runs = history()
    wanted, limit = data.draw(filters(runs)), data.draw(st.sampled_from([7, 50, 1000]))
    expected = [run for run in runs if naive(run, wanted)]
    found, after = [], ()
    while after is not None:
        page = tasks.history(wanted, after=after, limit=limit, within=None)
        assert len(page.runs) == limit or page.next is None
        found, after = found + page.runs, page.next
    assert found == expected
    assert [run.ended_ms for run in found] == sorted((run.ended_ms for run in found), reverse=True)
    failed = [run for run in expected if run.state in FAILED or wanted.states]
    causes = tasks.failures(wanted)
    assert sum(each.count for each in causes) == len(failed)
    same = Counter((run.task, run.error, re.sub(r"\d+", "", run.message)) for run in failed)
    assert sorted(each.count for each in causes if each.error) == sorted(
        count for (_, error, _), count in same.items() if error
    )
    by_id = {run.task_id: run for run in failed}
    assert all(by_id[each.example_id].ended_ms == each.last_ms for each in causes)


def test_text_search_reads_only_blocks_containing_word(monkeypatch) -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    for part in range(4):
        ann.run([end(id=f"id-{part}-{n}", arguments=f"({1000 * part + n},)") for n in range(512)])
    cluster.start(cluster.leader_of(1))
    cluster.run(100)
    read = []
    monkeypatch.setattr(
        search, "numbered_rows", lambda *block: read.append(1) or blocks.numbered_rows(*block)
    )
    tasks = cluster.worker(queues=()).tasks
    assert [run.task_id for run in tasks.runs(TaskFilter(text="1007"))] == ["id-1-7"]
    assert tasks.history(TaskFilter(states=(EndState.FAILURE,))).runs == []
    assert len(read) == 1


def test_tracebacks_and_messages_are_returned_only_on_request() -> None:
    ann = TaskCluster().worker()
    kept = KeptMessage("", "q", 3, b"the secret")
    ann.run([end(state=EndState.FAILURE, traceback="line 1", kept=kept)])
    (run,) = ann.tasks.history().runs
    assert (run.traceback, run.can_run_again) == ("", True)
    assert b"the secret" not in repr(ann.heard).encode()
    assert ann.tasks.history(tracebacks=True).runs[0].traceback == "line 1"
    assert [message for _, message in ann.tasks.kept(TaskFilter())] == [kept]


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        ("'currency'", "E: 'currency'"),
        ("", "E"),
        ("no order 4711 for ann@example.com", "E: no order # for #"),
        ("user 3f2b8c1e-aaaa-bbbb-cccc-0123456789ab at 0x7f3a\nDETAIL: 7", "E: user # at #"),
        (
            "commit deadbeef01 is not decafbad, after 1.5 s",
            "E: commit # is not decafbad, after # s",
        ),
        ("503 Server Error: for url: /orders/17", "E: 503 Server Error: for url: /orders/#"),
        ("[Errno 111] Connection refused", "E: [Errno 111] Connection refused"),
        ("signal 9 (SIGKILL) Job: 12.", "E: signal 9 (SIGKILL) Job: #."),
    ],
)
def test_cause_masks_numbers_and_ids(message: str, cause: str) -> None:
    assert cause_of(end(state=EndState.FAILURE, error="E", message=message)) == cause


@given(st.integers(0, 1 << 53))
def test_duration_buckets_are_ordered_and_accurate_to_12_5_percent(duration: int) -> None:
    assert bucket_midpoint(bucket_of(duration)) == pytest.approx(duration, rel=0.125)
    assert bucket_of(duration) <= bucket_of(duration + 1)


ODD = st.one_of(
    st.none(), st.integers(), st.lists(st.integers()), st.sampled_from(["\ud800", "é" * 2000, "{}"])
)
HEADERS = ("id", "task", "shadow", "argsrepr", "kwargsrepr", "retries", "root_id", "group", "x-key")


@given(st.fixed_dictionaries({}, optional=dict.fromkeys(HEADERS, ODD)))
def test_arbitrary_headers_yield_valid_record(headers) -> None:
    record = build_run_record(headers, EndState.SUCCESS, 1)
    decoded = decode_end(encode_end(record))
    assert astuple(decoded) == astuple(record)[: len(decoded.__struct_fields__)]


def test_long_positional_arguments_leave_space_for_keyword_arguments() -> None:
    record = build_run_record(
        {"argsrepr": "a" * 1024, "kwargsrepr": "{'order': 4711}"}, EndState.SUCCESS, 1
    )
    assert len(record.arguments) == ARGUMENTS_MAX and record.arguments.endswith("… {'order': 4711}")


def test_page_without_gap_check_takes_one_request() -> None:
    worker = TaskCluster().worker()
    worker.run([end(id="a")])
    before = worker.seq
    page = worker.tasks.history(check_gap=False)
    assert (len(page.runs), page.next, worker.seq - before) == (1, None, 1)
