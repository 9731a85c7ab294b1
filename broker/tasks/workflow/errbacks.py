"""Separates a workflow's errbacks from its steps. Does no I/O.

Only messages name errbacks, so none are known for a workflow in which every task has succeeded.
Celery calls an errback that takes the request and the exception directly, which leaves no run.
"""

from collections.abc import Iterator
from typing import Any, Final

from broker.tasks.model.links import is_errback_call
from broker.tasks.model.status import Status
from broker.tasks.model.workflows import TASK, parse_links, parse_signature
from broker.tasks.workflow.graph import LAYOUTS_MAX, Graph, Node
from broker.wire.task_ends import sanitize_name

_TRIGGERS: Final = (Status.FAILED, Status.LOST, Status.EXPECTED)


def find_errbacks(graph: Graph) -> list[Node]:
    """Return the errbacks that were sent, their descendants, and a node for each other errback."""
    failed = {n for n in graph.nodes if any(each.line.state in _TRIGGERS for each in n.traces)}
    linked = [(node, each.links) for node in graph.nodes for each in node.traces if each.links]
    linked.sort(key=lambda each: each[0] not in failed)
    declared: dict[str, bool] = {}
    for node, links in linked[:LAYOUTS_MAX]:
        for id, errbacks in _declarations(node.id, links):
            for task in _tasks(errbacks):
                name = sanitize_name(task.get("task"))
                declared[name] = declared.get(name) or graph.find(id) in failed
    sent: dict[Node, None] = {}
    for node in graph.nodes if failed else ():
        if node.parent in sent or (node.awaited and all(each in sent for each in node.awaited)):
            sent[node] = None
        elif node.parent in failed and node.traces and not node.awaited:
            line = next((t for t in node.traces if t.line.parent_id), node.traces[0]).line
            has_id = is_errback_call(line.parent_id, line.group_id, line.arguments)
            if node.task in declared or has_id:
                sent[node] = None
    names = {node.task for node in sent}
    return [*sent] + [
        Node("", name, Status.TRIGGERED if is_triggered else Status.NOT_RUN)
        for name, is_triggered in declared.items()
        if name not in names
    ]


def _declarations(id: str, links: Any) -> Iterator[tuple[str, Any]]:
    """Yield the errbacks in a task's links, each with the ID whose failure calls them, or ""."""
    if isinstance(links, dict):
        yield id, links.get("errbacks")
    options = [parse_signature(each).options for each in _signatures({"options": links})]
    for each in options:
        yield "", each.get("link_error")
        if first := next(_tasks(body := each.get("chord")), None):
            id = sanitize_name(parse_signature(first).options.get("task_id"))
            yield id, parse_signature(body).options.get("link_error")


def _tasks(signatures: Any) -> Iterator[Any]:
    return (each for each in _signatures(signatures) if parse_signature(each).kind == TASK)


def _signatures(value: Any) -> Iterator[Any]:
    """Yield one or several signatures, with the signatures that they contain or precede."""
    stack = value[::-1] if isinstance(value, list) else [value]
    while stack:
        if (node := parse_signature(signature := stack.pop())).kind:
            yield signature
            steps, body = parse_links(node.options)
            stack += reversed((*node.parts, *node.header, *steps, body))
