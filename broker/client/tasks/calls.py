"""`client.tasks`: the history and the numbers of tasks, the workers that went, and deploys."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeAlias

import msgspec

from broker.client.session.checks import check_sendable
from broker.client.session.sender import Build
from broker.client.tasks.numbers import TaskNumbers, numbers_of
from broker.client.tasks.runs import RunPage, TaskRun, run_of
from broker.errors import InvalidArgument
from broker.wire import tasks as wire
from broker.wire.failure_folding import EXACT_CAUSES_MAX, fold_causes
from broker.wire.task_ends import KeptMessage, TaskEnd, encode_end
from broker.wire.tasks import COARSE_MS, FINE_MS, SPANS_MS, TaskFilter

ALL: Final = TaskFilter()
PAGE_S: Final = 0.2
"""After this time a page is returned as it is."""

OnProgress: TypeAlias = Callable[[int], object]
"""Is called after each step of a long search, with the number of tasks still to be looked at."""


class Tasks:
    """What became of the tasks of the client's virtual host. `Client.tasks` creates it.

    All methods may raise the errors that `Client` names, and `Refused` while a node runs a version
    without a history. `timeout` is in seconds for each step; None: the client's.
    """

    def __init__(self, call: Callable[[Build, float | None], Any]) -> None:
        """call: sends an operation that has one answer, and returns the answer."""
        self._send = call

    def _call(self, build: Build, timeout: float | None) -> Any:
        check_sendable(build(0))
        return self._send(build, timeout)

    # --- the history ----------------------------------------------------------------------

    def history(
        self,
        wanted: TaskFilter = ALL,
        *,
        after: Sequence[int] | None = None,
        limit: int = 50,
        tracebacks: bool = False,
        within: float | None = PAGE_S,
        timeout: float | None = None,
    ) -> RunPage:
        """A page of the runs that meet a filter, the newest first.

        after: `next` of the page before. limit: 1 to 1,000. within: seconds after which the page is
        returned although it is not full; None: search until it is full, or to the end.
        """
        ends = None if within is None else time.monotonic() + within
        runs: list[TaskRun] = []
        while True:
            found = self._step(wanted, after, limit - len(runs), tracebacks, False, timeout)
            runs += map(run_of, found.rows)
            after = found.next
            if after is None or len(runs) >= limit or (ends and time.monotonic() >= ends):
                return RunPage(runs=runs, next=found.next, left=found.left)

    def runs(
        self,
        wanted: TaskFilter = ALL,
        *,
        tracebacks: bool = False,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Iterator[TaskRun]:
        """All runs that meet a filter, the newest first. Tasks that end meanwhile are left out."""
        return map(run_of, self._rows(wanted, tracebacks, False, progress, timeout))

    def record(self, queue: str, end: TaskEnd, *, timeout: float | None = None) -> None:
        """Add a run that no settlement can report, such as the body of a failed chord.

        Raise `PreconditionFailed` while a node runs a version that cannot record it.
        """
        self._call(_with(wire.RecordRun, queue, encode_end(end)), timeout)

    def kept(
        self,
        wanted: TaskFilter,
        *,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Iterator[tuple[TaskRun, KeptMessage | None]]:
        """The same, each with its message. Only failed tasks have one, if it is not too large."""
        rows = self._rows(wanted, False, True, progress, timeout)
        return ((run_of(row), row.end.kept) for row in rows)

    def _rows(
        self,
        wanted: TaskFilter,
        tracebacks: bool,
        messages: bool,
        progress: OnProgress | None,
        timeout: float | None,
    ) -> Iterator[wire.EndedTask]:
        after: Sequence[int] | None = ()
        while after is not None:
            found = self._step(wanted, after, 250, tracebacks, messages, timeout)
            yield from found.rows
            after = found.next
            if progress is not None:
                progress(found.left)

    def _step(
        self,
        wanted: TaskFilter,
        after: Sequence[int] | None,
        limit: int,
        tracebacks: bool,
        messages: bool,
        timeout: float | None,
    ) -> wire.FoundTasks:
        begin = tuple(after or ())
        value = self._call(
            lambda seq: wire.SearchHistory(seq, wanted, begin, limit, tracebacks, messages), timeout
        )
        return msgspec.convert(value, wire.FoundTasks)

    def failures(
        self,
        wanted: TaskFilter = ALL,
        *,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> list[wire.FailureCause]:
        """The failed runs that meet a filter, by task and cause; the most frequent first.

        Without `states` in the filter, these are the failed, rejected and lost tasks.

        The 200 most frequent causes are listed. The others are summed up by task and exception
        class, in entries with `folded` set, so the counts always add up to all failures. With more
        than 2,000 different causes, some runs of a listed cause may be counted there too.
        """
        causes: dict[tuple[str, str], wire.FailureCause] = {}
        after: tuple[int, ...] | None = ()
        fold = False
        while after is not None:
            value = self._call(_with(wire.ListFailures, wanted, after, fold), timeout)
            found = msgspec.convert(value, wire.FoundCauses)
            wire.add_causes(causes, found.causes)
            if len(causes) > EXACT_CAUSES_MAX:
                causes = {(each.task, each.cause): each for each in fold_causes(causes.values())}
                fold = True
            after = found.next
            if progress is not None:
                progress(found.left)
        return fold_causes(causes.values())

    def size(self, *, timeout: float | None = None) -> wire.HistorySize:
        """The limits of the cluster's history, and how much it has of all virtual hosts."""
        return msgspec.convert(self._call(wire.ShowHistory, timeout), wire.HistorySize)

    def keep(
        self,
        *,
        keep_ms: int | None = None,
        bytes_max: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Set the limits of the cluster's history. What exceeds them is deleted within seconds.

        keep_ms: for how long; 0: keep none. bytes_max: on each node, 1 MiB to 16 GiB. None leaves a
        limit as it is. The numbers of tasks do not depend on the history.
        """
        self._call(_with(wire.KeepHistory, keep_ms, bytes_max), timeout)

    # --- numbers --------------------------------------------------------------------------

    def numbers(
        self,
        since_ms: int | None = None,
        *,
        until_ms: int = 0,
        step_ms: int | None = None,
        task: str = "",
        timeout: float | None = None,
    ) -> TaskNumbers:
        """The figures of each task name, and of each step of time.

        since_ms: Unix time, a week ago at most; None: an hour ago. It is rounded down to a step.
        until_ms: no steps from this time on; 0: until now. step_ms: a multiple of 10 s within the
        last hour, else of 5 minutes; None: the shortest. task: as in `TaskFilter`.
        """
        now_ms = int(time.time() * 1000)
        since_ms = now_ms - SPANS_MS[FINE_MS] if since_ms is None else since_ms
        is_recent = since_ms >= now_ms - SPANS_MS[FINE_MS] - FINE_MS
        least_ms = FINE_MS if is_recent else COARSE_MS
        step_ms = least_ms if step_ms is None else step_ms
        if step_ms <= 0 or step_ms % least_ms:
            why = "10 s" if is_recent else "5 minutes, for more than the last hour"
            raise InvalidArgument(f"step_ms is {step_ms}; it must be a multiple of {why}")
        slice_ms = FINE_MS if step_ms % COARSE_MS else COARSE_MS
        # A step that begins before the oldest slice would lack some of its runs.
        oldest_ms = now_ms - SPANS_MS[slice_ms] - slice_ms
        since_ms = max(since_ms - since_ms % step_ms, oldest_ms + -oldest_ms % step_ms)
        pages: list[bytes] = []
        after: tuple[int, ...] | None = ()
        while after is not None:
            value = self._call(_with(wire.CountTasks, slice_ms, since_ms, after), timeout)
            found = msgspec.convert(value, wire.FoundSlices)
            pages += found.pages
            after, now_ms = found.next, found.now_ms
        return numbers_of(
            pages, since_ms=since_ms, until_ms=until_ms, now_ms=now_ms, step_ms=step_ms, task=task
        )

    # --- workers and deploys --------------------------------------------------------------

    def gone_workers(self, *, timeout: float | None = None) -> list[wire.GoneWorker]:
        """The workers that went in the last day, the newest first."""
        return msgspec.convert(self._call(wire.ListGoneWorkers, timeout), list[wire.GoneWorker])

    def deploys(self, *, timeout: float | None = None) -> list[wire.Deploy]:
        """The deploys that were marked, the newest first."""
        return msgspec.convert(self._call(wire.ListDeploys, timeout), list[wire.Deploy])

    def mark_deploy(
        self, name: str, *, note: str = "", at_ms: int = 0, timeout: float | None = None
    ) -> int:
        """Note that a new version of the application runs, and return since when.

        at_ms: Unix time; 0: now. The same name again within ten minutes is the same deploy.
        """
        return int(self._call(_with(wire.MarkDeploy, name, note, at_ms), timeout))


def _with(kind: Callable[..., Any], *fields: object) -> Build:
    return lambda seq: kind(seq, *fields)
