"""Checks a watch: it ends, `done` never decreases, and its last status agrees with the runs.

Without faults, the runs determine every number. Otherwise they give a range, because each ending
of a disturbed step may be the one that took effect.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from tests.chaos.workflows.history import ACK_S, History, Run, Status
from tests.chaos.workflows.model import Problem, Violation
from tests.chaos.workflows.plan import (
    REPLACING,
    Chain,
    Chord,
    Ending,
    FaultKind,
    Group,
    Node,
    Step,
    steps_in,
)

_RETURNING = (Ending.RETURN, Ending.RETRY_AND_RETURN)
_FAILING_LIMITS = (FaultKind.SOFT_LIMIT, FaultKind.HARD_LIMIT)


def check_watch(root: Node, history: History) -> Iterator[Violation]:
    if (watch := history.watch) is None:
        return
    for earlier, later in pairwise(watch.statuses):
        if later.done < earlier.done:
            yield Violation(Problem.WRONG, f"done fell from {earlier.done} to {later.done}")
    for each in watch.statuses:
        if each.total is not None and each.done > each.total:
            yield Violation(Problem.WRONG, f"a status has {each.done} of {each.total} steps done")
    if watch.ended_at is None:
        yield Violation(Problem.HUNG, "the watch has not ended")
    elif watch.error or not watch.statuses:
        yield Violation(Problem.WRONG, f"the watch ended with {watch.error or 'no status'}")
    else:
        expected = _Expected(root, history)
        unrecorded = len(history.disturbed_replacements()) if watch.settled else 0
        for text in expected.differences(watch.statuses[-1], unrecorded):
            yield Violation(Problem.WRONG, f"the last status has {text}")
        for text in expected.differences(watch.settled) if watch.settled else ():
            yield Violation(Problem.SKIPPED, f"the status after the recovery has {text}")


@dataclass
class _Range:
    least: int = 0
    most: int = 0

    def add(self, least: int, most: int) -> None:
        self.least, self.most = self.least + least, self.most + most

    def admits(self, count: int, missing: int) -> bool:
        return self.least - missing <= count <= self.most

    def __str__(self) -> str:
        return " to ".join(map(str, sorted({self.least, self.most})))


class _Expected:
    """A task that replaces itself is a step, and so is each task of its replacement."""

    def __init__(self, root: Node, history: History) -> None:
        self._history = history
        self._done, self._total = _Range(), _Range()
        self._must_fail: set[str] = set()  #: task IDs
        self._may_fail: set[str] = set()
        self._last_finish, self._has_unsent_group = 0.0, False
        self._must_succeed, self._may_succeed = self._follow(root, True, True)

    def differences(self, last: Status, unrecorded: int = 0) -> Iterator[str]:
        """`unrecorded` steps may be missing from both counts."""
        if last.state not in (states := self._states(last)):
            yield f"the state {last.state} instead of {' or '.join(states) or 'any other'}"
        if not self._done.admits(last.done, unrecorded):
            yield f"{last.done} steps done instead of {self._done}"
        # Only a failed run's record has the message that names the members of an unsent group.
        lacks_message = self._history.is_canceled or self._history.losses
        may_lack_total = lacks_message and self._has_unsent_group and last.gaps
        total = last.total
        if not (may_lack_total if total is None else self._total.admits(total, unrecorded)):
            yield f"a total of {last.total} instead of {self._total}"
        if last.state == "succeeded" and (last.done != last.total or last.failures):
            yield "a success with unfinished or failed steps"
        if last.state == "failed" and not last.failures:
            yield "a failure without a failed step"
        if not self._must_fail <= {*last.failures} <= self._may_fail:
            yield f"the failures {last.failures} instead of {self._must_fail} to {self._may_fail}"

    def _states(self, last: Status) -> list[str]:
        cancel = self._history.cancel
        asked_at = (cancel and cancel.asked_at) or math.inf
        was_complete = self._must_succeed and self._last_finish < asked_at
        possible = {
            "succeeded": self._may_succeed,
            "failed": self._may_fail,
            "canceled": asked_at < last.at and not was_complete,
        }
        return [state for state, is_possible in possible.items() if is_possible]

    def _follow(self, node: Node, is_due: bool, is_known: bool) -> tuple[bool, bool]:
        """Count a node's steps, and return whether it must and may have succeeded.

        It `is_due` if the steps before it must have succeeded, and `is_known` if it must count
        toward the total.
        """
        if isinstance(node, Step):
            return self._follow_step(node, is_due, is_known)
        if isinstance(node, Group):
            self._has_unsent_group |= not any(self._history.runs_of(e.name) for e in steps_in(node))
        must = may = True
        for part in (node.header, node.body) if isinstance(node, Chord) else node.parts:
            waits = isinstance(node, Chain | Chord)
            own = self._follow(part, is_due and (must or not waits), is_known)
            must, may = must and own[0], may and own[1]
        return must, may

    def _follow_step(self, step: Step, is_due: bool, is_known: bool) -> tuple[bool, bool]:
        runs = self._history.runs_of(step.name)
        endings = {run.ending for run in runs} - {None, Ending.RETRY, Ending.LOOP}
        self._may_fail |= (failing := self._failing_ids(step, runs))
        is_due = is_due or not self._history.faults  # only a fault lets a run outlast the watch
        is_settled = is_due and len({e in _RETURNING or e for e in endings}) == 1
        is_settled = is_settled and self._has_taken_effect(runs)
        if is_settled and endings == {Ending.RAISE}:
            self._must_fail |= {run.task_id for run in runs}
        is_done = is_settled and not failing
        loops = len({run.attempt for run in runs if run.ending is Ending.LOOP})
        sent = len({(run.attempt, run.ending) for run in runs if run.ending in REPLACING})
        may = any(each in _RETURNING for each in endings)
        self._done.add(is_done * (1 + loops), loops + sent + may)
        self._total.add(is_known + is_done * loops, loops + max(1, sent + bool(may or failing)))
        self._last_finish = max([self._last_finish, *(e.finished_at or math.inf for e in runs)])
        if Ending.RETRY_AND_RETURN in endings:  # a second call of its successor may be waiting
            self._last_finish = math.inf
        must = is_done
        for ending, node in zip(REPLACING, step.replacements, strict=False):
            for _ in range(len({run.attempt for run in runs if run.ending is ending})):
                own = self._follow_replacement(node, is_done and sent == 1)
                must, may = must and own[0], may or own[1]
        return must, may

    def _follow_replacement(self, node: Node, is_sent: bool) -> tuple[bool, bool]:
        must, may = self._follow(node, is_sent, is_sent)
        if isinstance(node, Group):  # Celery adds `celery.accumulate`, which records no run
            must = must and not (self._history.cancel or self._history.losses)
            self._done.add(must, may)
            self._total.add(is_sent, 1)
        return must, may

    def _has_taken_effect(self, runs: list[Run]) -> bool:
        """Unless the workflow is canceled or the task is kept, a crashed run is completed."""
        ended = [run for run in runs if run.ending not in (None, Ending.RETRY, Ending.LOOP)]
        return not (self._history.cancel and all(map(self._is_disturbed, ended)))

    def _failing_ids(self, step: Step, runs: list[Run]) -> set[str]:
        """An early-acknowledged run that is cut off counts as lost until it finishes."""
        history = self._history
        is_limited = any(e.step == step.name and e.kind in _FAILING_LIMITS for e in history.faults)
        return {loss.task_id for loss in history.losses if loss.step == step.name} | {
            run.task_id
            for run in runs
            if is_limited
            or run.ending is Ending.RAISE
            or (not run.is_requeued and self._is_disturbed(run))
        }

    def _is_disturbed(self, run: Run) -> bool:
        return self._history.is_hit(run, run.finished_at + ACK_S if run.finished_at else math.inf)
