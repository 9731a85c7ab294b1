"""Gives the judge histories that keep the promise, and ones that break it in one way each."""

import pytest

from tests.chaos.workflows.history import (
    EVERY_PROCESS,
    SUCCESS_STORED,
    Fault,
    History,
    Loss,
    Publish,
    Run,
)
from tests.chaos.workflows.judge import judge, judge_after_retries
from tests.chaos.workflows.plan import Chain, Chord, Ending, FaultKind, Group, Step

A, B, C, X, Y, UNDO = map(Step, ["a", "b", "c", "x", "y", "undo"])
CHAIN = Chain((A, B))
CHORD = Chord(Group((A, B)), C)
LAST = Step("a", errback=UNDO)
GUARDED = Chain((LAST, B))
GUARDED_CHORD = Chord(Group((A, B)), Step("c", errback=UNDO))
REPLACED = Step("a", replacements=(X, Y))
FORK = "a1 replace crash; a2 replace_other; x1; y1"
"""A rerun sends another replacement."""


def history_of(text, **states):
    """Parse runs such as `a1 raise crash; b1 <a1`, which take a second each in their own process.

    A run has a step and a number. It can have an ending, a value (`<a1`, or `<a1,b1` from a group),
    a task that it sends (`>b`), a fault, and `retried` or `copy` if it is of another message. A
    step's stored state is that of its last run, unless it is given.
    """
    history = History([], [], [])
    for at, (id, *words) in enumerate(map(str.split, text.split(";")), 1):
        step, attempt = id[:-1], words.count("retried")
        values = [word[1:].split(",") for word in words if word[0] == "<"]
        args = [value if len(value) > 1 else value[0] for value in values]
        ending = next((each for each in Ending if each.name.lower() in words), Ending.RETURN)
        message = id if "copy" in words else f"{step}/{attempt}"
        run = Run(id, step, attempt, step, message, args, at, -at, at, ending, at + 0.9)
        history.runs.append(run)
        history.publishes += [
            Publish(id, w[1:], [id], True, at + 0.1) for w in words if w[0] == ">"
        ]
        faults = {
            "crash": Fault(FaultKind.PROCESS, at, at + 0.5),
            "stored": Fault(FaultKind.PROCESS, at, at + 0.5, run=id, point=SUCCESS_STORED),
            "cut": Fault(FaultKind.CUT, EVERY_PROCESS, at - 0.5, at + 0.5),
            "timeout": Fault(FaultKind.HARD_LIMIT, at, at + 0.5, step=step),
            "requeued": Fault(FaultKind.REQUEUING_LIMIT, at, at + 0.5, step=step),
        }
        history.faults += [faults[word] for word in words if word in faults]
        history.states[step] = ("FAILURE", None) if ending is Ending.RAISE else ("SUCCESS", id)
    for step, state in states.items():
        history.states[step] = (state, None) if state.isupper() else ("SUCCESS", state)
    history.result = []
    return history


def problems(root, text, **states):
    return {each.problem.value for each in judge(root, history_of(text, **states))}


@pytest.mark.parametrize(
    ("root", "text"),
    [
        (CHAIN, "a1; b1 <a1"),
        (CHAIN, "a1 raise"),
        (CHAIN, "a1 >b crash; b1 <a1; a2 >b"),
        (CHAIN, "a1 crash; a2 >b; b1 <a2"),
        (CHAIN, "a1; a2 cut; b1 <a1"),
        (CHAIN, "a1 >b crash; a2 retry; a3 retried >b; b1 <a1"),
        (CHAIN, "a1 retry crash; a2; a3 retried; b1 <a3"),
        (CHAIN, "a1 crash; a2 raise; b1 <a1"),
        (CHAIN, "a1 crash; a2 raise"),
        (CHAIN, "a1 timeout"),
        (CHAIN, "a1 retry_and_return; a2 retried; b1 <a1; b2 <a2 copy"),
        (CHORD, "b1; a1; c1 <a1,b1"),
        (CHORD, "a1 raise; b1"),
        (LAST, "a1 raise crash; undo1 <a; a2"),
        (LAST, "a1 requeued; undo1 <a; a2"),
        (GUARDED, "a1 raise crash; a2; undo1 <a"),
        (GUARDED, "a1 raise crash; a2; b1 <a2"),
        (GUARDED_CHORD, "a1 raise; b1; undo1 <c"),
        (Step("a", child=B), "a1 crash; a2; b1; b2 copy"),
        (Step("a", errback=Step("undo", is_direct=True)), "a1 raise crash; undo1; undo2 copy"),
    ],
)
def test_judge_accepts_promised_history(root, text):
    assert not problems(root, text)


@pytest.mark.parametrize(
    ("root", "text", "problem"),
    [
        (CHAIN, "a1", "skipped"),
        (CHAIN, "b1 <a1", "skipped wrong"),
        (CHAIN, "a1 raise crash; a2 >b", "skipped"),
        (CHAIN, "a1 requeued; a2", "skipped"),
        (CHAIN, "a1 retry_and_return; a2 retried; b1 <a1", "skipped"),
        (CHAIN, "a1 crash; a2; b1 <a1; b2 <a2 copy", "repeated"),
        (CHAIN, "a1 crash; a2 retry; a3 retried; b1 <a1; b2 <a3 copy", "repeated"),
        (CHAIN, "a1 retry crash; a2 retry; a3 retried; a4 retried copy; b1 <a3", "repeated"),
        (CHAIN, "a1; a2; b1 <a1", "repeated"),
        (CHAIN, "a1; b1 <a1 crash; a2; b2 <a1", "repeated"),
        (CHAIN, "a1; a2; b1 <a1 cut", "repeated"),
        (CHAIN, "a1 stored; a2; b1 <a1", "repeated"),
        (CHAIN, "a1; b1 <x1", "wrong"),
        (CHAIN, "a1; b1", "wrong"),
        (CHAIN, "a1 raise; b1 <a1", "wrong"),
        (CHAIN, "a1 >b crash; a2 >b; b1 <a2", "wrong"),
        (CHORD, "a1; b1", "skipped"),
        (CHORD, "a1; b1 crash; b2; c1 <a1,b1; c2 <a1,b1 copy", "repeated"),
        (CHORD, "a1; b1; c1 <b1,a1", "wrong"),
        (CHORD, "a1; b1 raise; c1 <a1,b1", "wrong"),
        (LAST, "a1 raise", "skipped"),
        (LAST, "a1 raise crash; a2 raise; undo1 <a; undo2 <a copy", "repeated"),
        (LAST, "a1; undo1 <a", "wrong"),
        (GUARDED, "a1 raise crash; a2", "skipped"),
        (GUARDED, "a1 raise crash; a2; undo1 <a; b1 <a2", "wrong"),
        (GUARDED, "a1 requeued; a2; undo1 <a; b1 <a2", "wrong"),
        (GUARDED_CHORD, "a1 raise; b1", "skipped"),
        (GUARDED_CHORD, "a1 raise crash; a2; b1; c1 <a2,b1; undo1 <c", "wrong"),
        (Step("a", links=(B,)), "a1", "skipped"),
        (Step("a", child=B), "a1 retry; a2 retried; b1", "skipped"),
        (Step("a", child=B), "a1; b1; b2 copy", "repeated"),
        (B, "a1; b1", "wrong"),
    ],
)
def test_judge_rejects_broken_promise(root, text, problem):
    assert problems(root, text) == set(problem.split())


@pytest.mark.parametrize(
    ("successor", "text", "expected"),
    [
        (B, "a1 replace; x1; b1 <x1", set()),
        (B, "a1 replace; b1 <x1", {"skipped", "wrong"}),
        (B, "a1 replace crash; a2 replace; x1; x2 copy; b1 <x1", {"repeated"}),
        (B, f"{FORK}; b1 <x1", set()),
        (B, "a1 replace crash; a2 replace_other >y; x1; b1 <x1", {"skipped"}),
        (B, f"{FORK}; b1 <x1; b2 <y1 copy", {"repeated"}),
        (Group((B, C)), f"{FORK}; b1 <x1; c1 <x1; b2 <y1 copy; c2 <y1 copy", set()),
        (Group((B, C)), "a1 crash; a2; b1 <a1; c1 <a1; b2 <a2 copy", {"repeated"}),
    ],
)
def test_judge_follows_replacements(successor, text, expected):
    stored = "x1" if "x1" in text else "a1"
    assert problems(Chain((REPLACED, successor)), text, a=stored) == expected


@pytest.mark.parametrize(
    ("text", "states", "problem"),
    [
        ("a1; b1 <a1", {"a": "RETRY"}, "hung"),
        ("a1; b1 <a1", {"b": "FAILURE"}, "wrong"),
        ("a1; b1 <a1", {"b": "a1"}, "wrong"),
        ("a1 retry", {"a": "RETRY"}, "hung skipped"),
    ],
)
def test_judge_checks_stored_states(text, states, problem):
    assert problems(CHAIN, text, **states) == set(problem.split())


@pytest.mark.parametrize(("state", "expected"), [("FAILURE", []), ("PENDING", ["hung"])])
def test_judge_requires_result_of_workflow_that_failed_early(state, expected):
    history = history_of("a1 raise", b=state)
    history.result = "b"
    assert [each.problem.value for each in judge(CHAIN, history)] == expected


@pytest.mark.parametrize(("state", "is_accepted"), [("a0", True), ("FAILURE", False)])
def test_judge_accepts_only_a_success_from_before_a_resend(state, is_accepted):
    history = history_of("a1", a=state)
    history.earlier_states = history.states
    assert (not judge(A, history)) == is_accepted


def stock_history(text, kept="", retried="", **states):
    """Return a history of early-acknowledged runs. A run that crashes does not finish."""
    history = history_of(text, **states)
    for run, words in zip(history.runs, text.split(";"), strict=True):
        run.is_early, run.finished_at = True, None if "crash" in words else run.finished_at
        run.is_requeued = False
    history.losses = [Loss(step, step, message_id="0") for step in kept.split()]
    history.losses += [Loss(step, step, is_retried=True) for step in retried.split()]
    history.states |= {step: ("FAILURE", None) for step in kept.split() if step not in states}
    return history


@pytest.mark.parametrize(
    ("root", "text", "kept", "states", "expected"),
    [
        (CHAIN, "a1 crash", "a", {}, ""),
        (CHAIN, "a1 >b crash; b1 <a1", "a", {}, ""),
        (CHAIN, "a1 >b", "b", {}, ""),
        (GUARDED, "a1 crash; undo1 <a", "a", {}, ""),
        (GUARDED, "a1 crash", "a undo", {}, ""),
        (GUARDED_CHORD, "a1; undo1 <c", "b", {}, ""),
        (CHAIN, "a1 crash; a2; b1 <a2", "", {}, "repeated"),
        (CHAIN, "a1; a2 cut; b1 <a1", "", {}, "repeated"),
        (CHAIN, "a1 crash", "", {"a": "FAILURE"}, "skipped wrong"),
        (CHAIN, "a1 raise", "b", {}, "wrong"),
        (CHAIN, "a1 crash; b1 <a1", "a", {"a": "a1"}, "hung"),
        (CHAIN, "a1 retry; a2 retried; b1 <a2", "a", {"a": "a2"}, "hung"),
        (CHAIN, "a1 retry >a crash; a2 retried; b1 <a2", "a", {"a": "a2"}, "hung"),
        (CHAIN, "a1 crash", "a", {"a": "PENDING"}, "hung"),
        (CHAIN, "a1 cut", "a b", {"a": "a1"}, "hung"),
        (Chord(Group((CHAIN, X)), C), "a1 cut; x1", "a b", {"a": "a1"}, ""),
        (Chord(Group((CHAIN, X)), C), "a1 cut; x1; b1 <a1", "a", {"a": "a1"}, "hung"),
        (GUARDED, "a1 crash", "a", {}, "skipped"),
        (GUARDED, "a1 crash; undo1 <a; b1 <a1", "a", {}, "wrong"),
        (GUARDED_CHORD, "a1", "b", {}, "skipped"),
    ],
)
def test_judge_requires_lost_task_to_be_kept_and_not_repeated(root, text, kept, states, expected):
    found = judge(root, stock_history(text, kept, **states))
    assert {each.problem.value for each in found} == set(expected.split())


@pytest.mark.parametrize(
    ("root", "text", "kept", "expected"),
    [
        (CHAIN, "a1 crash; a2 copy; b1 <a2", "", ""),
        (CHAIN, "a1 crash; b1 <a1; a2 copy; b2 <a2 copy", "", ""),
        (CHORD, "a1 crash; b1; a2 copy; c1 <a2,b1", "", ""),
        (Chain((A, Step("b", errback=UNDO))), "a1 crash; a2 copy; undo1 <b", "b", ""),
        (CHAIN, "a1 crash; a2 copy", "", "skipped"),
        (CHAIN, "a1 raise crash; a2 copy", "", "skipped"),
        (CHAIN, "a1 crash; a2 copy", "b", "skipped"),
        (CHORD, "a1 crash; b1; a2 copy", "", "skipped"),
        (CHAIN, "a1 crash; a2 copy; a3 copy; b1 <a2", "", "repeated"),
        (GUARDED, "a1 crash; undo1 <a; undo2 <a", "", "repeated"),
    ],
)
def test_judge_requires_retries_to_complete_workflow_without_errbacks(root, text, kept, expected):
    found = judge_after_retries(root, stock_history(text, kept, retried="a"))
    assert {each.problem.value for each in found} == set(expected.split())


def test_judge_requires_result_of_workflow_after_retry_of_its_last_step():
    history = stock_history("a1 crash; a2 copy", retried="a", a="FAILURE")
    assert not judge_after_retries(A, history)
    history.result = "a"
    assert [each.problem.value for each in judge_after_retries(A, history)] == ["wrong"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("a1 crash; b1 <a1", []), ("a1; b1 <a1", ["wrong"]), ("a1 crash", ["skipped"])],
)
def test_judge_accepts_lost_value_only_of_a_crashed_step_whose_chain_continues(text, expected):
    history = stock_history(text)
    history.states["a"] = "FAILURE", "The task succeeded, but its return value was lost."
    assert [each.problem.value for each in judge(CHAIN, history)] == expected


@pytest.mark.parametrize(("kept", "expected"), [("b", set()), ("", {"skipped", "wrong"})])
def test_judge_accepts_that_the_first_value_is_in_a_kept_message(kept, expected):
    history = stock_history("a1 retry_and_return >b; a2 retried >b; b1 <a2", kept, b="b1")
    assert {each.problem.value for each in judge(CHAIN, history)} == expected


@pytest.mark.parametrize(("is_requeued", "expected"), [(False, []), (True, ["skipped"])])
@pytest.mark.parametrize("ending", [Ending.RETRY_AND_RETURN, None])
def test_judge_requires_second_ending_only_of_a_requeued_run(ending, is_requeued, expected):
    text = "a1 retry_and_return crash; a2 retry_and_return crash; a3 retried; b1 <a3"
    history = history_of(text)
    history.runs[1].ending, history.runs[1].is_requeued = ending, is_requeued
    assert [each.problem.value for each in judge(CHAIN, history)] == expected


@pytest.mark.parametrize(("again", "expected"), [("", []), ("; b3 <x2 copy", ["repeated"])])
def test_judge_allows_one_more_successor_for_each_retry_of_a_replacement(again, expected):
    text = f"a1 replace; x1 crash; b1 <x1; x2 copy; b2 <x2 copy{again}"
    found = judge_after_retries(Chain((REPLACED, B)), stock_history(text, retried="x", a="x2"))
    assert [each.problem.value for each in found] == expected


@pytest.mark.parametrize(("stored", "is_hung"), [("b1", False), ("b3", True)])
def test_judge_accepts_a_kept_retry_only_if_an_earlier_call_has_stored_the_success(stored, is_hung):
    history = stock_history("a1; b1 <a1 copy; b2 <a1 retry cut; b3 <a1 retried", "b", b=stored)
    assert ("hung" in {each.problem.value for each in judge(CHAIN, history)}) is is_hung


@pytest.mark.parametrize(("message_id", "expected"), [("other", []), ("0", ["hung"])])
def test_judge_accepts_a_kept_call_only_if_another_call_has_succeeded(message_id, expected):
    history = stock_history("a1 crash; b1 <a1; a2 copy", retried="a")
    history.losses.append(Loss("b", "b", message_id=message_id))
    assert [each.problem.value for each in judge_after_retries(CHAIN, history)] == expected


@pytest.mark.parametrize(
    ("text", "is_accepted"),
    [
        ("a1 cut; undo1 <a", True),
        ("a1 cut; undo1 <a; b1 <a1", False),
        ("a1 crash; undo1 <a", False),
        ("a1; undo1 <a", False),
        ("a1 cut", False),
    ],
)
def test_judge_accepts_an_unkept_loss_only_if_it_finished_after_its_errback(text, is_accepted):
    history = stock_history(text)
    history.states["a"] = "FAILURE", "The worker was lost while it ran the task."
    assert (not judge(GUARDED, history)) == is_accepted


@pytest.mark.parametrize(
    ("root", "text", "states", "expected"),
    [
        (LAST, "a1 retry cut; undo1 <a; a2 retried", {}, ""),
        (LAST, "a1 retry; undo1 <a; a2 retried", {}, "wrong"),
        (GUARDED, "a1 cut; undo1 <a", {}, "wrong"),
        (GUARDED_CHORD, "a1 cut; b1; undo1 <c", {}, ""),
        (GUARDED_CHORD, "a1 cut; b1; undo1 <c; c1 <a1,b1", {}, "wrong"),
        (CHORD, "a1 cut; b1", {}, "skipped"),
        (
            Group((Chain((B, C)), LAST)),
            "a1 raise; undo1 <a; b1 cut",
            {"b": "FAILURE"},
            "skipped wrong",
        ),
    ],
)
def test_judge_accepts_a_late_end_beside_its_own_errbacks_only(root, text, states, expected):
    history = stock_history(text)
    history.states |= {step: (state, "The worker was lost") for step, state in states.items()}
    assert {each.problem.value for each in judge(root, history)} == set(expected.split())


@pytest.mark.parametrize(
    "replaced",
    [
        Step("a", replacements=(Group((X, Y)),), errback=UNDO),
        Step("a", replacements=(Chord(Group((X, Y)), C),), errback=UNDO),
        Step("a", replacements=(Chord(Group((X, Y)), Step("c", errback=UNDO)),)),
    ],
)
def test_judge_requires_errbacks_of_a_replacements_header_unless_celery_drops_them(replaced):
    history = stock_history("a1 replace; y1", kept="x", a="FAILURE")
    assert not judge(Chain((replaced, B)), history)
    assert [each.problem.value for each in judge(replaced, history)] == ["skipped"]


@pytest.mark.parametrize(
    ("crash", "ending", "expected"),
    [("crash", "", []), ("", "", ["skipped"]), ("crash", "raise", ["skipped"])],
)
def test_judge_requires_all_errbacks_unless_a_retry_supersedes_the_failure(crash, ending, expected):
    root = Step("a", replacements=(Step("x", errback=Y),), errback=UNDO)
    text = f"a1 replace; x1 retry {crash}; y1 <x; x2 retried {ending}"
    history = stock_history(text, a="FAILURE")
    history.faults.append(Fault(FaultKind.SOFT_LIMIT, 2, 2.2, 2.2, step="x"))
    assert [each.problem.value for each in judge(root, history)] == expected


@pytest.mark.parametrize(("fault", "expected"), [("timeout", []), ("", ["skipped"])])
def test_judge_lets_a_replacement_stay_kept_only_if_its_original_has_failed(fault, expected):
    history = stock_history(f"a1 replace {fault}", a="FAILURE")
    history.losses = [Loss("x", "a")]
    assert [each.problem.value for each in judge_after_retries(REPLACED, history)] == expected
