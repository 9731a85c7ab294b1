"""Reads from a task's message the names of the tasks that its failure and its success trigger.

The message is the only evidence of an errback that Celery calls directly, which leaves no run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from broker.task_model.headers import parse_time_ms
from broker.task_model.task_json import UNREADABLE, decode_task_json
from broker.task_model.workflows import GROUP, TASK, parse_links, parse_signature
from broker.wire.task_ends import sanitize_name

REPAIRS_PART: Final = "raftmq_repairs_part"
"""Header that names the chord part that a retry replaces, as (group id, failed task id).

If the part is a chain, the header is set on its last task.
"""


class Links(NamedTuple):
    """The distinct names of the tasks that are linked to a task or to a chord."""

    errbacks: tuple[str, ...] = ()
    steps: tuple[str, ...] = ()  #: in execution order, without the body of `chord`
    chord: str = ""  #: group ID of the chord that waits for the task or for its last step
    body: Links | None = None  #: that chord's links; the message of a retry does not have them
    is_known: bool = True
    expiry: tuple[int, str] | None = None  #: when the first of `steps` expires, and its name


NO_LINKS: Final = Links()
UNKNOWN_LINKS: Final = Links(is_known=False)


class _Body(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    args: Any
    kwargs: Any
    embed: dict[str, Any] | None = None


def read_links(headers: Mapping[str, Any], body: bytes | str) -> Links:
    """Return the links of a task message, which are unknown unless its body is complete JSON."""
    try:
        embed = decode_task_json(body, _Body).embed or {}
        if not any(embed.values()) and REPAIRS_PART not in headers:
            return NO_LINKS
        own = {"link": embed.get("callbacks"), "group_id": headers.get("group"), "headers": headers}
        return _links_of({"options": embed | own}, embed.get("errbacks"))
    except UNREADABLE:
        return UNKNOWN_LINKS


def read_body_links(signature: bytes) -> Links:
    """Return the links of a chord, given the signature of its body as JSON."""
    try:
        return _body_links(decode_task_json(signature, dict[str, Any]))
    except UNREADABLE:
        return UNKNOWN_LINKS


def is_errback_call(parent_id: str, group_id: str, arguments: str) -> bool:
    """Return whether a failed task's child was sent like an errback: in a group, with its ID."""
    return bool(group_id) and arguments[2:].startswith(parent_id)


def _body_links(body: Any) -> Links:
    node = parse_signature(body)
    failed = (node, *map(parse_signature, node.parts if node.kind == GROUP else ()))
    return _links_of(body, [each.options.get("link_error") for each in failed])


def _links_of(signature: Any, errbacks: Any) -> Links:
    expiry = min(filter(None, map(_expiry, _walk(signature, with_headers=True))), default=None)
    links = Links(_names(errbacks), _names(signature), expiry=expiry)
    for each in _walk(signature, with_headers=False):
        match parse_signature(each).options:
            case {"chord": dict(body), "group_id": str(group)}:
                return links._replace(chord=sanitize_name(group), body=_body_links(body))
            case {"headers": dict(headers)} if isinstance(part := headers.get(REPAIRS_PART), list):
                return links._replace(chord=sanitize_name(next(iter(part), None)))
    return links


def _expiry(signature: Any) -> tuple[int, str] | None:
    """Return a step's `expires` in Unix ms. A number of seconds counts only from its publish."""
    value = parse_signature(signature).options.get("expires")
    at_ms = parse_time_ms(value.get("__value__") if isinstance(value, dict) else value)
    return None if at_ms is None else (at_ms, next(iter(_names(signature)), ""))


def _names(signatures: Any) -> tuple[str, ...]:
    tasks = (e for e in _walk(signatures, with_headers=True) if parse_signature(e).kind == TASK)
    return tuple(dict.fromkeys(sanitize_name(each["task"]) for each in tasks if each.get("task")))


def _walk(value: Any, *, with_headers: bool) -> Iterator[Any]:
    """Yield one or more signatures, and those that they contain or send, in execution order."""
    stack = [value]
    while stack:
        if isinstance(each := stack.pop(), list):
            stack += reversed(each)
        elif isinstance(each, dict):
            yield each
            _, options, parts, header = parse_signature(each)
            stack += parse_links(options)[0], options.get("link"), parts
            stack += [header] if with_headers else []
