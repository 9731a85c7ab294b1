"""Reads from a task's message the names of the tasks that its failure and its success trigger.

The message is the only evidence of an errback that Celery calls directly, which leaves no run.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from broker.tasks.model.followers import followers_in
from broker.tasks.model.headers import parse_time_ms
from broker.tasks.model.task_json import UNREADABLE, decode_task_json
from broker.tasks.model.workflows import (
    TASK,
    Signature,
    errbacks_of_body,
    parse_links,
    parse_signature,
)
from broker.wire.queues import PREVIEW_MAX
from broker.wire.task_ends import FOLLOWERS_MAX, Follower, sanitize_name

REPAIRS_PART: Final = "raftmq_repairs_part"
"""Header that names the chord part that a retry replaces, as (group id, failed task id).

If the part is a chain, the header is set on its last task.
"""
REPAIRS_CHAIN: Final = "raftmq_repairs_chain"
"""Header of a retry whose body the client cannot read: its worker sets `REPAIRS_PART` instead."""
SUMMARY: Final = "raftmq_links"
"""The property with a task's `Links` as JSON, if its body is compressed, large or not JSON.

Clients before 0.6.0 do not set it.
"""
FOLLOWERS: Final = "raftmq_followers"
"""The property with the `Follower`s of such a task as JSON, by which its workflow is found."""


class Links(NamedTuple):
    """The distinct names of the tasks that are linked to a task or to a chord.

    `SUMMARY` stores the fields by position.
    """

    errbacks: tuple[str, ...] = ()
    steps: tuple[str, ...] = ()  #: in execution order, without the body of `chord`
    chord: str = ""  #: group ID of the chord that waits for the task or for its last step
    body: Links | None = None  #: that chord's links; the message of a retry does not have them
    is_known: bool = True
    expiry: tuple[int, str] | None = None  #: when the first of `steps` expires, and its name
    is_opaque: bool = False  #: the body is unreadable, so only a worker can change its chain

    def without_chord_steps(self) -> Links:
        """Return the links of a task whose success does not send the body of its chord."""
        return self._replace(body=self.body and self.body._replace(steps=()).without_chord_steps())


NO_LINKS: Final = Links()
UNKNOWN_LINKS: Final = Links(is_known=False, is_opaque=True)


class _Body(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    args: Any
    kwargs: Any
    embed: dict[str, Any] | None = None


def read_links(
    headers: Mapping[str, Any], body: bytes | str, properties: Mapping[str, Any] | None = None
) -> Links:
    """Return the links of a task message, from its body if that is complete JSON.

    Otherwise they are unknown, unless `properties` has a `SUMMARY`.
    """
    with suppress(*UNREADABLE):
        return _embedded_links(headers, decode_task_json(body, _Body).embed or {})
    if isinstance(summary := (properties or {}).get(SUMMARY), str):
        with suppress(*UNREADABLE):
            links: Links = decode_task_json(summary, Links)
            return links._replace(is_opaque=True)
    return UNKNOWN_LINKS


def link_summary(headers: Mapping[str, Any], embed: dict[str, Any]) -> dict[str, str]:
    """Return `SUMMARY` and `FOLLOWERS` for a task's links, or nothing if they are invalid."""
    try:
        return {
            SUMMARY: msgspec.json.encode(_embedded_links(headers, embed)).decode(),
            FOLLOWERS: msgspec.json.encode(
                followers_in(embed, sanitize_name(headers.get("group")))
            ).decode(),
        }
    except UNREADABLE:
        return {}


def read_followers(properties: Mapping[str, Any]) -> tuple[Follower, ...] | None:
    """Return the content of a message's `FOLLOWERS`, or None if it is missing or invalid."""
    if isinstance(listed := properties.get(FOLLOWERS), str):
        with suppress(*UNREADABLE):
            followers: tuple[Follower, ...] = decode_task_json(listed, tuple[Follower, ...])
            return followers[:FOLLOWERS_MAX]
    return None


def message_followers(
    body: bytes, properties: Mapping[str, Any], group_id: str
) -> tuple[Follower, ...]:
    """Return the followers of a task's message, without decoding a large body."""
    if (listed := read_followers(properties)) is not None or len(body) > PREVIEW_MAX:
        return listed or ()
    with suppress(*UNREADABLE):
        return followers_in(decode_task_json(body, _Body).embed, group_id)
    return ()


def read_body_links(signature: bytes) -> Links:
    """Return the links of a chord, given the signature of its body as JSON."""
    try:
        return _body_links(decode_task_json(signature, dict[str, Any]))
    except UNREADABLE:
        return UNKNOWN_LINKS


def body_summaries(group_id: str, signature: Any) -> dict[str, bytes]:
    """Encode the links of a chord and of those around it by group ID, without any arguments."""
    summaries = {}
    with suppress(*UNREADABLE):
        links: Links | None = _body_links(signature)
        while links is not None:
            summaries[group_id] = msgspec.json.encode(links)
            group_id, links = links.chord, links.body
    return summaries


def read_body_summary(summary: bytes) -> Links:
    try:
        links: Links = decode_task_json(summary, Links)
    except UNREADABLE:
        return UNKNOWN_LINKS
    return links


def mark_chord_parts(tasks: Iterable[Any]) -> None:
    """Set `REPAIRS_PART` in those of these task signatures that a chord waits for."""
    for task in tasks:
        if (options := task["options"]).get("chord"):
            ids = [options.get("group_id"), options["task_id"]]
            options["headers"] = {**(options.get("headers") or {}), REPAIRS_PART: ids}


def is_errback_call(parent_id: str, group_id: str, arguments: str) -> bool:
    """Return whether a failed task's child was sent like an errback: in a group, with its ID."""
    return bool(group_id) and arguments[2:].startswith(parent_id)


def _embedded_links(headers: Mapping[str, Any], embed: dict[str, Any]) -> Links:
    if not any(embed.values()) and REPAIRS_PART not in headers:
        return NO_LINKS
    own = {"link": embed.get("callbacks"), "group_id": headers.get("group"), "headers": headers}
    return _links_of({"options": embed | own}, embed.get("errbacks"))


def _body_links(body: Any) -> Links:
    return _links_of(body, errbacks_of_body(body))


def _links_of(signature: Any, errbacks: Any) -> Links:
    nodes = list(_walk(signature, with_headers=True))
    expiries = (_expiry(each) for each, node in nodes if "expires" in node.options)
    expiry = min(filter(None, expiries), default=None)
    links = Links(_names(errbacks), _task_names(nodes), expiry=expiry)
    has_headers = any(node.header for _, node in nodes)
    for _, node in _walk(signature, with_headers=False) if has_headers else nodes:
        match node.options:
            case {"chord": dict(body), "group_id": str() | UUID() as group}:
                return links._replace(chord=sanitize_name(group), body=_body_links(body))
            case {"headers": dict(headers)} if isinstance(part := headers.get(REPAIRS_PART), list):
                return links._replace(chord=sanitize_name(next(iter(part), None)))
    return links


def _expiry(signature: Any) -> tuple[int, str] | None:
    """Return a step's `expires` in Unix ms. A number of seconds counts only from its publish."""
    value = parse_signature(signature).options.get("expires")
    value = value.isoformat() if isinstance(value, datetime) else value
    at_ms = parse_time_ms(value.get("__value__") if isinstance(value, dict) else value)
    return None if at_ms is None else (at_ms, next(iter(_names(signature)), ""))


def _names(signatures: Any) -> tuple[str, ...]:
    return _task_names(_walk(signatures, with_headers=True))


def _task_names(nodes: Iterable[tuple[Any, Signature]]) -> tuple[str, ...]:
    tasks = (each for each, node in nodes if node.kind == TASK)
    return tuple(dict.fromkeys(sanitize_name(each["task"]) for each in tasks if each.get("task")))


def _walk(value: Any, *, with_headers: bool) -> Iterator[tuple[Any, Signature]]:
    """Yield one or more signatures, and those that they contain or send, in execution order."""
    stack = [value]
    while stack:
        if isinstance(each := stack.pop(), list | tuple):
            stack += reversed(each)
        elif isinstance(each, dict):
            _, options, parts, header = node = parse_signature(each)
            yield each, node
            stack += parse_links(options)[0], options.get("link"), parts
            stack += [header] if with_headers else []
