"""Arranges a workflow in which tasks send tasks as a tree of bounded size. Does no I/O."""

from collections import Counter
from typing import Final

from broker.tasks.model.status import Status
from broker.tasks.workflow.graph import Node
from broker.tasks.workflow.stage_views import STOPPING, TreeRow, urgency
from broker.tasks.workflow.summaries import error_text

TREE_ROWS_MAX: Final = 200


def tree_rows(steps: list[Node], current: Node | None) -> list[TreeRow]:
    """Return the rows for steps in execution order, or [] for a pure chain, group or chord."""
    if not any(map(_is_sent_by_code, steps)):
        return []
    senders: dict[Node, Node | None] = {}
    for node in steps:  # only an earlier step can be a sender, which cuts cycles
        sender = next((each for each in node.earlier or _group_of(node) if each in senders), None)
        senders[node] = senders[sender] if sender and not sender.count else sender
    tasks = sorted((node for node in steps if node.count), key=_start_key)
    shown = _select(tasks, senders, current)
    omitted: Counter[Node | None] = Counter()
    for node, sender in senders.items():
        senders[node] = sender if sender is None or sender in shown else senders[sender]
        omitted[senders[node]] += node.count * (node not in shown)
    rows, stack = list[TreeRow](), list[tuple[Node | None, int]]([(None, -1)])
    ordered = [node for node in reversed(tasks) if node in shown]
    while stack:
        top, depth = stack.pop()
        rows += [_row(top, depth, omitted[top], top is current)] if top else []
        stack += ((node, depth + 1) for node in ordered if senders[node] is top)
    return rows


def _is_sent_by_code(node: Node) -> bool:
    """Return whether a task was sent by its parent's own code, and not as its next step."""
    if (parent := node.parent) is None or node.awaited or not parent.was_sent:
        return False
    is_step = (
        node.state == Status.REPLACED and node.next is parent.next
    )  # its heir has the planned ID
    return not (is_step or parent.state == Status.REPLACED or (parent.next and node.group))


def _group_of(node: Node) -> list[Node]:
    return [node.group] if node.group else []


def _start_key(node: Node) -> tuple[int, int]:
    line = node.line
    return (line and line.begun_ms) or 1 << 62, (line and line.sent_ms) or 1 << 62


def _select(tasks: list[Node], senders: dict[Node, Node | None], current: Node | None) -> set[Node]:
    """Choose the unsuccessful tasks, the requested one, and then the others, with their paths."""
    shown: set[Node] = set()
    for task in sorted(
        tasks, key=lambda n: (n.state not in STOPPING, n is not current, urgency(n.state))
    ):
        path = [task]
        while (sender := senders[path[-1]]) and sender not in shown:
            path.append(sender)
        # A path that does not fit loses its middle.
        shown.update([task, *path[:0:-1]][: TREE_ROWS_MAX - len(shown)])
        if len(shown) == TREE_ROWS_MAX:
            break
    return shown


def _row(node: Node, depth: int, omitted: int, is_current: bool) -> TreeRow:
    line = node.line
    return TreeRow(
        task_id=line.task_id if line else "",
        task=node.task,
        depth=depth,
        state=node.state,
        error=error_text(line) if line and node.state in STOPPING else "",
        begun_ms=line.begun_ms if line else None,
        ended_ms=line.ended_ms if line and node.was_sent else None,
        is_current=is_current,
        omitted=omitted + node.count - 1,
    )
