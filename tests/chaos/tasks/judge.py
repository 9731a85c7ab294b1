"""Judges each task by its own output, its caller's result, the history and the kept tasks.

early       started at most once: SUCCESS, or WorkerLostError and kept
late        SUCCESS, or WorkerLostError and kept after its process was killed twice
rejecting   SUCCESS
chord       the body ran, or failed because a header task failed
revoked     REVOKED, and never ran
expired     REVOKED, and never started after that
merged      the final state of the call that it was merged into
kept        once, and only if it is lost and no late success has been stored
history     one final row per task, matching what the caller saw, and one for a late success
"""

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from tests.chaos.tasks.app import EARLY, REJECTING

CHORD = "chord"
SUCCESS, LOST, REVOKED = "SUCCESS", "WorkerLostError", "TaskRevokedError"
_IN_HISTORY = {SUCCESS: "success", LOST: "lost", REVOKED: "revoked"}
_NOT_FINAL = {"retry", "crashed"}


@dataclass
class SentTask:
    """A task or chord, and the outcome that its caller saw."""

    id: str
    kind: str  #: the name of the task, or `CHORD`
    number: int = -1
    fate: str = ""  #: expires, revoked or merged; empty if the task should run
    is_confirmed: bool = False
    at_s: float = field(default_factory=time.time)
    end: str = "none"  #: SUCCESS, or the name of the error
    value: Any = None
    heard_s: float = 0.0  #: when `get()` returned
    had_waited: bool = False  #: `get()` was called before the task finished
    first: SentTask | None = None  #: the call that this one was merged into

    def __str__(self) -> str:
        return f"{self.kind} {self.number} ({self.id})"


@dataclass
class Observations:
    """What is left when a run has settled."""

    starts: dict[int, list[float]]  #: by number
    ended: set[int]  #: the numbers of the tasks whose function has returned
    rows: dict[str, list[str]]  #: the states in the history, by task ID
    kept: Counter[str]  #: by task ID
    late_successes: set[str] | None
    """The IDs whose stored success has replaced a loss, or None without a result backend."""

    def final_rows(self, task: SentTask) -> list[str]:
        return [state for state in self.rows.get(task.id, ()) if state not in _NOT_FINAL]

    def outcome(self, task: SentTask) -> str:
        """Return what the caller saw, or without a result backend, what the history shows."""
        if self.late_successes is not None:
            return task.end
        rows = self.final_rows(task.first or task)
        return next((end for end, row in _IN_HISTORY.items() if row in rows), "none")


def violations(sent: list[SentTask], seen: Observations) -> list[str]:
    found = []
    for task in sent:
        problems = [*_check_starts(task, seen)]
        if task.is_confirmed:
            problems += [*_check_outcome(task, seen), *_check_kept(task, seen)]
            problems += _check_history(task, seen)
        found += [f"{task} {problem}" for problem in problems]
    return found


def _check_starts(task: SentTask, seen: Observations) -> Iterator[str]:
    starts, outcome = seen.starts.get(task.number, []), seen.outcome(task)
    if task.kind == EARLY and len(starts) > 1:
        yield f"started {len(starts)} times"
    elif starts and (task.first or outcome == REVOKED):
        # A late task can start in time, lose its worker, and expire when it is requeued.
        is_requeued = task.fate == "expires" and task.kind != EARLY and len(starts) == 1
        has_crashed = task.number not in seen.ended or "crashed" in seen.rows.get(task.id, ())
        if not (is_requeued and has_crashed and starts[0] < (task.heard_s or time.time())):
            yield f"has run, and is {task.fate} {outcome}"


def _check_outcome(task: SentTask, seen: Observations) -> Iterator[str]:
    outcome, ran = seen.outcome(task), (task.first or task).number
    if outcome not in _allowed(task):
        yield f"has the outcome {outcome}"
    elif outcome == SUCCESS and task.kind != CHORD:
        has_value = seen.late_successes is None or task.value == ran
        if not (ran in seen.ended and has_value):
            yield f"has the result {task.value}, which no run returned"


def _allowed(task: SentTask) -> set[str]:
    if task.kind == CHORD:
        return {SUCCESS, "ChordError"}
    if task.first is not None:
        return _allowed(task.first)
    if task.fate == "revoked":
        return {REVOKED}
    return {SUCCESS, *([] if task.kind == REJECTING else [LOST]), *([REVOKED] if task.fate else [])}


def _check_kept(task: SentTask, seen: Observations) -> Iterator[str]:
    copies, outcome = seen.kept[task.id], seen.outcome(task)
    is_lost = outcome == LOST and task.first is None
    # Without a result backend, only the task's own output shows that it finished late.
    may_have_succeeded = seen.late_successes is None and task.number in seen.ended
    if task.id in (seen.late_successes or ()):
        if copies:
            yield "is kept, although its success is stored"
    elif copies > is_lost:
        yield f"is kept {copies} times, with the outcome {outcome}"
    elif is_lost and not (copies or may_have_succeeded):
        yield "is lost, but not kept"


def _check_history(task: SentTask, seen: Observations) -> Iterator[str]:
    outcome, rows = seen.outcome(task), seen.final_rows(task)
    is_late = outcome == SUCCESS or task.id in (seen.late_successes or ())
    has_finished_late = is_late and rows in (["lost"], ["success", "lost"])  # newest first
    expected = ["merged" if task.first else _IN_HISTORY.get(outcome)]
    if task.kind != CHORD and rows != expected and not has_finished_late:
        yield f"has the outcome {outcome}, but the history has {rows}"
