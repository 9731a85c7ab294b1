"""Parses the tree of Celery signatures that describes the rest of a task's workflow.

A message's body is [args, kwargs, links]. The links, like the options of each signature, can have a
`chain` of later steps and a `chord`, which is the body that waits for the task's group. The tree is
unvalidated and can be large, so it is parsed one node at a time, and malformed parts are empty.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

TASK: Final = "task"
CHAIN: Final = "chain"
GROUP: Final = "group"
CHORD: Final = "chord"

LEADS_TO: Final = "raftmq_leads_to"
"""Header with a task's ID and those that it leads to, if an operator's retry has cut those links.

The ID comes first, because applications copy headers.
"""


class Signature(NamedTuple):
    """A node of the tree. Its children are not parsed yet."""

    kind: str  #: `TASK`, `CHAIN`, `GROUP` or `CHORD`; "" if the value is not a signature
    options: dict[str, Any]
    parts: Sequence[Any] = ()  #: a chain's steps, a group's members, or only a chord's body
    header: Sequence[Any] = ()  #: the members of a chord's header, or only their group


def parse_signature(value: object) -> Signature:
    if not isinstance(value, dict):
        return Signature("", {})
    kind = value.get("subtask_type")
    options, inner = _as_dict(value.get("options")), _as_dict(value.get("kwargs"))
    if kind == CHORD:
        return Signature(CHORD, options, _as_list(inner.get("body")), _as_list(inner.get("header")))
    if kind in (CHAIN, GROUP):
        return Signature(kind, options, _as_list(inner.get("tasks")))
    return Signature(TASK, options)


def parse_links(links: object) -> tuple[Sequence[Any], Any]:
    """Return the later steps in execution order, and the chord's body or None."""
    found = _as_dict(links)
    return _steps_of(found.get("chain")), found.get("chord")


def nodes_in(signature: object) -> list[Signature]:
    """Return a signature's node and those that it contains, including chord headers."""
    nodes = [parse_signature(signature)]
    for node in nodes:  # which grows meanwhile
        nodes += map(parse_signature, (*node.parts, *node.header))
    return nodes


def tasks_in(signature: Any) -> Iterator[Any]:
    """Yield the individual tasks of a signature and its chain, in execution order.

    Chord headers are omitted.
    """
    yield from own_tasks(signature)
    yield from tasks_of_chain(parse_signature(signature).options.get("chain"))


def own_tasks(signature: Any) -> Iterator[Any]:
    node = parse_signature(signature)
    if node.kind == TASK and node.options.get("task_id"):
        yield signature
    for part in node.parts:
        yield from tasks_in(part)


def tasks_of_chain(chain: object) -> Iterator[Any]:
    for step in _steps_of(chain):
        yield from tasks_in(step)


def errbacks_of_body(body: object) -> list[Any]:
    """Return the errbacks that Celery calls when the chord with this body fails.

    Only in a group does it look any deeper, and never into a chain.
    """
    nodes = [parse_signature(body)]
    for node in nodes if nodes[0].kind == GROUP else ():  # which grows meanwhile
        nodes += map(parse_signature, node.parts if node.kind != CHAIN else ())
    return [errback for node in nodes for errback in _as_list(node.options.get("link_error"))]


def chords_after(links: dict[str, Any]) -> list[str]:
    """Return the group IDs of the chords that have a part among a task's later steps."""
    groups: dict[str, None] = {}
    left = [*_as_list(links.get("chain")), links.get("chord")]
    while left:
        _, options, parts, _ = parse_signature(left.pop())
        left += (*parts, *_as_list(options.get("chain")))
        if options.get("chord") and (group := str(options.get("group_id"))) not in groups:
            groups[group] = None
            left.append(options["chord"])
    return list(groups)


def ids_led_to(task_id: object, group_id: object, links: object) -> Iterator[str]:
    """Yield the IDs of a task and its group, and of every task and group that it leads to.

    A task is a step of the workflow of each of these IDs, which may repeat. `links` may also have
    the task's `LEADS_TO` header.
    """
    if task_id:
        yield str(task_id)
    if group_id:
        yield str(group_id)
    if not isinstance(links, dict):
        return
    if LEADS_TO in links:
        yield from _former_links(links, task_id)
    if not (links.get("chain") or links.get("chord")):
        return
    # A worker calls this for every step, so it does not build a `Signature` for each node.
    left, seen = [links.get("chord"), links.get("chain")], set()
    while left:
        if isinstance(each := left.pop(), dict):
            options = _as_dict(each.get("options"))
            if id := options.get("task_id"):
                yield str(id)
            if headers := options.get("headers"):
                yield from _former_links(_as_dict(headers), id)
            if (group := options.get("group_id")) and (group := str(group)) not in seen:
                yield group
                if body := options.get("chord"):  # each part has a copy
                    seen.add(group)
                    left.append(body)
            if chain := options.get("chain"):
                left.append(chain)
            if each.get("subtask_type"):
                left += map(_as_dict(each.get("kwargs")).get, ("tasks", "header", "body"))
        elif each and isinstance(each, list | tuple):
            left += each


def _former_links(headers: dict[str, Any], task_id: object) -> Iterator[str]:
    match headers.get(LEADS_TO):
        case [str(id), *ids] if id == task_id:
            yield from map(str, ids)


def _steps_of(chain: object) -> Sequence[Any]:
    return chain[::-1] if isinstance(chain, list | tuple) else ()  # Celery stores them in reverse


def _as_list(value: object) -> Sequence[Any]:
    if isinstance(value, dict):
        return [value]
    return value if isinstance(value, list | tuple) else ()


def _as_dict(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
