"""Terminal output for the details of a single task."""

import time
from typing import Final

import msgspec

from broker.actions.shell_words import command_line
from broker.actions.tasks.history_as_text import (
    clock_text,
    run_error_text,
    seconds_text,
    traceback_lines,
)
from broker.tables import Cell, Columns, fields, format_item_table
from broker.tasks.model.labels import label_of
from broker.text.formatting import printable, timestamp_text
from broker.wire.queues import FAILED_TASKS, LOST_OUTCOME, LOST_TASKS, UNROUTABLE_TASKS, state_label
from broker.wire.task_ends import HOLD, INTERRUPTED
lazy from broker.client import TaskRun
lazy from broker.tasks.lookup.details import RAISED, TaskLoss, TaskResult, TaskView
lazy from broker.tasks.lookup.history import TaskHistory
lazy from broker.tasks.model.progress import Progress
lazy from broker.tasks.model.status import result_time_ms
lazy from broker.tasks.workflow.traces import exception_message

BAR_WIDTH: Final = 20
RUNS: Final[Columns] = {
    "FINISHED (UTC)": lambda run: clock_text(run.ended_ms),
    "STATE": lambda run: label_of(run.state),
    "RUN TIME": lambda run: seconds_text(run.ran_s),
    "WORKER": lambda run: run.worker or None,
    "ERROR": lambda run: run_error_text(run) or None,
}


def task_text(seen: TaskView, *, can_retry: bool = True) -> str:
    """Format the details of a task for a terminal.

    The task's name, state, error and traceback come first. They are followed by its latest run, and
    a table of runs if there are several.
    """
    result, run = seen.result, TaskHistory(seen.runs).last
    known: list[tuple[str, Cell]] = [
        ("message", f"{place.id} in queue {place.queue} ({state_label(place.state)})")
        for place in seen.found
    ]
    known += [
        (
            "progress",
            None if seen.progress is None else _progress_text(seen.progress, seen.is_workflow),
        ),
        ("worker", seen.worker or None),
        ("since", None if seen.since_ms is None else timestamp_text(seen.since_ms)),
        ("due", None if seen.due_ms is None else timestamp_text(seen.due_ms)),
    ]
    told: dict[str, Cell] = {"task": seen.task or None, "arguments": seen.arguments or None}
    told = told if run is None or run.state in (INTERRUPTED, HOLD) else _run_fields(run)
    stored = {} if result is None else _result_fields(result, has_run=run is not None)
    details = told | stored
    first = [
        ("task", details.pop("task", None)),
        ("task id", seen.task_id),
        ("state", _state_text(seen, run)),
        ("error", details.pop("error", None)),
    ]
    retry = [each for each in _retry_fields(seen, run) if can_retry or each[0] != "to retry"]
    lines = fields([*first, *known, *details.items(), *retry])
    if traceback := (result and result.traceback) or (run and run.traceback):
        at = sum(cell is not None for _, cell in first)
        lines[at:at] = ["", *traceback_lines(traceback), ""]
    if len(seen.runs) > 1:
        lines += ["", format_item_table(reversed(seen.runs), RUNS)]
    return "\n".join(lines).rstrip()


def _state_text(seen: TaskView, run: TaskRun | None) -> str:
    """Return the label of the task's state, with an explanation if it needs one."""
    state, result = seen.state, seen.result
    # The state is the one that Celery has stored, and the last run may have a more precise one.
    ended_as = run.state if run is not None and state == "FAILURE" else ""
    if seen.lost:
        return loss_text(seen.lost)
    if ended_as == "revoked":
        return f"{label_of(ended_as)} while running"
    if ended_as == "expected":
        return f"{label_of(ended_as)}: declared in `throws`"
    label = label_of(ended_as if ended_as in ("rejected", "lost") else state)
    if state == "SUCCESS" and seen.again_id and run is not None and run.error:
        return f"{label} in a retry, after this error"
    if seen.revoked_in_flight and seen.progress is not None:
        return f"{label}: it has been revoked, and stops at its next checkpoint"
    if seen.revoked_in_flight:
        return f"{label}: a revoked task does not start, but a run that has started continues"
    if state == "DEAD" and any(place.queue == UNROUTABLE_TASKS for place in seen.found):
        return f"{label}: its routing key matched no binding"
    if seen.held:
        return f"{label}: {seen.held_text}"
    if result is not None and result.raftmq_unsent and state == result.status:
        return f"{label}: it was never sent because an earlier task did not succeed"
    return label


def loss_text(loss: TaskLoss) -> str:
    worker = printable(loss.worker) or "its worker"
    return f"lost with {worker} at {timestamp_text(loss.at_ms)}"


def _progress_text(progress: Progress, is_workflow: bool) -> str:
    done, total = progress.done, progress.total
    if is_workflow:
        return f"{done:,} of {'?' if total is None else format(total, ',')} steps"
    text = f"last checkpoint at {timestamp_text(progress.at_ms)}"
    if done is None:
        return text if total is None else f"{total:,} in all, {text}"
    if not total:
        return f"{done:,} done, {text}"
    bar = "#" * int(BAR_WIDTH * min(done / total, 1))
    return f"[{bar:-<{BAR_WIDTH}}] {done:,} of {total:,}, {text}"


def _run_fields(run: TaskRun) -> dict[str, Cell]:
    return {
        "task": run.task,
        "arguments": run.arguments or None,
        "queue": run.queue,
        "key": run.key or None,
        "parent": None if run.parent_id in ("", run.task_id) else run.parent_id,
        "root": None if run.root_id in (run.task_id, run.parent_id) else run.root_id,
        "group": run.group_id or None,
        "sent": None if run.sent_ms is None else timestamp_text(run.sent_ms),
        "wait time": seconds_text(run.waited_s),
        "run time": seconds_text(run.ran_s),
        "finished": timestamp_text(run.ended_ms),
        "retries": run.retries or None,
        "error": run_error_text(run) or None,
    }


def _result_fields(result: TaskResult, *, has_run: bool) -> dict[str, Cell]:
    done_ms = result_time_ms({"date_done": result.date_done}, time.time())
    cells: dict[str, Cell] = {
        "task": result.name,
        "arguments": None if result.args is None else _json(result.args),
        "kwargs": _json(result.kwargs) if result.kwargs else None,
        "finished": None if done_ms is None else timestamp_text(done_ms),
        "retries": result.retries or None,
    }
    if result.argsrepr is not None:
        named = None if result.kwargsrepr == "{}" else result.kwargsrepr
        cells |= {"arguments": result.argsrepr, "kwargs": named}
    value = _json(result.result) if result.traceback is None else None
    if not result.is_readable:
        value = "(not shown, because it is compressed or not JSON)"
    if error := _error_text(result):
        cells["error"], value = error, None
    if has_run:
        return {"result": None if result.status == "FAILURE" else error or value}
    return {name: cell for name, cell in {**cells, "result": value}.items() if cell is not None}


def _error_text(result: TaskResult) -> str:
    """Return the class and message of a stored exception, or "" if the result is not one."""
    error = result.result
    if result.status not in RAISED or not isinstance(error, dict) or "exc_type" not in error:
        return ""
    return ": ".join(filter(None, (str(error["exc_type"]), exception_message(error))))


def _retry_fields(seen: TaskView, run: TaskRun | None) -> list[tuple[str, Cell]]:
    if seen.again_id:
        return [("retried", f"as {seen.again_id}")]
    queues = {place.queue for place in seen.found}
    if LOST_TASKS in queues:
        return [
            ("kept", f"in {LOST_TASKS}. {LOST_OUTCOME}"),
            ("to retry", command_line("task retry", seen.task_id)),
            ("to dismiss", command_line("task dismiss", seen.task_id)),
        ]
    if FAILED_TASKS in queues or (
        run is not None
        and run.can_run_again
        and seen.state in ("FAILURE", "REJECTED", "LOST", "DEAD")
    ):
        return [("to retry", command_line("task retry", seen.task_id))]
    return []


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
