"""Terminal output for the stages of a workflow."""

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from broker.actions.tasks.history_as_text import run_error_text
from broker.actions.tasks.tree_as_text import tree_text
from broker.tables import (
    Columns,
    format_item_table,
    one_line,
    short_name,
    with_short_names,
    wrapped,
)
from broker.tasks.model.labels import label_of
from broker.tasks.workflow import stage_views as views
from broker.tasks.workflow.stage_views import StageBox, StageRow, WorkflowStages
from broker.text.formatting import count_text

ERROR_LINES_MAX: Final = 3
"""A task's name and ID can fill the first line, which leaves two for its error."""
_COLUMNS: Final[Columns] = {
    name: itemgetter(at) for at, name in enumerate(("STAGE", "KIND", "TASK", "STATE", "ID"))
}


def stages_text(workflow: WorkflowStages, prefix: str = "") -> str:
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
    rows += [("errback", "task", row.task, _states(row), row.task_id) for row in workflow.errbacks]
    tables = [tree_text(workflow.tree)] if workflow.tree else []
    tables += [format_item_table(rows, _COLUMNS, ("STAGE", "TASK", "STATE"))] if rows else []
    lines = [wrapped(prefix + headline), *(wrapped(one_line(e), ERROR_LINES_MAX) for e in errors)]
    gaps = (wrapped(one_line(f"Incomplete: {gap}")) for gap in workflow.gaps)
    return "\n".join((*lines, *tables, *gaps))


def _box_rows(number: str, box: StageBox) -> Iterator[tuple[str, ...]]:
    kind = "task" if box.kind == views.TASKS_BOX else box.kind.replace("_", " ")
    for at, row in enumerate(box.rows):
        name = row.task or "(unknown)"
        if at:
            yield "", "", name, _states(row), ""
        else:
            yield number, kind, name, _states(row), box.group_id or row.task_id
    if not box.rows:
        yield number, kind, "(unknown)", label_of(box.state), ""
    if box.omitted_rows:
        yield "", "", f"... and {count_text(box.omitted_rows, 'more name')}", "", ""
    if box.after:
        yield "", "", f"  (after {short_name(box.after)})", "", ""


def _states(row: StageRow) -> str:
    if sum(row.states.values()) == 1:
        return label_of(*row.states) + (" (retried)" if row.retried else "")
    counts = ", ".join(f"{count:,} {label_of(state)}" for state, count in row.states.items())
    return counts + (f" ({row.retried:,} retried)" if row.retried else "")
