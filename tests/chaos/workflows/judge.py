"""Judges a history by the model, and by the rules for single messages that the model leaves out."""

from collections import defaultdict
from collections.abc import Iterator

from tests.chaos.workflows.cancellations import check_cancellation
from tests.chaos.workflows.history import SUCCESS_STORED, History, Loss
from tests.chaos.workflows.model import Problem, Violation, check_against_model
from tests.chaos.workflows.plan import REPLACING, TIME_LIMITS, Ending, FaultKind, Node, steps_in
from tests.chaos.workflows.scopes import scopes_in
from tests.chaos.workflows.statuses import check_watch

_CONTINUING = (Ending.RETRY, Ending.LOOP, *REPLACING)


def judge(root: Node, history: History) -> list[Violation]:
    found = [
        *check_against_model(root, history),
        *_needless_reruns(history),
        *_kept_successes(root, history),
        *_reruns_after_success(history),
        *_dropped_publishes(history),
        *_replaced_values(history),
    ]
    if history.is_canceled:
        found = [each for each in found if each.problem is not Problem.SKIPPED]
    return [*found, *check_watch(root, history), *check_cancellation(root, history)]


def judge_after_retries(
    root: Node, history: History, *, can_complete: bool = True
) -> list[Violation]:
    """Judge a workflow after an operator has retried every kept task that can be retried.

    If an errback has run, the retry skips some tasks, so only the rule for single messages applies.
    A canceled workflow stays canceled.
    """
    errbacks = (step.errback.name for step in steps_in(root) if step.errback)
    if not can_complete or history.is_canceled or any(map(history.was_called, errbacks)):
        return [*_needless_reruns(history), *check_cancellation(root, history)]
    # A retry skips an ID that has succeeded. `_kept_successes` checks that it was another call.
    kept = [
        e for e in history.losses if not e.is_retried and history.states[e.task_id][0] != "SUCCESS"
    ]
    left = (loss for loss in kept if not _has_failed_since(loss, history))
    skipped = (Violation(Problem.SKIPPED, f"{loss.step} is still kept") for loss in left)
    return [*skipped, *judge(root, history)]


def _has_failed_since(loss: Loss, history: History) -> bool:
    """A replaced task can still fail under its replacement's ID. Only that last run is retried."""
    limited = {fault.step for fault in history.faults if fault.kind in TIME_LIMITS}
    replaced = {
        run.step for run in history.runs if run.task_id == loss.task_id and run.ending in REPLACING
    } - {loss.step}
    return any(
        run.step in limited or run.ending is Ending.RAISE
        for run in history.runs
        if run.step in replaced and run.task_id == loss.task_id
    )


def _needless_reruns(history: History) -> Iterator[Violation]:
    """A message runs once, unless it has `acks_late` and a fault has hit all runs but one.

    That need not be the last one, because a worker can start a task while it is cut off.
    """
    by_message = defaultdict(list)
    for run in history.runs:
        by_message[run.message].append(run)
    for runs in by_message.values():
        spared = [run.id for run in runs if not history.is_hit(run, runs[-1].at)]
        if runs[0].is_early and len(runs) > 1:
            yield Violation(Problem.REPEATED, f"{runs[0].id} started again without acks_late")
        elif len(spared) > 1:
            yield Violation(Problem.REPEATED, f"no fault explains the runs {spared} of one message")


def _kept_successes(root: Node, history: History) -> Iterator[Violation]:
    """A task is not kept if its success is stored, unless that is from another call.

    A step in a chord's part stays kept until the part ends, which another loss can prevent.
    """
    scopes, kept = dict(scopes_in(root)), {e.step for e in history.losses if not e.is_retried}
    for step, task_id, is_retried, message_id in () if _repeats_ids(history) else history.losses:
        if scopes[step].is_in_group and scopes[step].is_followed and kept - {step}:
            continue
        stored, earlier = history.states[task_id], history.earlier_states.get(task_id)
        own = [run for run in history.runs_of(step) if run.message.endswith(f"/{message_id}")]
        retried = {
            each.run for each in history.publishes if each.step == step and each.is_confirmed
        }
        has_continued = any(
            run.ending in _CONTINUING and (run.finished_at or run.id in retried) for run in own
        )
        # No later call overwrites a success.
        older = [run.id for run in history.runs if own and run.at < own[0].at]
        is_own = (has_continued and stored[1] not in older) or any(e.id == stored[1] for e in own)
        if not is_retried and is_own and stored != earlier and stored[0] == "SUCCESS":
            yield Violation(Problem.HUNG, f"{step} is kept, although its success is stored")


def _repeats_ids(history: History) -> bool:
    """A run that retries and also returns has its successors called twice, with the same IDs."""
    return any(run.ending is Ending.RETRY_AND_RETURN for run in history.runs)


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
        is_sent = publish.is_confirmed or publish.run in complete
        if is_sent and not history.was_called(publish.step):
            yield Violation(Problem.SKIPPED, f"{publish.run} sent {publish.step}, which never ran")


def _replaced_values(history: History) -> Iterator[Violation]:
    """A task that is queued once has the first value that was sent, even if it is then kept."""
    started = {run.id: run.at for run in history.runs}
    for publish in history.publishes:
        runs = history.runs_of(publish.step)
        is_missing = runs and all(run.args != publish.args for run in runs)
        if publish.is_confirmed and is_missing and not history.kept(publish.step):
            origin = runs[0].args[0] if runs[0].args else None
            if isinstance(origin, str) and started.get(origin, 0) > publish.at:
                text = f"{publish.step} received {origin}, but {publish.args} was sent first"
                yield Violation(Problem.WRONG, text)
