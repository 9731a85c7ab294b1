"""Gives the judge watches and cancellations that are right, and ones with one mistake each.

In `history_of`, run number n starts at n seconds, and finishes 0.9 s later.
"""

import pytest

from tests.chaos.workflows.history import EVERY_PROCESS, Cancel, ErrbackCall, Fault, Status, Watch
from tests.chaos.workflows.judge import judge, judge_after_retries
from tests.chaos.workflows.plan import Chain, FaultKind, Group, Step
from tests.chaos.workflows.test_judge import (
    CHAIN,
    CHORD,
    GUARDED,
    GUARDED_CHORD,
    REPLACED,
    A,
    B,
    X,
    Y,
    history_of,
    stock_history,
)

END = 100
FANS_OUT = Step("a", replacements=(Group((X, Y)),))


def watched(history, *statuses):
    history.watch = Watch([Status(*each)._replace(at=END) for each in statuses], END)
    return history


def canceled(text, at, **states):
    history = history_of(text, **states)
    history.cancel = Cancel(at - 0.05, at, has_result=True)
    return history


def texts(root, history):
    return "; ".join(f"{each.problem.value}: {each.text}" for each in judge(root, history))


@pytest.mark.parametrize(
    ("root", "text", "states", "right"),
    [
        (CHAIN, "a1; b1 <a1", {}, ("succeeded", 2, 2, ())),
        (CHAIN, "a1 retry; a2 retried; b1 <a2", {}, ("succeeded", 2, 2, ())),
        (CHAIN, "a1 crash; a2; b1 <a2", {}, ("succeeded", 2, 2, ())),
        (CHAIN, "a1; b1 <a1 raise", {}, ("failed", 1, 2, ("b",))),
        (GUARDED, "a1 raise; undo1 <a", {}, ("failed", 0, 2, ("a",))),
        (CHORD, "a1 raise; b1", {}, ("failed", 1, 3, ("a",))),
        (CHORD, "a1 raise; b1 raise", {}, ("failed", 0, 3, ("a", "b"))),
        (Step("a", links=(B,), child=X), "a1; x1; b1 <a1 raise", {}, ("succeeded", 1, 1, ())),
        (REPLACED, "a1 replace; x1", {"a": "x1"}, ("succeeded", 2, 2, ())),
        (FANS_OUT, "a1 replace; x1; y1", {"a": "x1"}, ("succeeded", 4, 4, ())),
    ],
)
def test_judge_accepts_exactly_one_last_status(root, text, states, right):
    def is_accepted(*status):
        history = history_of(text, **states)
        history.has_results = False
        return not judge(root, watched(history, status))

    state, done, total, failures = right
    assert is_accepted(*right)
    for other in {"succeeded", "failed", "canceled", "running", "unknown"} - {state}:
        assert not is_accepted(other, done, total, failures)
    for other in (done - 1, done + 1):
        assert not is_accepted(state, other, total, failures)
        assert not is_accepted(state, other, total + other - done, failures)
    for other in (total - 1, total + 1, None):
        assert not is_accepted(state, done, other, failures)
    for other in {failures[1:], (*failures, "c")} - {failures}:
        assert not is_accepted(state, done, total, other)


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ([("queued", 0, None), ("running", 1, 2)], ""),
        ([("running", 1, 2), ("running", 0, 2)], "wrong: done fell from 1 to 0"),
        ([("running", 2, 1)], "wrong: a status has 2 of 1 steps done"),
    ],
)
def test_judge_checks_every_status(earlier, expected):
    assert (
        texts(CHAIN, watched(history_of("a1; b1 <a1"), *earlier, ("succeeded", 2, 2))) == expected
    )


@pytest.mark.parametrize(
    ("watch", "expected"),
    [
        (Watch([Status("succeeded", 1, 1)]), "hung: the watch has not ended"),
        (Watch([], END), "wrong: the watch ended with no status"),
        (Watch([Status("succeeded", 1, 1)], END, "E()"), "wrong: the watch ended with E()"),
    ],
)
def test_judge_requires_watch_to_end_normally(watch, expected):
    history = history_of("a1")
    history.watch = watch
    assert texts(A, history) == expected


@pytest.mark.parametrize(
    ("status", "is_accepted"),
    [(("failed", 0, 2, ("a",)), True), (("failed", 0, 2), False), (("succeeded", 2, 2), False)],
)
def test_judge_requires_kept_task_among_the_failures(status, is_accepted):
    history = watched(stock_history("a1 crash", kept="a"), status)
    assert (not judge(CHAIN, history)) == is_accepted


@pytest.mark.parametrize(
    ("text", "at", "status", "is_accepted"),
    [
        ("a1", 1.5, ("canceled", 1, 2), True),
        ("a1", 1.5, ("canceled", 0, 2), False),
        ("a1 crash", 1.2, ("canceled", 0, 2), True),
        ("a1", 1.5, ("succeeded", 1, 1), False),
        ("a1", 1.5, ("failed", 1, 2, ("b",)), False),
        ("a1; b1 <a1", 2.5, ("succeeded", 2, 2), True),
        ("a1; b1 <a1", 5, ("canceled", 2, 2), False),
    ],
)
def test_judge_checks_last_status_of_canceled_workflow(text, at, status, is_accepted):
    assert (not judge(CHAIN, watched(canceled(text, at), status))) == is_accepted


@pytest.mark.parametrize(
    ("root", "text", "at", "expected"),
    [
        (CHAIN, "a1 >b", 1.5, ""),
        (CHAIN, "a1; b1 <a1", 1.5, "wrong: b1 started 0.500 s after cancel()"),
        (CHAIN, "a1 retry; a2 retried", 1.5, "wrong: a2 started"),
        (CHAIN, "a1 crash; a2", 1.7, "wrong: a2 started"),
        (Chain((REPLACED, B)), "a1 replace; x1", 1.5, "wrong: x1 started"),
        (Step("a", child=B), "a1; b1", 1.5, ""),
        (GUARDED, "a1 raise", 1.5, ""),
        (GUARDED, "a1 raise; undo1 <a", 1.5, "wrong: the errback undo was called"),
        (GUARDED_CHORD, "a1; undo1 <c", 2.5, "wrong: undo ran, although"),
    ],
)
def test_judge_rejects_what_starts_after_or_because_of_cancel(root, text, at, expected):
    history = canceled(text, at)
    history.has_results = False
    assert texts(root, history).startswith(expected)
    assert bool(judge(root, history)) == bool(expected)


@pytest.mark.parametrize(("at", "is_accepted"), [(1.4, True), (1.6, False)])
def test_judge_dates_each_kind_of_start_before_the_last_check(at, is_accepted):
    step = canceled("a1; b1 <a1", 1.5)
    step.runs[1].entered_at = at
    errback = canceled("a1 raise; undo1 <a", 1.5)
    errback.errback_calls = [ErrbackCall("undo", -1, at)]
    link = canceled("a1 >b; b1 <a1", 1.5)
    link.runs[0].decided_at = at
    for root, history in (CHAIN, step), (GUARDED, errback), (Step("a", links=(B,)), link):
        assert (not judge(root, history)) == is_accepted


@pytest.mark.parametrize(
    ("fault", "is_excused"),
    [
        (Fault(FaultKind.CUT, -2, 1.2, 2.2), True),
        (Fault(FaultKind.CUT, -7, 1.2, 2.2), False),
        (Fault(FaultKind.CUT, -2, 1.7, 2.2), False),
        (Fault(FaultKind.CUT, -2, 1.2, 1.7), False),
        (Fault(FaultKind.NODE, EVERY_PROCESS, 1.2, 2.2), False),
    ],
)
def test_judge_excuses_only_a_worker_that_was_cut_off_during_the_cancel(fault, is_excused):
    history = canceled("a1; b1 <a1", 1.5)
    history.faults.append(fault)
    assert (not judge(CHAIN, history)) == is_excused


@pytest.mark.parametrize(
    ("cancel", "expected"),
    [
        (Cancel(1.4), "hung: cancel() has not returned"),
        (Cancel(1.4, 1.5), "hung: get() has not returned after cancel()"),
        (Cancel(1, 9, [(1, 2, "E()")], True), "wrong: no fault explains that cancel() raised E()"),
        (Cancel(1, 9, [(1, 6, "E()")], True), ""),
    ],
)
def test_judge_requires_cancel_and_get_to_return(cancel, expected):
    history = history_of("a1")
    history.cancel, history.faults = cancel, [Fault(FaultKind.NODE, EVERY_PROCESS, 5, 7)]
    assert texts(CHAIN, history) == expected


def test_judge_accepts_unknown_total_only_with_a_gap_and_an_unsent_group():
    def is_accepted(root, *gaps):
        return not judge(root, watched(canceled("a1", 1.5), ("canceled", 1, None, (), gaps)))

    fans_out = Chain((A, Group((X, Y)), B))
    assert is_accepted(fans_out, "gap")
    assert not is_accepted(fans_out)
    assert not is_accepted(CHAIN, "gap")


@pytest.mark.parametrize(
    ("crash", "settled", "expected"),
    [("crash", 2, set()), ("crash", 1, {"skipped"}), ("", 2, {"wrong"})],
)
def test_judge_lets_a_crashed_replacing_run_be_counted_only_later(crash, settled, expected):
    history = watched(history_of(f"a1 replace {crash}; x1", a="x1"), ("succeeded", 1, 1))
    history.watch.settled = Status("succeeded", settled, settled)
    assert {each.problem.value for each in judge(REPLACED, history)} == expected


def test_judge_accepts_revoked_step_only_in_canceled_workflow():
    history = canceled("a1 retry", 1.5, a="REVOKED")
    assert not judge(CHAIN, history)
    history.cancel = None
    assert {each.problem.value for each in judge(CHAIN, history)} == {"skipped", "wrong"}


def test_judge_rejects_an_operators_retry_of_canceled_workflow():
    history = stock_history("a1 crash; a2 copy", retried="a")
    history.cancel = Cancel(1.6, 1.7, has_result=True)
    assert [each.text[:10] for each in judge_after_retries(CHAIN, history)] == ["a2 started"]
