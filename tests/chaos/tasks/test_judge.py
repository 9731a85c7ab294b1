"""Gives the judge tasks that keep the rule, and ones that break it in one way each."""

from collections import Counter

import pytest

from tests.chaos.tasks.judge import LOST, REVOKED, SUCCESS, Observations, SentTask, violations

ROWS = {SUCCESS: "success", LOST: "lost", REVOKED: "revoked"}


def problems(kind, end, events, *, fate="", backend=True, rows=None, confirmed=True):
    """Judge one task. `events` has the words start, return, kept and late-success."""
    words = events.split()
    task = SentTask("id", kind, 7, fate, confirmed, end=end if backend else "none", value=7)
    seen = Observations(
        starts={7: [1.0] * words.count("start")},
        ended={7} if "return" in words else set(),
        rows={"id": [ROWS.get(end, "crashed")] if rows is None else rows},
        kept=Counter(id=words.count("kept")),
        late_successes=({"id"} if "late-success" in words else set()) if backend else None,
    )
    return [each.removeprefix(f"{task} ") for each in violations([task], seen)]


@pytest.mark.parametrize("backend", [True, False])
@pytest.mark.parametrize(
    ("kind", "end", "events", "expected"),
    [
        ("early", SUCCESS, "start return", None),
        ("early", LOST, "start kept", None),
        ("early", LOST, "kept", None),
        ("early", LOST, "start return kept", None),
        ("early", LOST, "start return late-success", None),
        ("late", SUCCESS, "start start return", None),
        ("late", LOST, "start start kept", None),
        ("rejecting", SUCCESS, "start start start return", None),
        ("early", SUCCESS, "start start return", "started 2 times"),
        ("early", LOST, "start start kept", "started 2 times"),
        ("early", LOST, "start", "not kept"),
        ("early", LOST, "", "not kept"),
        ("late", LOST, "start", "not kept"),
        ("early", LOST, "start kept kept", "kept 2 times"),
        ("early", SUCCESS, "start return kept", "kept 1 times"),
        ("early", SUCCESS, "start", "no run returned"),
        ("rejecting", LOST, "start kept", "outcome WorkerLostError"),
    ],
)
def test_judge_reports_exactly_the_broken_rule(kind, end, events, expected, backend):
    found = problems(kind, end, events, backend=backend)
    assert [expected in each for each in found] == [True] if expected else not found


@pytest.mark.parametrize("backend", [True, False])
@pytest.mark.parametrize("events", ["", "start", "start return"])
def test_task_without_an_outcome_is_a_violation(events, backend):
    assert "has the outcome none" in problems("early", "none", events, backend=backend)


def test_late_success_must_remove_the_kept_task():
    found = problems("early", LOST, "start return late-success kept")
    assert found == ["is kept, although its success is stored"]


def test_finished_task_whose_stored_state_is_lost_must_be_kept():
    assert problems("early", LOST, "start return") == ["is lost, but not kept"]


def test_unconfirmed_task_may_be_missing_but_not_repeated():
    assert problems("early", "none", "", confirmed=False) == []
    assert problems("early", "none", "start start", confirmed=False) == ["started 2 times"]


@pytest.mark.parametrize(("kind", "count"), [("early", 1), ("late", 0)])
def test_only_a_late_task_can_expire_after_it_has_started(kind, count):
    assert len(problems(kind, REVOKED, "start", fate="expires")) == count


@pytest.mark.parametrize("rows", [[], ["failure"], ["success", "success"], ["lost", "success"]])
def test_history_needs_one_matching_final_row(rows):
    assert "the history has" in problems("early", SUCCESS, "start return", rows=rows)[0]
