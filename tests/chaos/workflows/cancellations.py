"""Checks what `cancel()` promises: it returns, nothing starts afterwards, and `get()` ends."""

from collections.abc import Iterator

from tests.chaos.workflows.history import EVERY_PROCESS, History
from tests.chaos.workflows.model import Problem, Violation
from tests.chaos.workflows.plan import FaultKind, Node, own_steps

_DELAYING = (FaultKind.NODE, FaultKind.CUT)


def check_cancellation(root: Node, history: History) -> Iterator[Violation]:
    if (cancel := history.cancel) is None:
        return
    for began, ended, error in cancel.errors:
        if not any(
            fault.kind in _DELAYING and fault.at <= ended and began <= fault.until
            for fault in history.faults
        ):
            yield Violation(Problem.WRONG, f"no fault explains that cancel() raised {error}")
    if cancel.returned_at is None:
        yield Violation(Problem.HUNG, "cancel() has not returned")
        return
    if not cancel.has_result:
        yield Violation(Problem.HUNG, "get() has not returned after cancel()")
    for text, worker, at in _beginnings(root, history):
        if at > cancel.returned_at and not _was_cut_off(worker, at, history):
            yield Violation(Problem.WRONG, f"{text} {at - cancel.returned_at:.3f} s after cancel()")


def _beginnings(root: Node, history: History) -> Iterator[tuple[str, int, float]]:
    """Yield what a cancellation prevents, with its worker and a time before the last check.

    An errback or a link that has been sent still runs.
    """
    steps = [*own_steps(root)]
    links = {each.name for step in steps for link in step.links for each in own_steps(link)}
    for step in steps:
        for run in history.runs_of(step.name):
            yield f"{run.id} started", run.worker, run.entered_at or run.at
            for each in history.publishes:
                if each.run == run.id and each.step in links and run.decided_at:
                    yield f"{run.id}, which sent {each.step}, ended", run.worker, run.decided_at
        if step.errback:
            calls = [each for each in history.errback_calls if each.step == step.errback.name]
            for each in calls or history.runs_of(step.errback.name):
                yield f"the errback {each.step} was called", each.worker, each.at


def _was_cut_off(worker: int, at: float, history: History) -> bool:
    """The loss of a node is no excuse, because a worker keeps its session through a failover."""
    return any(
        fault.pid in (EVERY_PROCESS, worker)
        and fault.at <= history.cancel.returned_at
        and at <= fault.until
        for fault in history.faults
        if fault.kind is FaultKind.CUT
    )
