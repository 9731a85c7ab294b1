"""Determines how the recent runs of schedule entries ended, including the tasks that they sent."""

import time
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from broker.actions.tasks.schedule.views import EntryView, JobRun, RunState
from broker.client import Client
from broker.client.schedules import RUNS_KEPT, SAMPLES_KEPT, SentRun
from broker.client.session.checks import chunked
from broker.client.tasks.gaps import complete_since
from broker.health.task_checks import IN_A_ROW
from broker.tasks.workflow_list.outcomes import WorkflowOutcomes
from broker.tasks.workflow_list.unfinished import unfinished_roots
from broker.tasks.workflow_list.views import FailedStep
from broker.wire.base import convert_struct
from broker.wire.tasks import ROOTS_MAX

CLOCK_SKEW_MS: Final = 300_000
"""How far a scheduler's clock may be ahead of the cluster's."""
FREQUENT_MS: Final = 30 * 60_000
"""An entry that is due again within this time fails only after `IN_A_ROW` failed runs."""
_FAILED: Final = (RunState.FAILED, RunState.NOT_SENT)
_END_OF_STREAK: Final = (RunState.FINISHED, RunState.UNKNOWN)
_RUNS_MAX: Final = RUNS_KEPT + SAMPLES_KEPT


def unchecked_runs(sent: Iterable[SentRun]) -> list[JobRun]:
    """Return the newest runs without their outcomes. Runs with a fixed task ID count as one."""
    distinct = {run.task_id or run.at_us: run for run in sorted(sent)}
    return [
        JobRun(id, at_us // 1000, RunState.UNKNOWN if id else RunState.NOT_SENT)
        for at_us, id in sorted(distinct.values(), reverse=True)[:_RUNS_MAX]
    ]


def reported_failure(entry: EntryView) -> JobRun | None:
    """Return an entry's latest failed run, if it warrants a health warning."""
    streak = list(takewhile(lambda run: run.state not in _END_OF_STREAK, entry.runs))
    failed = [run for run in streak if run.state in _FAILED]
    if not _is_frequent(entry) or (len(entry.runs) == 1 and entry.count >= IN_A_ROW):
        needed = 1  # a fixed task ID leaves only the last run
    elif len(streak) == len(entry.runs) >= RUNS_KEPT:
        needed = IN_A_ROW - 1  # unfinished runs have displaced the earlier failures
    else:
        needed = IN_A_ROW
    return failed[0] if len(failed) >= needed else None


def _is_frequent(entry: EntryView) -> bool:
    if entry.next_ms and entry.last_ms:
        return entry.next_ms - entry.last_ms <= FREQUENT_MS
    # A custom schedule has no known due time.
    times = [run.sent_ms for run in entry.runs[:RUNS_KEPT]]
    return len(times) == RUNS_KEPT and times[0] - times[-1] <= FREQUENT_MS * (RUNS_KEPT - 1)


class OutcomeReader:
    """Looks up the outcomes of runs until a `time.monotonic` deadline."""

    def __init__(self, client: Client, deadline: float) -> None:
        self._client, self._deadline = client, deadline
        size = client.tasks.size()
        self.has_history = size.keep_ms > 0
        self._kept_since_ms = max(complete_since(size)[0], time.time() * 1000 - size.keep_ms)
        self.has_timed_out = False
        self.has_read_queues = True  #: false if a run that seems finished may have waiting tasks

    def with_outcomes(self, entries: Sequence[EntryView], *, every_run: bool) -> list[EntryView]:
        """Add the outcomes of all runs, or only of those that `reported_failure` needs."""
        entries = [replace(each, runs=list(each.runs)) for each in entries]
        pending = entries if self.has_history else []
        for age in range(_RUNS_MAX):
            pending = [each for each in pending if age < len(each.runs)]
            checked = self._check([each.runs[age] for each in pending])
            for each, run in zip(pending, checked, strict=True):
                each.runs[age] = run
            if not every_run:
                pending = [each for each in pending if not self._is_decided(each, age)]
        if not self.has_read_queues:
            self._confirm_recoveries(entries)
        return entries

    def _is_decided(self, entry: EntryView, age: int) -> bool:
        if reported_failure(entry):
            return True
        return entry.runs[age].state in _END_OF_STREAK and (age > 0 or self.has_read_queues)

    def _confirm_recoveries(self, entries: list[EntryView]) -> None:
        """Search a backlog for the runs that would clear a warning. In doubt, the warning stays."""
        recovered = [
            each
            for each in entries
            if len(each.runs) > 1
            and each.runs[0].state is RunState.FINISHED
            and each.runs[1].state in _FAILED
        ]
        for batch in chunked(recovered, ROOTS_MAX):
            roots, is_complete = unfinished_roots(
                self._client, [each.runs[0].task_id for each in batch]
            )
            for each in batch:
                if each.runs[0].task_id in roots or not is_complete:
                    each.runs[0] = replace(each.runs[0], state=RunState.UNFINISHED)

    @cached_property
    def _unfinished(self) -> set[str]:
        roots, self.has_read_queues = unfinished_roots(self._client)
        return roots

    def _check(self, runs: list[JobRun]) -> list[JobRun]:
        roots = {run.task_id: run.sent_ms - CLOCK_SKEW_MS for run in runs if run.task_id}
        if not roots:
            return runs
        # Read the queues before the history, so that a task that fails in between is not missed.
        unfinished = self._unfinished
        queued = {} if self.has_read_queues else self._client.find_tasks(roots)
        found = WorkflowOutcomes(self._client, roots, self._deadline)
        self.has_timed_out |= bool(found.unchecked)

        def with_outcome(run: JobRun) -> JobRun:
            if (id := run.task_id) in found.failed:
                step = convert_struct(FailedStep, found.failed[id])
                return replace(run, state=RunState.FAILED, failure=step)
            if not id or id in found.unchecked:
                return run
            if id in found.canceled:
                return replace(run, state=RunState.CANCELED)
            if id in unfinished or queued.get(id):
                return replace(run, state=RunState.UNFINISHED)
            is_kept = run.sent_ms >= self._kept_since_ms
            return replace(run, state=RunState.FINISHED) if is_kept else run

        return list(map(with_outcome, runs))
