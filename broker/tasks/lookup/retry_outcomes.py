"""Determines which failed runs were retried and how the retries ended, for each failure cause.

Nothing is stored for this purpose. A retry's ID is derived from the failed run, so its outcome is
found in the history or, while it is pending, in the queues.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import Enum
from itertools import islice
from typing import Final

from msgspec.structs import asdict, replace

from broker.client.session.checks import chunked
from broker.client.tasks.runs import TaskRun
from broker.tasks.lookup.history import has_failed
from broker.tasks.lookup.outcome_views import CauseOutcome, RetryCounts
from broker.tasks.model.failure_causes import cause_from
from broker.tasks.model.status import Status
from broker.tasks.repair.failed_runs import FailedRun, OverBudget, later_run, latest_final_runs
from broker.tasks.repair.retry import BATCH, RUNS_MAX, read_retry_notes, succeeded_ids
from broker.tasks.repair.retry_message import retry_id
from broker.wire.task_ends import EXPECTED, FAILED, FINAL_STATES, RETRIABLE, is_failed_body
from broker.wire.tasks import FailureCause, TaskFilter
lazy from broker.client.client import Client

CHECKED_MAX: Final = 10_000
NOT_RETRIED_MAX: Final = 1000
"""By default, the check ends after this many failed runs that were not retried, or `CHECKED_MAX`
runs in total, because dashboards repeat it every few seconds.
"""
LATER_RUNS_US: Final = 500_000
"""Default budget for finding the tasks that ran again under their own IDs."""
LOOKUPS_MAX: Final = 20
"""Maximum number of retries that are searched for individually, as forced retries must be."""


class RetryEnding(Enum):
    """The outcome of retrying a failed run. The values are the fields of `RetryCounts`."""

    SUCCEEDED = "succeeded"
    FAILED_AGAIN = "failed_again"
    PENDING = "pending"
    DROPPED = "dropped"
    NOT_RETRIED = "not_retried"
    UNCHECKED = "unchecked"


def add_retry_outcomes(
    client: Client, wanted: TaskFilter, causes: Sequence[FailureCause], *, check_all: bool = False
) -> list[CauseOutcome]:
    """Return the causes with the outcomes of their retries. The newest runs are checked first.

    Args:
        client: The client to use.
        wanted: The filter with which `causes` were found.
        causes: The result of `client.tasks.failures`.
        check_all: Check as many runs as one bulk retry can cover.
    """
    listed = {(each.task, each.cause): each for each in causes if not each.folded}
    if not listed or not set(wanted.states) <= set(RETRIABLE):
        return [CauseOutcome(**asdict(each)) for each in causes]
    wanted = replace(
        wanted,
        states=wanted.states or FAILED,
        since_ms=min(each.first_ms for each in listed.values()),
        until_ms=max(each.last_ms for each in listed.values()) + 1,
    )
    most = RUNS_MAX if check_all else CHECKED_MAX
    finder = _OutcomeFinder(client, wanted, most)
    counts: dict[tuple[str, str], Counter[RetryEnding]] = {key: Counter() for key in listed}
    fixed: Counter[tuple[str, str]] = Counter()
    bodies: Counter[tuple[str, str]] = Counter()
    latest: dict[tuple[str, str], dict[str, RetryEnding]] = {key: {} for key in listed}
    checked: list[TaskRun] = []
    not_retried: list[TaskRun] = []
    for runs in chunked(islice(client.tasks.runs(wanted), most), BATCH):
        checked += runs
        not_retried += finder.find_retries(runs)
        if len(not_retried) >= NOT_RETRIED_MAX and not check_all:
            break
    finder.find_later_runs(not_retried, math.inf if check_all else LATER_RUNS_US)
    for run in checked:
        key = run.task, cause_from(run.error or run.state, run.message)
        if key in listed and run.ended_ms <= listed[key].last_ms:
            id = retry_id(run)
            outcome = finder.outcome(id)
            counts[key][outcome] += 1
            last_id, last_outcome = finder.latest_outcome(id)
            latest[key][last_id] = last_outcome
            fixed[key] += last_outcome is RetryEnding.SUCCEEDED
            if outcome is RetryEnding.NOT_RETRIED:
                bodies[key] += is_failed_body(run.sent_ms, run.error)

    def with_outcomes(cause: FailureCause) -> CauseOutcome:
        key = cause.task, cause.cause
        if cause.folded:
            return CauseOutcome(**asdict(cause))
        unchecked = Counter({RetryEnding.UNCHECKED: max(0, cause.count - counts[key].total())})
        return CauseOutcome(
            **asdict(cause),
            retries=_retry_counts(counts[key] + unchecked),
            resolved=fixed[key] >= cause.count,
            tasks=_retry_counts(Counter(latest[key].values()) + unchecked),
            chord_bodies=bodies[key],
        )

    return [with_outcomes(each) for each in causes]


def _retry_counts(counts: Mapping[RetryEnding, int]) -> RetryCounts:
    return RetryCounts(**{outcome.value: count for outcome, count in counts.items()})


class _OutcomeFinder:
    """Looks up the retries of the failed runs that match a filter."""

    def __init__(self, client: Client, wanted: TaskFilter, most: int) -> None:
        self._client, self._most = client, most
        self._reruns = TaskFilter(
            since_ms=wanted.since_ms, states=FINAL_STATES, task=wanted.task, reruns=True
        )
        self._ends: dict[str, TaskRun] = {}  #: the last run of each retry, by `retry_id`
        self._known: dict[str, RetryEnding] = {}  #: outcomes of retries that are not in the history
        self._lookups = 0
        self._read_reruns()

    def _read_reruns(self) -> None:
        runs = list(islice(self._client.tasks.runs(self._reruns), 2 * self._most))
        self._ends |= {run.task_id: run for run in reversed(runs)}
        if runs:
            self._reruns = replace(self._reruns, since_ms=runs[0].ended_ms)

    def find_retries(self, runs: Sequence[TaskRun]) -> list[TaskRun]:
        """Look up the retries of these runs, and return the runs that have none."""
        new_ids = [retry_id(run) for run in runs]
        others = {id: run for id, run in zip(new_ids, runs, strict=True) if id not in self._ends}
        self._known |= self._unfinished(others) if others else {}
        return [run for id, run in others.items() if self.outcome(id) is RetryEnding.NOT_RETRIED]

    def find_later_runs(self, runs: Sequence[TaskRun], budget_us: float) -> None:
        """Count a later run with the same task ID as a retry, as `assign_verdicts` does."""
        failed = [FailedRun.from_run(run, has_message=run.can_run_again) for run in runs]
        try:
            last, succeeded = latest_final_runs(self._client, failed, budget_us=budget_us)
        except OverBudget:
            self._known |= {run.new_id: RetryEnding.UNCHECKED for run in failed}
            return
        for run in failed:
            if succeeded.get(run.task_id, -1) >= run.ended_ms:
                self._known[run.new_id] = RetryEnding.SUCCEEDED
            elif (later := later_run(run, last)) is not None:
                self._ends[run.new_id] = later

    def outcome(self, id: str) -> RetryEnding:
        """Return the outcome of the run with this `retry_id`."""
        return (
            _outcome_of(self._ends[id])
            if id in self._ends
            else self._known.get(id, RetryEnding.UNCHECKED)
        )

    def latest_outcome(self, id: str) -> tuple[str, RetryEnding]:
        """Follow a run's retry, the retry of that retry, and so on, to the last failed run.

        Return that run's `retry_id`, which identifies the whole series, and the series' outcome.
        Call `find_retries` for this run and all newer ones first.
        """
        seen: set[str] = set()  # any client can write a retry's record, so they may form a cycle
        while (outcome := self.outcome(id)) is RetryEnding.FAILED_AGAIN and id not in seen:
            seen.add(id)
            id = retry_id(self._ends[id])
        if seen and outcome in (RetryEnding.NOT_RETRIED, RetryEnding.UNCHECKED):
            outcome = RetryEnding.FAILED_AGAIN
        return id, outcome

    def _unfinished(self, runs: dict[str, TaskRun]) -> dict[str, RetryEnding]:
        """Return the outcomes, by `retry_id`, of runs whose retries were not in the history.

        A retry that is found in the history after all is added to `_ends` instead.
        """
        client, known, missing = self._client, {}, {}
        notes = dict(zip(runs, read_retry_notes(client, runs), strict=True))
        # A task runs again under its own ID if its dead letter is redriven.
        ids = {id: note.task_id if (note := notes[id]) else run.task_id for id, run in runs.items()}
        places = client.find_tasks(filter(None, ids.values()))
        successful = succeeded_ids(client, ids.values())
        for id, run in runs.items():
            queue = note.queue if (note := notes[id]) else run.queue
            if ids[id] in successful:
                known[id] = RetryEnding.SUCCEEDED
            elif any(e.queue == queue and e.state != "parked" for e in places.get(ids[id], ())):
                known[id] = RetryEnding.PENDING
            elif note is None:
                known[id] = RetryEnding.NOT_RETRIED
            else:
                missing[id] = note.task_id
        if missing:
            self._read_reruns()  # they may have finished since the last search
        for id, task_id in missing.items():
            if id not in self._ends and self._lookups < LOOKUPS_MAX:
                self._lookups += 1
                own = TaskFilter(since_ms=runs[id].ended_ms, states=FINAL_STATES, task_id=task_id)
                if (end := next(client.tasks.runs(own), None)) is not None:
                    self._ends[id] = end
        return known


def _outcome_of(retry: TaskRun) -> RetryEnding:
    if retry.state == Status.SUCCEEDED:
        return RetryEnding.SUCCEEDED
    return (
        RetryEnding.FAILED_AGAIN
        if has_failed(retry) and retry.state != EXPECTED
        else RetryEnding.DROPPED
    )
