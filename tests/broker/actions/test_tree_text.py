"""Tests for the terminal output of a tree of tasks."""

from broker.actions.tasks.tree_as_text import INDENTED_MAX, tree_text
from broker.tasks.workflow.stage_views import TreeRow


def row(task: str, depth: int, state: str = "success", omitted: int = 0) -> TreeRow:
    unknown = {"task_id": "", "error": "", "begun_ms": None, "ended_ms": None}
    return TreeRow(
        task=task, depth=depth, state=state, is_current=task == "me", omitted=omitted, **unknown
    )


def names(*rows: TreeRow) -> list[str]:
    header, *lines = tree_text(rows).splitlines()
    return [line[: header.index("STATE")].rstrip() for line in lines]


def test_unfinished_and_requested_tasks_are_not_folded_and_omitted_ones_are_counted() -> None:
    rows = row("root", 0, omitted=1), row("a", 1), row("a1", 2, omitted=4), row("b", 1)
    assert names(*rows, row("me", 2), row("c", 1, "waiting")) == [
        "root",
        "  b",
        "    me (this task)",
        "  c",
        "  + 2 tasks",
        "  + 5 tasks not listed",
    ]


def test_indentation_is_limited() -> None:
    lines = names(*(row("t", depth, "running") for depth in range(200)))
    assert lines[INDENTED_MAX] == "  " * INDENTED_MAX + "t"
    assert lines[-1] == "  " * INDENTED_MAX + "[199] t"
