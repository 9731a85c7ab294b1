"""Judges a history by the model, and by the rules for single messages that the model leaves out."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from tests.chaos.workflows.history import SUCCESS_STORED, History
from tests.chaos.workflows.model import Problem, Violation, check_against_model
from tests.chaos.workflows.plan import TIME_LIMITS, FaultKind, Node


def judge(root: Node, history: History) -> list[Violation]:
    return [
        *check_against_model(root, history),
        *_needless_reruns(history),
        *_reruns_after_success(history),
        *_dropped_publishes(history),
        *_replaced_values(history),
    ]


def _needless_reruns(history: History) -> Iterator[Violation]:
    """Of the runs of one message, a fault must have hit all but one.

    That need not be the last one, because a worker can start a task while it is cut off.
    """
    by_message = defaultdict(list)
    for run in history.runs:
        by_message[run.message].append(run)
    for runs in by_message.values():
        spared = [run.id for run in runs if not history.is_hit(run, runs[-1].at)]
        if len(spared) > 1:
            yield Violation(Problem.REPEATED, f"no fault explains the runs {spared} of one message")


def _reruns_after_success(history: History) -> Iterator[Violation]:
    """A message does not run again once its success is stored."""
    runs = {run.id: run for run in history.runs}
    for fault in history.faults:
        if fault.point == SUCCESS_STORED and (first := runs.get(fault.run)):
            for run in history.runs_of(first.step):
                is_later = run.message == first.message and run.at > fault.at
                is_cut_off = any(
                    each.kind in (FaultKind.CUT, FaultKind.NODE) and each.hits(run, run.at)
                    for each in history.faults
                )  # it may then be an earlier delivery
                if is_later and not is_cut_off:
                    yield Violation(Problem.REPEATED, f"{run.id} ran after a stored success")


def _dropped_publishes(history: History) -> Iterator[Violation]:
    """A task that was sent runs, even if the model allows either of its sender's endings."""
    limited = {fault.step for fault in history.faults if fault.kind in TIME_LIMITS}
    complete = {
        run.id
        for run in history.runs
        if run.finished_at and run.step not in limited and not history.is_hit(run, run.finished_at)
    }
    for publish in history.publishes:
        if (publish.is_confirmed or publish.run in complete) and not history.runs_of(publish.step):
            yield Violation(Problem.SKIPPED, f"{publish.run} sent {publish.step}, which never ran")


def _replaced_values(history: History) -> Iterator[Violation]:
    """A task that is queued once has the first value that was sent."""
    started = {run.id: run.at for run in history.runs}
    for publish in history.publishes:
        runs = history.runs_of(publish.step)
        if publish.is_confirmed and runs and all(run.args != publish.args for run in runs):
            origin = runs[0].args[0] if runs[0].args else None
            if isinstance(origin, str) and started.get(origin, 0) > publish.at:
                text = f"{publish.step} received {origin}, but {publish.args} was sent first"
                yield Violation(Problem.WRONG, text)
