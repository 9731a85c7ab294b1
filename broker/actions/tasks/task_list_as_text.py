"""Terminal output for the task list."""

from collections.abc import Mapping
from typing import Final

from broker.actions.tasks.history_as_text import RUNS, clock_text, runs_text, seconds_text
from broker.tables import Columns, format_item_table
from broker.tasks.model.labels import LABELS, label_of
from broker.tasks.task_list import views
from broker.tasks.task_list.views import ListedTask, TaskListCounts, TaskListPage
from broker.text.formatting import age_text


def count_of(counts: TaskListCounts, state: str) -> str:
    """Format a state's count, marking it if it is a bound."""
    bound = (
        "at least " if state in counts.at_least else "at most " if state in counts.at_most else ""
    )
    return f"{bound}{getattr(counts, state):,}"


def counts_text(counts: TaskListCounts, since: str = "", until: str = "") -> str:
    """Format the counts as one line."""
    parts = [f"{count_of(counts, state)} {state}" for state in views.COUNTED_STATES]
    period = "in that period" if since or until else "in the last week"
    if counts.last_week_only:
        period = "in that period" if until else "in the last week"
        period += " (runs older than a week are not counted)"
    return f"{', '.join(parts[:4])}; {' and '.join(parts[4:])} {period}"


def tasks_text(page: TaskListPage, state: str) -> str:
    """Format the table of a page. `state` is its live state, or "" for finished runs."""
    if not state:
        columns = {**RUNS, "STATE": _state_text, "QUEUE": lambda task: task.queue}
        return runs_text(page.tasks, {**columns, "KEY": lambda task: task.key or None})

    def since(at_ms: int | None) -> str:
        return age_text((page.now_ms - min(at_ms or 0, page.now_ms)) / 1000)

    def run_time(task: ListedTask) -> str | None:
        return seconds_text(task.ran_s) or f"up to {since(task.delivered_ms)}"

    due: Columns = {"DUE (UTC)": lambda task: task.due_ms and clock_text(task.due_ms)}
    age: Columns = {"AGE": lambda task: since(task.sent_ms)}
    first: Mapping[str, Columns] = {
        views.RUNNING: {"RUN TIME": run_time},
        views.QUEUED: age,
        views.RESERVED: age,
    }
    progress = {"PROGRESS": _progress_text} if any(task.progress for task in page.tasks) else {}
    columns = {**first.get(state, due), **progress, **_LIVE}
    return format_item_table(page.tasks, columns, kept=4 + len(progress))


def _progress_text(task: ListedTask) -> str | None:
    if (progress := task.progress) is None:
        return None
    if progress.done is None:
        return progress.state
    done = f"{round(progress.done, 2):,}"
    return f"{done} of {round(progress.total, 2):,}" if progress.total else f"{done} done"


def _state_text(task: ListedTask) -> str:
    if task.state in (views.QUEUED, views.FAILED) and task.detail in LABELS:
        return task.detail  # a more precise state, such as reserved or lost
    label = label_of(task.state)
    return label if task.detail in ("", task.state) else f"{label} ({task.detail})"


_LIVE: Final[Columns] = {
    "TASK": lambda task: task.task or None,
    "STATE": _state_text,
    "TASK ID": lambda task: task.task_id or None,
    "ARGUMENTS": RUNS["ARGUMENTS"],
    "QUEUE": lambda task: task.queue,
    "KEY": lambda task: task.key or None,
    "WORKER": lambda task: task.worker or None,
    "RETRIES": lambda task: task.retries,
}
