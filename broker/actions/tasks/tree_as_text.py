"""Terminal output for a workflow in which tasks send tasks."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from broker.tables import Cell, short_name, table
from broker.tasks.model.labels import label_of
from broker.tasks.model.status import Status
from broker.tasks.workflow.stage_views import TreeRow
from broker.text.formatting import count_text, duration_text

INDENTED_MAX: Final = 12
"""Maximum number of levels that are indented. A deeper task is preceded by its depth."""


@dataclass(slots=True)
class _Branch:
    row: TreeRow
    children: list[_Branch] = field(default_factory=list)
    size: int = 0  #: number of rows, including its own
    omitted: int = 0
    is_folded: bool = True  #: all of its tasks have succeeded, and none is the requested one


def tree_text(rows: Sequence[TreeRow]) -> str:
    """Format rows as an indented table. The successful branches below a task share one line."""
    lines = list(_lines(_branches(rows), depth=0, omitted=0))
    return table(("TASK", "STATE", "RUN TIME", "TASK ID"), lines, kept=2)


def _branches(rows: Sequence[TreeRow]) -> list[_Branch]:
    roots: list[_Branch] = []
    path: list[_Branch] = []
    for row in rows:
        del path[row.depth :]
        branch = _Branch(row)
        (path[-1].children if path else roots).append(branch)
        path.append(branch)
        for each in path:
            each.size += 1
            each.omitted += row.omitted
            each.is_folded &= (
                row.state in (Status.SUCCEEDED, Status.REPLACED) and not row.is_current
            )
    return roots


def _lines(siblings: list[_Branch], depth: int, omitted: int) -> Iterator[tuple[Cell, ...]]:
    """Yield the lines of sibling branches. `omitted` counts their parent's unlisted tasks."""
    indent = "  " * min(depth, INDENTED_MAX) + (f"[{depth}] " if depth > INDENTED_MAX else "")
    folded = []
    for branch in siblings:
        if branch.is_folded and depth:
            folded.append(branch)
            continue
        row = branch.row
        name = short_name(row.task or "(unknown)") + (" (this task)" if row.is_current else "")
        ran = row.begun_ms and row.ended_ms and duration_text((row.ended_ms - row.begun_ms) / 1000)
        yield indent + name, label_of(row.state), ran or None, row.task_id or None
        yield from _lines(branch.children, depth + 1, row.omitted)
    if folded:
        count = count_text(sum(branch.size for branch in folded), "task")
        yield f"{indent}+ {count}", label_of(Status.SUCCEEDED), "", ""
    if omitted := omitted + sum(branch.omitted for branch in folded):
        yield f"{indent}+ {count_text(omitted, 'task')} not listed", "", "", ""
