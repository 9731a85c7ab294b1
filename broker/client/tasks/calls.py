"""`client.tasks`: task history, task statistics, lost workers and deploy markers."""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from broker.client.session.checks import chunked
from broker.client.session.sender import Build
from broker.client.tasks.gaps import find_gap
from broker.client.tasks.runs import RunPage, TaskRun, to_task_run
from broker.client.tasks.stats import TaskNumbers, aggregate_stats
from broker.errors import InvalidArgument
from broker.wire import tasks as wire
from broker.wire.failure_folding import EXACT_CAUSES_MAX, fold_causes
from broker.wire.key_runs import CountKeyRuns, FoundKeyRuns
from broker.wire.live_tasks import LiveFilter, ScannedTasks, ScanTasks, Stage
from broker.wire.queues import KEPT_QUEUES, TASKS_MAX, FindTasks
from broker.wire.run_feed import FollowedRuns, FollowRuns
from broker.wire.task_counts import unpack_states
from broker.wire.task_ends import FAILED_NAMES, KeptMessage, TaskEnd, encode_end
from broker.wire.tasks import COARSE_MS, FINE_MS, SPANS_MS, TaskFilter

ALL: Final = TaskFilter()
PAGE_S: Final = 0.2
"""Default search time, in seconds, after which a partial page is returned."""

type OnProgress = Callable[[int], object]
"""Progress callback for a long search. It receives the number of runs still to be scanned."""


class Tasks:
    """Task history and statistics for the client's virtual host. Available as `Client.tasks`.

    Every method may raise the errors documented on `Client`. `timeout` is in seconds and applies to
    each request; None selects the client's default.
    """

    def __init__(self, call: Callable[[Build, float | None], Any]) -> None:
        """Store `call`, the function that sends a request and returns the response."""
        self._call = call

    # --- task history ---------------------------------------------------------------------

    def history(
        self,
        wanted: TaskFilter = ALL,
        *,
        after: Sequence[int] | None = None,
        limit: int = 50,
        tracebacks: bool = False,
        within: float | None = PAGE_S,
        check_gap: bool = True,
        timeout: float | None = None,
    ) -> RunPage:
        """Return a page of the runs that match a filter, newest first.

        Args:
            wanted: The filter.
            after: The `next` cursor of the previous page.
            limit: Maximum number of runs, from 1 to 1,000.
            tracebacks: Include the tracebacks of failed runs.
            within: Seconds after which to return a partial page. None searches until the page is
                full or the history is exhausted.
            check_gap: Set `gap` on the last page, and `can_run_again` for tasks whose message only
                a queue keeps. This takes further requests.
        """
        ends = None if within is None else time.monotonic() + within
        runs: list[TaskRun] = []
        while True:
            found = self._search_page(wanted, after, limit - len(runs), tracebacks, False, timeout)
            runs += map(to_task_run, found.rows)
            after = found.next
            if after is None or len(runs) >= limit or (ends and time.monotonic() >= ends):
                gap = self.gap(wanted, timeout=timeout) if check_gap and after is None else None
                runs = self._with_kept_messages(runs, timeout) if check_gap else runs
                return RunPage(runs=runs, next=found.next, left=found.left, gap=gap)

    def _with_kept_messages(self, runs: list[TaskRun], timeout: float | None) -> list[TaskRun]:
        """Set `can_run_again` for the failed runs whose message only a queue has."""
        lacking = [run for run in runs if run.state in FAILED_NAMES and not run.can_run_again]
        kept = {
            id
            for ids in chunked(dict.fromkeys(run.task_id for run in lacking), TASKS_MAX)
            for id, queue, *_ in self._call(partial(FindTasks, task_ids=ids), timeout)
            if queue in KEPT_QUEUES
        }
        return [
            replace(run, can_run_again=True)
            if run.task_id in kept and run.state in FAILED_NAMES
            else run
            for run in runs
        ]

    def gap(
        self, wanted: TaskFilter = ALL, *, timeout: float | None = None
    ) -> wire.HistoryGap | None:
        """Return the part of a filter's period that the history no longer covers, or None.

        Call it after `runs`, `kept`, `failures` or `run_again`, whose results are otherwise
        complete. A filter without `since_ms` asks for the whole retention period.
        """
        return find_gap(self.size(timeout=timeout), wanted)

    def runs(
        self,
        wanted: TaskFilter = ALL,
        *,
        tracebacks: bool = False,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Iterator[TaskRun]:
        """Iterate over all matching runs, newest first.

        Runs that finish during the iteration are not included.
        """
        return map(to_task_run, self._rows(wanted, tracebacks, False, progress, timeout))

    def rows(
        self, wanted: TaskFilter, *, progress: OnProgress | None = None
    ) -> Iterator[wire.EndedTask]:
        """Like `runs`, but yield the stored records, which also name each task's followers."""
        return self._rows(wanted, False, False, progress, None)

    def record(
        self, queue: str, end: TaskEnd, *, message: int = 0, timeout: float | None = None
    ) -> None:
        """Add a run to the history for a task that was never sent, such as a failed chord's body.

        For a run whose worker crashed, `message` is the ID of the task's message in `queue`.
        """
        self._call(_builder(wire.RecordRun, queue, encode_end(end), message), timeout)

    def kept(
        self,
        wanted: TaskFilter,
        *,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Iterator[tuple[TaskRun, KeptMessage | None]]:
        """Iterate over all matching runs, newest first, each with its stored message or None.

        Messages are stored only for failed tasks, and only if they are not too large.
        """
        rows = self._rows(wanted, False, True, progress, timeout)
        return ((to_task_run(row), row.end.kept_message) for row in rows)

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
            found = self._search_page(wanted, after, 250, tracebacks, messages, timeout)
            yield from found.rows
            after = found.next
            if progress is not None:
                progress(found.left)

    def _search_page(
        self,
        wanted: TaskFilter,
        after: Sequence[int] | None,
        limit: int,
        tracebacks: bool = False,
        messages: bool = False,
        timeout: float | None = None,
    ) -> wire.FoundTasks:
        begin = tuple(after or ())
        value = self._call(
            lambda seq: wire.SearchHistory(
                seq, wanted, begin, limit, tracebacks, messages, knows_expected=True
            ),
            timeout,
        )
        return msgspec.convert(value, wire.FoundTasks)

    def failures(
        self,
        wanted: TaskFilter = ALL,
        *,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> list[wire.FailureCause]:
        """Return the matching failed runs grouped by task and cause, most frequent first.

        If the filter has no `states`, it matches failed, rejected and lost tasks.

        The 200 most frequent causes are listed individually. The rest are aggregated by task and
        exception class into entries with `folded` set, so the counts always add up to the total.
        With more than 2,000 distinct causes, some runs of a listed cause may be counted in those
        entries instead.
        """
        causes: dict[tuple[str, str], wire.FailureCause] = {}
        after: tuple[int, ...] | None = ()
        fold = False
        while after is not None:
            value = self._call(_builder(wire.ListFailures, wanted, after, fold), timeout)
            found = msgspec.convert(value, wire.FoundCauses)
            wire.add_causes(causes, found.causes)
            if len(causes) > EXACT_CAUSES_MAX:
                causes = {(each.task, each.cause): each for each in fold_causes(causes.values())}
                fold = True
            after = found.next
            if progress is not None:
                progress(found.left)
        return fold_causes(causes.values())

    def _follow(self, checksums: bytes, after: Sequence[int]) -> FollowedRuns:
        """Perform one step of `FollowRuns`."""
        value = self._call(_builder(FollowRuns, checksums, tuple(after)), None)
        return msgspec.convert(value, FollowedRuns)

    def size(self, *, timeout: float | None = None) -> wire.HistorySize:
        """Return the history's retention limits and its size across all virtual hosts."""
        return msgspec.convert(self._call(wire.ShowHistory, timeout), wire.HistorySize)

    def keep(
        self,
        *,
        keep_ms: int | None = None,
        bytes_max: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Set the retention limits of the cluster's task history.

        Runs beyond the new limits are deleted within seconds. Task statistics are unaffected.

        Args:
            keep_ms: Retention period. 0 disables the history, and None leaves it unchanged.
            bytes_max: Size limit per node, from 1 MiB to 16 GiB. None leaves it unchanged.
        """
        self._call(_builder(wire.KeepHistory, keep_ms, bytes_max), timeout)

    # --- unfinished tasks -----------------------------------------------------------------

    def scan(
        self,
        stage: Stage,
        wanted: LiveFilter,
        *,
        after: Sequence[int] = (),
        limit: int = 50,
        timeout: float | None = None,
    ) -> ScannedTasks:
        """Scan the queues for unfinished tasks, for a few milliseconds on each shard.

        Args:
            stage: The messages to scan.
            wanted: The filter.
            after: The `next` cursor of the previous step.
            limit: Maximum number of tasks, at most 1,000. With 0, they are counted instead.
        """
        value = self._call(_builder(ScanTasks, stage, wanted, tuple(after), limit), timeout)
        return msgspec.convert(value, ScannedTasks)

    # --- statistics -----------------------------------------------------------------------

    def numbers(
        self,
        since_ms: int | None = None,
        *,
        until_ms: int = 0,
        step_ms: int | None = None,
        task: str = "",
        timeout: float | None = None,
    ) -> TaskNumbers:
        """Return task statistics, broken down by task name and by time interval.

        Args:
            since_ms: Start as Unix time in ms, at most a week ago, rounded down to a multiple of
                `step_ms`. Defaults to one hour ago.
            until_ms: Exclusive end as Unix time in ms, or 0 for now.
            step_ms: Interval length: a multiple of 10 s within the last hour, otherwise of 5
                minutes. Defaults to the shortest possible.
            task: Task name filter, as in `TaskFilter`.
        """
        now_ms = int(time.time() * 1000)
        since_ms = now_ms - SPANS_MS[FINE_MS] if since_ms is None else since_ms
        is_recent = since_ms >= now_ms - SPANS_MS[FINE_MS] - FINE_MS
        least_ms = FINE_MS if is_recent else COARSE_MS
        step_ms = least_ms if step_ms is None else step_ms
        if step_ms <= 0 or step_ms % least_ms:
            why = "10 s" if is_recent else "5 minutes for periods beyond the last hour"
            raise InvalidArgument(f"step_ms is {step_ms}; it must be a multiple of {why}")
        slice_ms = FINE_MS if step_ms % COARSE_MS else COARSE_MS
        # Skip intervals that start before the oldest slice, because they would be incomplete.
        oldest_ms = now_ms - SPANS_MS[slice_ms] - slice_ms
        since_ms = max(since_ms - since_ms % step_ms, oldest_ms + -oldest_ms % step_ms)
        read = list(self._read_merged(slice_ms, since_ms, step_ms, until_ms, timeout))
        pages, now_ms = [page for found in read for page in found.pages], read[-1].now_ms
        return aggregate_stats(
            pages, since_ms=since_ms, until_ms=until_ms, now_ms=now_ms, step_ms=step_ms, task=task
        )

    def key_runs(
        self,
        since_ms: int = 0,
        until_ms: int = 0,
        queue: str = "",
        key: str = "",
        *,
        timeout: float | None = None,
    ) -> Iterator[FoundKeyRuns]:
        """Count the runs in the history by queue and fairness key, and yield each step's totals.

        The newest runs are counted first. The arguments are filters, as in `TaskFilter`.
        """
        after: tuple[int, ...] | None = ()
        while after is not None:
            build = _builder(CountKeyRuns, since_ms, until_ms, queue, key, after)
            found = msgspec.convert(self._call(build, timeout), FoundKeyRuns)
            yield found
            after = found.next

    def read_slices(
        self, slice_ms: int, since_ms: int, *, timeout: float | None = None
    ) -> tuple[list[bytes], int]:
        """Return the packed counters from which `numbers` is computed, and the cluster's time.

        `slice_ms` is 10 s or 5 minutes. The pages may include slices from before `since_ms`.
        """
        pages: list[bytes] = []
        after: tuple[int, ...] | None = ()
        while after is not None:
            found = self.read_slices_step(slice_ms, since_ms, after, timeout=timeout)
            pages += found.pages
            after = found.next
        return pages, found.now_ms

    def read_slices_step(
        self, slice_ms: int, since_ms: int, after: Sequence[int], *, timeout: float | None = None
    ) -> wire.FoundSlices:
        """Perform one request of `read_slices`. `after` is the previous `next`, or empty."""
        value = self._call(_builder(wire.CountTasks, slice_ms, since_ms, tuple(after)), timeout)
        return msgspec.convert(value, wire.FoundSlices)

    def _read_merged(
        self,
        slice_ms: int,
        since_ms: int,
        merge_ms: int = wire.DAY_MS,
        until_ms: int = 0,
        timeout: float | None = None,
    ) -> Iterator[wire.FoundSlices]:
        """Yield the steps of a read that allows merged slices; see `CountTasks.merge_ms`."""
        limits = [min(max(0, each), 1 << 53) for each in (merge_ms, until_ms)]
        after: tuple[int, ...] | None = ()
        while after is not None:
            build = _builder(wire.CountTasks, slice_ms, since_ms, after, *limits)
            found = msgspec.convert(self._call(build, timeout), wire.FoundSlices)
            yield found
            after = found.next

    def _names_since(self, since_ms: int) -> set[str]:
        """Return the names of the tasks that have run since a time, to within 5 minutes."""
        since_ms -= since_ms % COARSE_MS
        return {
            name
            for found in self._read_merged(COARSE_MS, since_ms)
            for page in found.pages
            for start_ms, names in unpack_states(page)
            if start_ms >= since_ms
            for name in names
        }

    # --- workers and deploys --------------------------------------------------------------

    def gone_workers(self, *, timeout: float | None = None) -> list[wire.GoneWorker]:
        """Return the workers that stopped or were lost in the last day, newest first."""
        return msgspec.convert(self._call(wire.ListGoneWorkers, timeout), list[wire.GoneWorker])

    def deploys(self, *, timeout: float | None = None) -> list[wire.Deploy]:
        """Return the deploy markers, newest first."""
        return msgspec.convert(self._call(wire.ListDeploys, timeout), list[wire.Deploy])

    def mark_deploy(
        self, name: str, *, note: str = "", at_ms: int = 0, timeout: float | None = None
    ) -> int:
        """Record a deploy marker and return its timestamp.

        `at_ms` is Unix time in ms, or 0 for now. Repeating a name within ten minutes refers to the
        same deploy.
        """
        return int(self._call(_builder(wire.MarkDeploy, name, note, at_ms), timeout))


def _builder(kind: Callable[..., Any], *fields: object) -> Build:
    return lambda seq: kind(seq, *fields)
