"""Terminal output for periodic tasks and tasks with an ETA."""

import time
from typing import Final

from broker.actions.shell_words import command_line
from broker.actions.tasks.history_as_text import run_error_text
from broker.actions.tasks.schedule.outcomes import reported_failure
from broker.actions.tasks.schedule.views import (
    EntryDetails,
    EntryView,
    JobRun,
    RunState,
    ScheduleView,
)
from broker.health.schedules import SHOWN_MAX
from broker.tables import Columns, fields, format_item_table, format_listing, with_short_names
from broker.tasks.model.labels import label_of
from broker.tasks.model.status import Status
from broker.text.formatting import age_text, printable, timestamp_text

NO_SCHEDULER: Final = (
    "No RaftMQ scheduler was found; start one with `celery -A app beat -S raftmq`. The periodic "
    "tasks of other schedulers, such as django-celery-beat, are not shown here."
)


def schedule_text(view: ScheduleView) -> str:
    """Format the schedulers, their entries and the tasks with an ETA."""
    lines = [printable(each.sentence) for each in view.schedulers] or [NO_SCHEDULER]
    if view.entries:
        kept = ("ENTRY", "NEXT", "RESULT")
        lines += ["", format_item_table(view.entries, _entry_columns(view), kept)]
    if view.entries_count > len(view.entries):
        shown = f"the first {len(view.entries):,} of {view.entries_count:,} entries by name"
        lines.append(f"Showing {shown}; use --prefix to find the others.")
    failed = [(e, run) for e in view.entries if (run := reported_failure(e)) and run.failure]
    lines += [""] * bool(failed) + [
        f"'{printable(e.name)}' has failed; see `{command_line('task show', run.task_id)}`."
        for e, run in failed[:SHOWN_MAX]
    ]
    if view.scheduled:
        columns: Columns = {
            "DUE": lambda line: _from_now(line.due_ms, view.now_ms),
            "TASK": lambda line: line.task or f"message {line.message_id}",
            "TIME": lambda line: timestamp_text(line.due_ms or 0),
            "QUEUE": lambda line: line.queue,
            "TASK ID": lambda line: line.task_id or None,
            "NOTE": lambda line: line.note or (f"retry {line.retries}" if line.retries else ""),
        }
        lines += ["", "Tasks with an ETA:"]
        lines += format_listing(view.scheduled, columns, view.scheduled_count)[1:]
    else:
        lines += ["", "No tasks with an ETA are queued."]
    gaps = [f"Incomplete: {printable(gap)}" for gap in view.gaps]
    return "\n".join([*lines, "", *gaps] if gaps else lines)


def entry_details_text(details: EntryDetails) -> str:
    """Format one entry with its definition."""
    entry, definition, now_ms = details.entry, details.definition, int(time.time() * 1000)
    cells = [
        ("entry", entry.name),
        ("application", entry.scheduler),
        ("source", "beat_schedule" if entry.is_in_code else "stored"),
        ("task", entry.task),
        ("schedule", entry.schedule),
        ("next run", _next_run(entry, now_ms)),
        ("last run", _from_now(_last_run_ms(entry), now_ms)),
        ("result", _result(entry)),
        ("task ID", entry.last.task_id if entry.last else None),
    ]
    if definition is not None:
        names = ("cron", "args", "kwargs", "options", "overlap")
        cells += [(name, getattr(definition, name)) for name in names]
    lines = [*fields(cells), *map(printable, details.warnings)]
    if entry.runs:
        columns: Columns = {
            "SENT": lambda run: timestamp_text(run.sent_ms),
            "TASK ID": lambda run: run.task_id or None,
            "OUTCOME": _outcome,
        }
        lines += ["", format_item_table(entry.runs, columns, kept=len(columns))]
    return "\n".join(lines)


def _last_run_ms(entry: EntryView) -> int | None:
    """`last_ms` is a due time, which a manual run does not have."""
    return entry.runs[0].sent_ms if entry.runs else entry.last_ms


def _outcome(run: JobRun) -> str:
    if (step := run.failure) is None:
        return run.state.value.replace("_", " ")
    return with_short_names(f"failed in {step.text}", [step.task])


def _next_run(entry: EntryView, now_ms: int) -> str | None:
    if entry.paused:
        return "paused"
    if entry.is_overdue:
        return f"overdue by {age_text((now_ms - (entry.next_ms or 0)) / 1000)}"
    return _from_now(entry.next_ms and max(entry.next_ms, now_ms), now_ms)


def _entry_columns(view: ScheduleView) -> Columns:
    several: Columns = {"APPLICATION": lambda entry: entry.scheduler}
    return {
        "ENTRY": lambda entry: entry.name,
        "NEXT": lambda entry: _next_run(entry, view.now_ms),
        "SCHEDULE": lambda entry: entry.schedule,
        "TASK": lambda entry: entry.task,
        "LAST": lambda entry: _from_now(_last_run_ms(entry), view.now_ms),
        "RESULT": _result,
        **(several if len(view.schedulers) > 1 else {}),
        "TASK ID": lambda entry: entry.last and entry.last.task_id,
    }


def _result(entry: EntryView) -> str | None:
    if entry.error:
        return f"unreadable: {entry.error}"
    if entry.last is None:
        return f"not sent: {entry.fault}" if entry.fault else None
    if (run := entry.runs[0]).failure and run.failure.task_id != run.task_id:
        return _outcome(run)
    if entry.last.state == Status.SUCCEEDED and run.state in (
        RunState.UNFINISHED,
        RunState.CANCELED,
    ):
        return f"workflow {run.state.value}"
    if entry.last.state == Status.SUCCEEDED and run.state is RunState.UNKNOWN:
        return "succeeded, workflow not checked"
    if (
        entry.last.state in (Status.FAILED, Status.LOST, Status.REJECTED)
        and run.state is RunState.FINISHED
    ):
        return "succeeded after a retry"
    why = run_error_text(entry.last) or (
        "" if entry.last.state == Status.SUCCEEDED else entry.last.note
    )
    return label_of(entry.last.state) + (f": {why}" if why else "")


def _from_now(at_ms: int | None, now_ms: int) -> str | None:
    if at_ms is None:
        return None
    age = age_text(abs(at_ms - now_ms) / 1000)
    return f"in {age}" if at_ms >= now_ms else f"{age} ago"
