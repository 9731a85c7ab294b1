"""Terminal output for the stages of a workflow."""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from broker.actions.tasks.history_as_text import run_error_text
from broker.actions.tasks.stages import views
from broker.actions.tasks.stages.tree_as_text import tree_text
from broker.actions.tasks.stages.views import StageBox, StageRow, WorkflowStages
from broker.tables import Columns, format_item_table, one_line, short_name, with_short_names
from broker.task_model.labels import label_of
from broker.wire.status import count_text

_COLUMNS: Final[Columns] = {
    name: itemgetter(at) for at, name in enumerate(("STAGE", "KIND", "TASK", "STATE", "ID"))
}


def stages_text(workflow: WorkflowStages) -> str:
    """Format a workflow: its headline, its errors, and its tree or stages with their errbacks."""
    boxes = [box for stage in workflow.stages for box in stage.boxes]
    headline = with_short_names(workflow.sentence, (row.task for box in boxes for row in box.rows))
    errors = (
        f"{short_name(line.task)} {line.task_id}: {run_error_text(line) or label_of(line.state)}"
        for box in boxes
        for line in box.failures
    )
    rows: list[tuple[str, ...]] = []
    for stage in () if workflow.tree else workflow.stages:
        number = "-".join(map(str, sorted({stage.number, stage.last_number})))
        rows += [row for box in stage.boxes for row in _box_rows(number, box)]
    rows += [("", "errback", row.task, _states(row), row.task_id) for row in workflow.errbacks]
    tables = [tree_text(workflow.tree)] if workflow.tree else []
    tables += [format_item_table(rows, _COLUMNS, kept=4)] if rows else []
    gaps = (one_line(f"Incomplete: {gap}") for gap in workflow.gaps)
    return "\n".join((headline, *map(one_line, errors), *tables, *gaps))


def _box_rows(number: str, box: StageBox) -> Iterator[tuple[str, ...]]:
    kind = "task" if box.kind == views.TASKS_BOX else box.kind.replace("_", " ")
    for at, row in enumerate(box.rows):
        name = row.task or "(unknown)"
        if box.after and not at:
            name = f"{short_name(name)} (after {short_name(box.after)})"
        if at:
            yield "", "", name, _states(row), ""
        else:
            yield number, kind, name, _states(row), box.group_id or row.task_id
    if not box.rows:
        yield number, kind, "(unknown)", label_of(box.state), ""
    if box.omitted_rows:
        yield "", "", f"... and {count_text(box.omitted_rows, 'more name')}", "", ""


def _states(row: StageRow) -> str:
    if sum(row.states.values()) == 1:
        return label_of(*row.states) + (" (retried)" if row.retried else "")
    counts = ", ".join(f"{count:,} {label_of(state)}" for state, count in row.states.items())
    return counts + (f" ({row.retried:,} retried)" if row.retried else "")
