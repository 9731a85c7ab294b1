"""A short run of the combined workload, and checks that each of its invariants can fail."""

from __future__ import annotations

import pytest

from tests.chaos.combined.invariants import Call, Outcome, Pause, Run, violations
from tests.chaos.combined.run import run


@pytest.mark.long
@pytest.mark.timeout(900)
def test_features_keep_their_promises_together_under_faults(tmp_path) -> None:
    report = run(tmp_path, seconds=90, per_s=8, seed=1)
    assert report.violations == []
    assert len(report.runs) == 12, "every task has run"
    assert report.faults["rolling deploys"] and report.faults["tasks paused"]


def call(task="plain", label=1, result=1, outcome=Outcome.CONFIRMED, parts=()) -> Call:
    return Call(task, label, "id", "a", 10.0, outcome, list(parts), result)


def ran(task="plain", label=1, *, id="id", redelivered=False, at=20.0) -> Run:
    return Run(task, str(label), id, redelivered, at)


def due(second: int, id: str) -> Run:
    return ran("periodic", f"2027-01-01T00:00:0{second}+00:00", id=id)


LIMITED = [call("limited", n, n) for n in range(4)]


@pytest.mark.parametrize(
    ("calls", "runs", "expected"),
    [
        ([call()], [ran(), ran(redelivered=True)], None),
        ([call()], [ran(), ran()], "queued twice"),
        ([call()], [], "wrong result"),
        ([call()], [ran(at=14.0)], "while it was paused"),
        ([call(result=None)], [ran()], "no final state"),
        ([call(result="WorkerLostError")], [ran()], "wrong result"),
        ([call("early", result="WorkerLostError")], [], None),
        ([call(outcome=Outcome.REJECTED)], [ran()], "although it was rejected"),
        ([call("failing", result="LookupError")], [ran("failing")], "errback"),
        ([call("render", 4, 7)], [ran("render", 7)], None),
        ([call("render", 4, 1)], [ran("render", 1)], "wrong result"),
        ([call("body", 2, [1], parts=[call()])], [ran(), ran("body", 2)], None),
        ([call("body", 2, [3], parts=[call()])], [ran(), ran("body", 2)], "wrong result"),
        (LIMITED, [ran("limited", n, at=n * 0.34) for n in range(4)], None),
        (LIMITED, [ran("limited", n, at=n * 0.33) for n in range(4)], "exceeded its rate"),
        ([], [due(0, "a"), due(0, "a"), due(2, "b")], None),
        ([], [due(0, "a"), due(0, "b")], "sent twice"),
        ([], [due(0, "a"), due(4, "b")], "no periodic run"),
    ],
)
def test_invariants_report_exactly_the_broken_promise(calls, runs, expected) -> None:
    found = violations(calls, runs, [Pause("plain", 5.0, 15.0)], {"id": ["crashed", "success"]})
    assert [expected in each for each in found] == [True] if expected else not found


@pytest.mark.parametrize("rows", [[], ["retry"], ["success", "success"]])
def test_history_needs_one_final_row(rows) -> None:
    assert violations([call()], [ran()], [], {"id": rows}) == [
        f"plain 1 (id) has the history {rows}"
    ]
