"""A short run of the combined workload, and checks that each of its invariants can fail."""

from random import Random

import pytest

from broker.client import Client
from tests.chaos.combined import resumptions
from tests.chaos.combined.app import MAIN
from tests.chaos.combined.backlog import Backlog
from tests.chaos.combined.faults import CombinedFaults
from tests.chaos.combined.invariants import LOST, Call, Outcome, Pause, Run, violations
from tests.chaos.combined.run import run
from tests.support.cluster import Cluster, ClusterError


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("acks", ["stock", "safe"])
def test_features_keep_their_promises_together_under_faults(tmp_path, acks) -> None:
    report = run(tmp_path, seconds=90, per_s=8, seed=1, waiting=10_000, acks=acks)
    assert report.violations == []
    assert len(report.runs) == 14, "every task has run"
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
        ([call("early", result="WorkerLostError")], [], "not kept"),
        ([call("early")], [ran("early"), ran("early", redelivered=True)], "started 2 times"),
        ([call(outcome=Outcome.REJECTED)], [ran()], "although it was rejected"),
        ([call("failing", result="LookupError")], [ran("failing")], "errback"),
        ([call("render", 4, 7)], [ran("render", 7)], None),
        ([call("render", 4, 1)], [ran("render", 1)], "wrong result"),
        ([call("body", 2, [1], parts=[call()])], [ran(), ran("body", 2)], None),
        ([call("body", 2, [3], parts=[call()])], [ran(), ran("body", 2)], "wrong result"),
        ([call("export", 5, [*range(5, 17)])], [ran("export", 5)], None),
        ([call("export", 5, [*range(6, 17)])], [ran("export", 5)], "wrong result"),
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


@pytest.mark.parametrize(
    ("calls", "runs", "kept", "expected"),
    [
        ([call(result=LOST)], [ran()], {"id"}, None),
        ([call(result=LOST)], [], {"id"}, None),
        ([call(result=LOST)], [ran()], set(), "not kept"),
        ([call()], [ran()], {"id"}, "is kept, although"),
        ([call()], [ran(), ran(redelivered=True)], set(), "started 2 times"),
        ([call("export", result=LOST)], [], {"id"}, "wrong result"),
        ([call("body", 2, "ChordError", parts=[call(result=LOST)])], [], set(), None),
        ([call("body", 2, "ChordError", parts=[call()])], [ran()], set(), "wrong result"),
        ([], [due(0, "a"), due(4, "b")], {"c"}, None),
        ([], [due(0, "a"), due(4, "b")], {"a"}, "no periodic run"),
    ],
)
def test_stock_task_starts_once_and_is_kept_if_lost(calls, runs, kept, expected) -> None:
    found = violations(calls, runs, [], {"id": ["lost"]}, kept, "stock")
    assert [expected in each for each in found] == [True] if expected else not found


@pytest.mark.parametrize("rows", [[], ["retry"], ["success", "success"]])
def test_history_needs_one_final_row(rows) -> None:
    assert violations([call()], [ran()], [], {"id": rows}) == [
        f"plain 1 (id) has the history {rows}"
    ]


def test_each_interruption_allows_one_more_run_that_is_not_redelivered() -> None:
    calls, history = [call("export", 0, [*range(12)])], {"id": ["interrupted", "success"]}
    assert violations(calls, [ran("export", 0)] * 2, [], history) == []
    assert violations(calls, [ran("export", 0)] * 3, [], history) == [
        "export 0 (id) was queued twice"
    ]


def attempt(start, end=resumptions.ITEMS, *, handed_over=False) -> resumptions.Attempt:
    return resumptions.Attempt("id", start, [*range(start, end)], handed_over)


@pytest.mark.parametrize(
    ("attempts", "unsaved", "expected"),
    [
        ([attempt(0, 5), attempt(4)], set(), None),
        ([attempt(0, 5), attempt(3)], set(), "repeated 2 items after 1 crashes"),
        ([attempt(0, 5, handed_over=True), attempt(5)], set(), None),
        ([attempt(0, 5, handed_over=True), attempt(4)], set(), "repeated 1 items after 0 crashes"),
        ([attempt(0), attempt(0)], {"other"}, "repeated 12 items"),
        ([attempt(0, 5), attempt(0)], {"id"}, None),
        ([attempt(0, 5), attempt(6)], {"id"}, "skipped the items [5]"),
        ([], set(), "skipped"),
    ],
)
def test_resumable_task_skips_nothing_and_repeats_one_item_per_crash(attempts, unsaved, expected):
    found = [*resumptions.violations(attempts, {"id"}, unsaved)]
    assert [expected in each for each in found] == [True] if expected else not found


def test_only_runs_that_load_a_checkpoint_count_as_resumptions() -> None:
    attempts = [attempt(0, 1), attempt(0, 5, handed_over=True), attempt(5)]
    counted = +resumptions.summarize(attempts, set())
    assert counted == {"tasks": 1, "resumptions": 1, "handovers": 1, "repeated items": 1}


def test_node_that_does_not_recover_is_a_violation(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("tests.chaos.combined.faults.OUTAGE_S_MAX", 0)
    stopped = Cluster(tmp_path)
    faults = CombinedFaults(stopped, [], "", list, Random(1), list, disks=[], links=[], longest_s=0)
    with pytest.raises(ClusterError):
        faults._wipe_disk()
    assert ["full redundancy" in each for each in faults.violations] == [True]
    assert faults.counts["disks wiped"] == 0


@pytest.mark.slow
def test_lost_and_duplicated_waiting_tasks_are_violations(tmp_path) -> None:
    backlog = Backlog(2000)
    with Cluster(tmp_path, 1) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            backlog.send(cluster.nodes[0].address)
            assert [*backlog.violations(client)] == []
            client.remove_messages(MAIN, [client.browse(MAIN, "scheduled").messages[0].id])
            Backlog(3).send(cluster.nodes[0].address)
            assert [each.partition(",")[0] for each in backlog.violations(client)] == [
                "main has 1 missing scheduled tasks",
                "imports has 3 extra ready tasks",
            ]
