"""Determines which tasks must and may run, with which arguments and results.

Faults decide which scripts a task gets to run, so the model follows the endings that were recorded.
If the runs of a task ended differently, each of those endings may have taken effect. A kept task
has failed, and an operator's retry is one more call of its step. The model uses neither Celery nor
RaftMQ.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, NamedTuple

from tests.chaos.workflows.history import History, Run
from tests.chaos.workflows.plan import (
    REPLACING,
    TIME_LIMITS,
    Chain,
    Chord,
    Ending,
    FaultKind,
    Group,
    Node,
    Step,
    steps_in,
)
from tests.chaos.workflows.scopes import folded_header, scopes_in

FAILED = ("FAILURE", "REVOKED")
ANY_VALUE = (...,)
VALUE_LOST = "its return value was lost"
WORKER_LOST = "The worker was lost"


class Problem(Enum):
    SKIPPED = "skipped"
    HUNG = "hung"
    REPEATED = "repeated"
    WRONG = "wrong"


class Violation(NamedTuple):
    problem: Problem
    text: str

    @property
    def is_omission(self) -> bool:
        """Whether something is missing, which may still happen."""
        return self.problem in (Problem.SKIPPED, Problem.HUNG)


@dataclass(frozen=True)
class Flow:
    """What a node passes on to its successor."""

    least: int = 0  #: the number of calls that the successor must receive
    most: float = 0
    values: tuple[Any, ...] = ()  #: the alternatives; that of a group is a list of such tuples
    may_fail: bool = False
    is_forked: bool = False  #: there was a replacement, and also another way to continue
    may_skip_errbacks: bool = False  #: those that replaced tasks have passed on


START = Flow(1, 1, (None,))


def is_among(value: Any, alternatives: tuple[Any, ...]) -> bool:
    def matches(other: Any) -> bool:
        if isinstance(other, list) and isinstance(value, list):
            return len(value) == len(other) and all(map(is_among, value, other))
        return other is ... or value == other

    return any(map(matches, alternatives))


def check_against_model(root: Node, history: History) -> list[Violation]:
    model = _Model(root, history)
    outcome = model.follow(root, START)
    if isinstance(history.result, str):
        model.outcomes[history.result].append(("the result", outcome))
    for task_id in {*history.result_ids, *model.outcomes} if history.has_results else ():
        model.check_state(task_id)
    known = {step.name for step in steps_in(root)}
    for name in {run.step for run in history.runs} - known:
        model.report(Problem.WRONG, f"{name} ran, but was not resent")
    return model.violations


class _Model:
    def __init__(self, root: Node, history: History) -> None:
        self._history = history
        self._scopes = dict(scopes_in(root))
        followed = (step for step in steps_in(root) if self._scopes[step.name].is_followed)
        self._folded = {folded_header(node) for step in followed for node in step.replacements}
        self.violations: list[Violation] = []
        self.outcomes: dict[str, list[tuple[str, Flow]]] = defaultdict(list)
        """The steps that ran under each task ID. A replacement shares the ID of its original."""

    def report(self, problem: Problem, text: str) -> None:
        self.violations.append(Violation(problem, text))

    def follow(self, node: Node, given: Flow) -> Flow:
        """Check the runs of a node's steps, and return what the node passes on."""
        if isinstance(node, Step):
            return self._follow_step(node, given)
        if isinstance(node, Chain):
            for part in node.parts:
                given = self.follow(part, given)
            return given
        return (
            self._follow_chord(node, given)
            if isinstance(node, Chord)
            else self._follow_group(node, given)
        )

    def _follow_group(self, group: Group, given: Flow) -> Flow:
        if given.is_forked and given.most:
            given = replace(given, most=math.inf, is_forked=False)
        parts = [self.follow(part, given) for part in group.parts]
        may_fail, most = any(part.may_fail for part in parts), [part.most for part in parts]
        least = 0 if may_fail else min(part.least for part in parts)
        values = ([part.values for part in parts],)
        may_skip = given.may_skip_errbacks or (may_fail and group in self._folded)
        most = max(most) if all(most) else 0
        return Flow(least, most, values, may_fail, may_skip_errbacks=may_skip)

    def _follow_chord(self, chord: Chord, given: Flow) -> Flow:
        header, body = self._follow_group(chord.header, given), chord.body
        has_started = given.least and not given.may_fail
        is_due = header.may_fail and chord.header not in self._folded
        errback = body.errback if isinstance(body, Step) and is_due else None
        if has_started and errback and not (self._has_run(body) or self._has_run(errback)):
            self.report(Problem.SKIPPED, f"neither the body {body.name} nor its errback ran")
        return self.follow(body, header)

    def _follow_step(self, step: Step, given: Flow) -> Flow:
        runs = self._history.runs_of(step.name)
        self._check_calls(step, runs, given)
        calls = max(given.most, 1)  # so that an unexpected run is reported only once
        calls += self._history.retried(step.name)
        own = self._outcome(step, runs, calls)
        losses = [loss for loss in self._history.losses if loss.step == step.name]
        for task_id in {each.task_id for each in (*runs, *losses) if each.task_id}:
            # A later failure of a predecessor is also stored for the steps that follow it.
            stored = replace(own, may_fail=own.may_fail or given.may_fail)
            self.outcomes[task_id].append((step.name, stored))
        if step.child:
            attempts = {run.attempt for run in runs if run.ending}
            self.follow(step.child, replace(START, least=len(attempts), most=len(runs)))
        if step.errback:
            may_fail = own.may_fail if self._has_run(step) else given.may_fail
            own = self._follow_errback(step, own, calls, may_fail)
        linked = replace(own, may_fail=False)
        if own.is_forked and own.most:  # as for a group, which may be the next step
            linked = replace(linked, most=math.inf)
        for link in step.links:
            self.follow(link, linked)
        may_skip = own.may_skip_errbacks or given.may_skip_errbacks
        return replace(own, may_fail=own.may_fail or given.may_fail, may_skip_errbacks=may_skip)

    def _check_calls(self, step: Step, runs: list[Run], given: Flow) -> None:
        messages = Counter(attempt for attempt, _ in {(run.attempt, run.message) for run in runs})
        count = max(messages.values(), default=0)
        if count + self._history.kept(step.name) < given.least:
            self.report(Problem.SKIPPED, f"{step.name} was called {count} of {given.least} times")
        elif self._has_run(step) and not given.most:
            self.report(
                Problem.WRONG, f"{step.name} ran, although the outcome before it rules that out"
            )
        elif count > given.most + self._history.retried(step.name):
            self.report(Problem.REPEATED, f"{step.name} was queued {count} times")
        expected = START.values if step.is_immutable else given.values
        for run in runs if given.most else ():
            if len(run.args) > 1 or not is_among(run.args[0] if run.args else None, expected):
                self.report(
                    Problem.WRONG, f"{run.id} received {run.args} instead of one of {expected}"
                )

    def _outcome(self, step: Step, runs: list[Run], calls: float) -> Flow:
        """Combine the endings of a step's runs, including those of its replacements."""
        ways = []
        returned = [run for run in runs if run.ending in (Ending.RETURN, Ending.RETRY_AND_RETURN)]
        if returned:
            twice = [run for run in returned if run.ending is Ending.RETRY_AND_RETURN]
            # A run that crashes after sending its retry, and is not requeued, ends as that retry.
            messages = {run.message for run in twice}
            is_requeued = bool(twice) and all(e.is_requeued for e in runs if e.message in messages)
            least = 1 + (is_requeued or not all(map(self._has_crashed, twice)))
            most = (1 + bool(twice)) * calls
            ways.append(Flow(least, most, tuple(run.id for run in returned)))
        failures = self._limits_reached(step) - {FaultKind.REQUEUING_LIMIT}
        has_failed = bool(failures or self._is_lost(step)) or self._has_raised(runs)
        endings = {(run.attempt, run.ending) for run in runs}
        continuations = {each for each in endings if each[1] in REPLACING}
        is_forked = len(continuations) + bool(returned) > 1
        for ending, node in zip(REPLACING, step.replacements, strict=False):
            senders = sum(each is ending for _, each in continuations)
            is_certain = bool(senders) and not (is_forked or has_failed)
            way = self.follow(
                node, replace(START, least=int(is_certain), most=senders * calls if senders else 0)
            )
            # However many messages have sent a replacement, they share its successor. Only an
            # operator's retry of one of its steps can call that again.
            most = calls + sum(self._history.retried(each.name) for each in steps_in(node))
            ways.append(replace(way, most=most) if 0 < way.most < math.inf else way)
        if runs and not (returned or continuations or has_failed):
            self.report(Problem.SKIPPED, f"{step.name} did not continue after {runs[-1].id}")
        may_fail = has_failed or any(way.may_fail for way in ways)
        is_open = has_failed or any(way.may_fail and not way.least for way in ways)
        return Flow(
            0 if is_open else max((way.least for way in ways), default=0),
            max((way.most for way in ways), default=0),
            tuple(value for way in ways for value in way.values),
            may_fail,
            is_forked or any(way.is_forked for way in ways),
            any(way.may_skip_errbacks for way in ways),
        )

    def _follow_errback(self, step: Step, own: Flow, calls: float, may_fail: bool) -> Flow:
        """Check a step's errback, and return the outcome that is left for its successors."""
        errback = step.errback
        # Celery calls the errbacks of a task that it requeues, although the task has not failed.
        is_allowed = may_fail or any(map(self._limits_reached, steps_in(step)))
        repeats_with_caller = errback.is_direct and self._history.faults
        most = math.inf if repeats_with_caller else calls * self._possible_failures(step)
        is_due = own.may_fail and not (own.most or own.may_skip_errbacks)
        self.follow(errback, Flow(int(is_due), most if is_allowed else 0, ANY_VALUE))
        if calls > 1:
            return own
        if self._has_run(errback):
            is_superseded = bool(own.most) and self._has_died_failing_after_retry(step)
            may_skip = own.may_skip_errbacks or is_superseded
            return replace(own, least=0, most=0, may_skip_errbacks=may_skip)
        return replace(own, least=1) if own.most and own.may_fail else own

    def _possible_failures(self, step: Step) -> int:
        """Count the calls that can fail for a step, because replacements inherit its errback."""
        runs = self._history.runs_of(step.name)
        count = int(
            bool(self._limits_reached(step) or self._is_lost(step)) or self._has_raised(runs)
        )
        for ending, node in zip(REPLACING, step.replacements, strict=False):
            senders = len({run.attempt for run in runs if run.ending is ending})
            count += senders * max(map(self._possible_failures, steps_in(node)))
        return max(count, 1)

    def check_state(self, task_id: str) -> None:
        state, value = stored = self._history.states[task_id]
        names, flows = zip(
            *self.outcomes[task_id] or [("the result", Flow(may_fail=True))], strict=True
        )
        subject = f"the state of {names[0]} ({task_id})"
        # A retry has a new ID. It replaces the stored failure unless that belongs to a chord.
        is_superseded = (
            self._history.is_retried(task_id) and task_id not in self._history.result_ids
        )
        if state == "SUCCESS":
            # Most backends never overwrite a success, even for another call with the same ID.
            is_old = stored == self._history.earlier_states.get(task_id)
            if not (is_old or any(is_among(value, flow.values) for flow in flows)):
                self.report(Problem.WRONG, f"{subject} has the value {value}")
        elif state not in FAILED:
            self.report(Problem.HUNG, f"{subject} is {state}")
        elif state == "REVOKED" and self._history.is_canceled:
            return
        elif not (
            is_superseded or self._has_lost_value(task_id) or any(flow.may_fail for flow in flows)
        ):
            self.report(Problem.WRONG, f"{subject} is {state}: {value!r}")

    def _has_run(self, step: Step) -> bool:
        return self._history.was_called(step.name)

    def _has_lost_value(self, task_id: str) -> bool:
        """A run can crash between sending its next step and storing its result."""
        return VALUE_LOST in str(self._history.states[task_id][1]) and any(
            run.task_id == task_id and run.ending is Ending.RETURN and self._has_crashed(run)
            for run in self._history.runs
        )

    def _is_lost(self, step: Step) -> bool:
        """A cut-off run that ends after its loss has called errbacks is not kept.

        Its state stays a failure if it has successors.
        """
        scope = self._scopes[step.name]
        return bool(self._history.kept(step.name)) or any(
            any(map(self._has_run, scope.errbacks))
            and (run.is_early and run.finished_at is not None and self._has_crashed(run))
            and (not scope.is_awaited or WORKER_LOST in str(self._history.states[run.task_id][1]))
            for run in self._history.runs_of(step.name)
        )

    def _has_died_failing_after_retry(self, step: Step) -> bool:
        """A soft limit can fail a run that has sent its retry, which prevails after a crash."""
        runs = self._history.runs_of(step.name)
        return FaultKind.SOFT_LIMIT in self._limits_reached(step) and any(
            run.ending is Ending.RETRY and run.finished_at is None and each.attempt > run.attempt
            for run in runs
            for each in runs
        )

    def _has_crashed(self, run: Run) -> bool:
        return self._history.is_hit(run, run.finished_at or math.inf)

    def _has_raised(self, runs: list[Run]) -> bool:
        """An error does not count if it was lost with its run, which an operator then retried."""
        return any(
            run.ending is Ending.RAISE
            and (run.finished_at is not None or not self._history.is_retried(run.task_id))
            for run in runs
        )

    def _limits_reached(self, step: Step) -> set[FaultKind]:
        return {each.kind for each in self._history.faults if each.step == step.name} & {
            *TIME_LIMITS
        }
