"""Terminal output for the stages of a workflow."""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from broker.actions.tasks.stages import views
from broker.actions.tasks.stages.views import StageBox, StageRow, WorkflowStages
from broker.actions.tasks.timeline.as_text import task_state_label
from broker.actions.tasks.timeline.summaries import error_text
from broker.tables import Columns, format_item_table
from broker.wire.status import count_text, printable

_LABELS: Final = {
    views.SUCCESS: "succeeded",
    views.FAILURE: "failed",
    views.NOT_RUN: "did not run",
    views.TRIGGERED: "called (outcome not recorded)",
    "unknown": "not found",
    "retry": "retrying",
}
_COLUMNS: Final[Columns] = {
    name: itemgetter(at) for at, name in enumerate(("STAGE", "KIND", "TASK", "STATE", "ID"))
}


def stages_text(workflow: WorkflowStages) -> str:
    """Format a workflow: its headline, its stages and errbacks, and its errors."""
    rows: list[tuple[str, ...]] = []
    errors = []
    for stage in workflow.stages:
        number = "-".join(map(str, sorted({stage.number, stage.last_number})))
        for box in stage.boxes:
            rows += _box_rows(number, box)
            errors += [f"{t.task} {t.task_id}: {error_text(t) or t.state}" for t in box.failures]
    rows += [("", "errback", row.task, _states(row), row.task_id) for row in workflow.errbacks]
    table = [format_item_table(rows, _COLUMNS, kept=4)] if rows else []
    notes = map(printable, (*errors, *(f"Incomplete: {gap}" for gap in workflow.gaps)))
    return "\n".join((printable(workflow.sentence), *table, *notes))


def _box_rows(number: str, box: StageBox) -> Iterator[tuple[str, ...]]:
    kind = "task" if box.kind == views.TASKS_BOX else box.kind.replace("_", " ")
    for at, row in enumerate(box.rows):
        name = (row.task or "(unknown)") + (f" (after {box.after})" if box.after and not at else "")
        if at:
            yield "", "", name, _states(row), ""
        else:
            yield number, kind, name, _states(row), box.group_id or row.task_id
    if not box.rows:
        yield number, kind, "(unknown)", _label(box.state), ""
    if box.omitted_rows:
        yield "", "", f"... and {count_text(box.omitted_rows, 'more name')}", "", ""


def _states(row: StageRow) -> str:
    if sum(row.states.values()) == 1:
        return _label(*row.states) + (" (retried)" if row.retried else "")
    counts = ", ".join(f"{count:,} {_label(state)}" for state, count in row.states.items())
    return counts + (f" ({row.retried:,} retried)" if row.retried else "")


def _label(state: str) -> str:
    return _LABELS.get(state) or task_state_label(state)
