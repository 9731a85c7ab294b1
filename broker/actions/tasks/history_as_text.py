"""Terminal output for the task history and task statistics."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import asdict

from broker.system.clock import now_ms
from broker.tables import Columns, fields, format_item_table
from broker.tasks.gap_notes import missing_runs_text
from broker.tasks.lookup.outcome_views import CauseOutcome
from broker.tasks.model.labels import label_of
from broker.text.formatting import (
    bytes_text,
    count_text,
    duration_text,
    period_text,
    printable,
    timestamp_text,
)
from broker.wire.task_ends import CRASH_ERROR, EXPECTED, HOLD
from broker.wire.tasks import DAY_MS, HistoryGap, HistorySize
lazy from broker.client.tasks.runs import TaskRun
lazy from broker.client.tasks.stats import Figures, TaskFigures, TaskNumbers
lazy from broker.tasks.task_list.views import ListedTask
lazy from broker.tasks.workflow.views import TaskLine

HISTORY_DISABLED: Final = (
    "the task history is disabled; enable it with `raftmq task history-limits --keep 7d`"
)


def clock_text(unix_ms: int) -> str:
    """Format a time in UTC without the zone, omitting the date if it is today."""
    text = timestamp_text(unix_ms).removesuffix(" UTC")
    return text.partition(" ")[2] if unix_ms // DAY_MS == now_ms() // DAY_MS else text


def seconds_text(seconds: float | None) -> str | None:
    """Format a run time or wait time, if it is known."""
    return None if seconds is None else duration_text(seconds)


def run_error_text(run: TaskRun | TaskLine) -> str:
    """Return a run's exception and message, or the reason why the task did not run."""
    return ": ".join(filter(None, (run.error, run.message.rstrip())))


def traceback_lines(traceback: str) -> list[str]:
    """Split a traceback into lines, escaping control characters that a task may have emitted."""
    return [printable(line.expandtabs()) for line in traceback.rstrip().splitlines()]


# --- runs and failures --------------------------------------------------------------------

RUNS: Final[Columns] = {
    "FINISHED (UTC)": lambda run: clock_text(run.ended_ms),
    "TASK": lambda run: run.task,
    "STATE": lambda run: label_of(run.state),
    "ARGUMENTS": lambda run: run.arguments or None,
    "ERROR": lambda run: run_error_text(run) or None,
    "TASK ID": lambda run: run.task_id,
    "RUN TIME": lambda run: seconds_text(run.ran_s),
    "WAIT TIME": lambda run: seconds_text(run.waited_s),
    "WORKER": lambda run: run.worker or None,
}


def runs_text(runs: Sequence[TaskRun | ListedTask], columns: Columns = RUNS) -> str:
    """Format a table of runs, followed by their tracebacks."""
    errors = ["ERROR"] if any(run.error or run.message for run in runs) else []
    lines = [format_item_table(runs, columns, [*list(columns)[:3], *errors, "TASK ID"])]
    for run in runs:
        if run.traceback:
            head = printable(f"{run.task} {run.task_id} at {timestamp_text(run.ended_ms or 0)}:")
            lines += ["", head, *traceback_lines(run.traceback)]
    return "\n".join(lines)


def _retries_text(cause: CauseOutcome) -> str | None:
    if cause.tasks is None:
        return None
    if cause.tasks.not_retried == cause.count:
        return "not retried"
    counts = asdict(cause.tasks).items()
    text = ", ".join(f"{count:,} {name.replace('_', ' ')}" for name, count in counts if count)
    return f"resolved: {text}" if cause.resolved else text


CAUSES: Final[Columns] = {
    "RUNS": lambda cause: cause.count,
    "TASK": lambda cause: cause.task,
    "CAUSE": lambda cause: cause.cause,
    "RETRIES": _retries_text,
    "FIRST (UTC)": lambda cause: clock_text(cause.first_ms),
    "LAST": lambda cause: clock_text(cause.last_ms),
    "EXAMPLE": lambda cause: cause.example_id,
}


def causes_text(causes: Sequence[CauseOutcome], limit: int) -> str:
    """Format a table of the first `limit` failure causes, and a count of the rest."""
    kept = ("RUNS", "TASK", "CAUSE", "RETRIES", "EXAMPLE")
    text, rest = format_item_table(causes[:limit], CAUSES, kept), causes[limit:]
    if not rest:
        return text
    runs = count_text(sum(cause.count for cause in rest), "run")
    more = count_text(len(rest), "more cause")
    return f"{text}\n... and {more} with {runs}; use --limit to see more"


# --- statistics ---------------------------------------------------------------------------

ORDERS: Final[Mapping[str, Callable[[TaskFigures], Any]]] = {
    "runs": lambda each: -each.runs,
    "failed": lambda each: -each.failed - (each.crashed or 0),
    "slow": lambda each: -(each.ran_p95_s or 0),
    "busy": lambda each: -each.ran_total_s,
    "waited": lambda each: -(each.waited_p95_s or 0),
    "name": lambda each: each.task,
}


def _failure_rate(figures: Figures) -> str | None:
    """Format the failure rate, using "<1%" and ">99%" instead of rounding to 0% or 100%."""
    if not figures.failed:
        return None
    percent = 100 * figures.failed / figures.runs
    if percent < 1:
        return "<1%"
    return ">99%" if 99 < percent < 100 else f"{percent:.0f}%"


def _last_error(figures: TaskFigures) -> str | None:
    last = figures.last_failure
    if (figures.crashed_ms or 0) > (last.at_ms if last else 0):
        return CRASH_ERROR
    return (last.error or None) if last else None


STATS_COLUMNS: Final[Columns] = {
    "TASK": lambda each: each.task,
    "RUNS": lambda each: each.runs,
    "FAILED": lambda each: each.failed,
    "FAIL %": _failure_rate,
    "RUN P50": lambda each: seconds_text(each.ran_median_s),
    "RUN P95": lambda each: seconds_text(each.ran_p95_s),
    "RUN TOTAL": lambda each: seconds_text(each.ran_total_s),
    "WAIT P50": lambda each: seconds_text(each.waited_median_s),
    "WAIT P95": lambda each: seconds_text(each.waited_p95_s),
    "RETRIES": lambda each: each.states.get("retry", 0) - (each.crashed or 0),
    "CRASHES": lambda each: each.crashed,
    "LOST": lambda each: each.states.get("lost", 0),
    "LAST ERROR": _last_error,
}


def stats_text(numbers: TaskNumbers, until: str, task: str = "") -> str:
    """Format task statistics as a line of totals and a table with one row per task name.

    `until` and `task` are the values of --until and --task, as the user typed them.
    """
    span = (
        f"since {timestamp_text(numbers.since_ms)}{printable(f', until {until}') if until else ''}"
    )
    total = numbers.total
    if not total.runs:
        matching = f" matching '{printable(task)}'" if task else ""
        return f"No tasks{matching} have finished {span}."
    failed = f"{total.failed:,} failed ({_failure_rate(total)})" if total.failed else "none failed"
    if crashed := sum(each.crashed or 0 for each in numbers.tasks):
        failed += f", {crashed:,} crashed"
    columns = STATS_COLUMNS
    if expected := total.states.get(EXPECTED):
        failed += f", {count_text(expected, 'expected error')}"
        columns = {**columns, "EXPECTED": lambda each: each.states.get(EXPECTED, 0)}
    if holds := total.states.get(HOLD):
        failed += f", {holds:,} put on hold"
        columns = {**columns, "HOLDS": lambda each: each.states.get(HOLD, 0)}
    return (
        f"{count_text(total.runs, 'run')} {span}; {failed}\n\n"
        f"{format_item_table(numbers.tasks, columns, kept=3)}"
    )


# --- size and limits ----------------------------------------------------------------------


def limits_text(size: HistorySize) -> str:
    return (
        f"for {period_text(size.keep_ms / 1000)}, up to {bytes_text(size.bytes_max)} on each node"
    )


def size_text(size: HistorySize) -> str:
    if not size.keep_ms:
        return HISTORY_DISABLED
    lines = fields(
        [
            ("runs", f"{size.tasks:,}"),
            ("oldest", None if size.oldest_ms is None else timestamp_text(size.oldest_ms)),
            ("all runs since", _deletion_text(size, size.runs_since_ms)),
            ("all failures since", _deletion_text(size, size.failures_since_ms)),
            ("size", bytes_text(size.bytes)),
            ("retention", limits_text(size)),
        ]
    )
    return "\n".join(lines)


def _deletion_text(size: HistorySize, since_ms: int | None) -> str | None:
    return timestamp_text(since_ms) if since_ms and since_ms > now_ms() - size.keep_ms else None


def gap_text(gap: HistoryGap | None) -> str:
    """Describe the runs that a search may have missed, or return "" if there are none."""
    return "" if gap is None else f"the history is incomplete: {missing_runs_text(gap)}"


def extent_text(size: HistorySize) -> str:
    """Describe the period that the history covers."""
    if not size.keep_ms:
        return HISTORY_DISABLED
    if size.oldest_ms is None:
        return "runs are recorded when tasks finish"
    if runs := _deletion_text(size, size.runs_since_ms):
        return f"the history covers all tasks that finished since {runs}"
    return f"the history covers tasks that finished since {timestamp_text(size.oldest_ms)}"
