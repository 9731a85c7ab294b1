"""Gives the judge histories that keep the promise, and ones that break it in one way each."""

import pytest

from tests.chaos.workflows.history import (
    EVERY_PROCESS,
    SUCCESS_STORED,
    Fault,
    History,
    Publish,
    Run,
)
from tests.chaos.workflows.judge import judge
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
        message = id if "copy" in words else f"{step} {attempt}"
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
