"""Finds the tasks that depend on a task: the rest of its chain and the body of its chord.

A dependent task already has an id, which its caller knows, but no message yet.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from broker.tasks.model.workflows import CHAIN, CHORD, GROUP, parse_links, parse_signature
from broker.wire.task_ends import FOLLOWERS_MAX, Follower, sanitize_group_index, sanitize_name

EDGE_SIGNATURES: Final = 3
"""Number of Celery signatures that are examined at each end of a long chain or group."""
DEPTH_MAX: Final = 8
FOUND_MAX: Final = 64


def followers_in(links: Any, group_id: str) -> tuple[Follower, ...]:
    """Return the tasks that depend on a task, in execution order.

    If there are more than `FOLLOWERS_MAX`, only the first and last few are returned.

    Args:
        links: The third element of the task's message body, not yet validated.
        group_id: The id of the task's own group.
    """
    if not isinstance(links, dict) or not (links.get("chain") or links.get("chord")):
        return ()  # the common case
    found: dict[str, Follower] = {}
    for each in islice(_linked_followers(links, group_id, 0), FOUND_MAX):
        found.setdefault(each.task_id, each)
    listed, half = tuple(found.values()), FOLLOWERS_MAX // 2
    return listed if len(listed) <= FOLLOWERS_MAX else listed[:half] + listed[-half:]


def _linked_followers(links: dict[str, Any], group_id: str, depth: int) -> Iterator[Follower]:
    steps, body = parse_links(links)
    for signature in _first_and_last(steps):
        yield from _signature_followers(signature, "", depth + 1)
    yield from _signature_followers(body, group_id, depth + 1)


def _signature_followers(signature: Any, header_id: str, depth: int) -> Iterator[Follower]:
    """Yield the tasks in a signature. `header_id` is set if the signature is a chord body."""
    if not isinstance(signature, dict) or depth > DEPTH_MAX:
        return
    kind, options, parts, header = parse_signature(signature)
    id, group_id = sanitize_name(options.get("task_id")), sanitize_name(options.get("group_id"))
    if kind == GROUP and parts and options.get("chord"):
        group_id = _group_of_member(parts[0]) or group_id  # a chord's body has its header's ID
    if kind in (CHAIN, CHORD):
        awaited = header_id_of(header) if kind == CHORD else header_id
        for at, part in enumerate(_first_and_last(parts)):
            yield from _signature_followers(part, "" if at else awaited, depth + 1)
    elif id:
        index = sanitize_group_index(options.get("group_index"))
        yield Follower(id, sanitize_name(signature.get("task")), header_id, group_id, index)
    yield from _linked_followers(options, group_id, depth)


def header_id_of(header: Sequence[Any]) -> str:
    """Return the group id of a chord's header, given as a group signature or a list of tasks."""
    first = parse_signature(next(iter(header), None))
    is_whole = first.kind == GROUP and len(header) == 1
    return sanitize_name(first.options.get("task_id" if is_whole else "group_id"))


def _group_of_member(signature: Any) -> str:
    """Return the group ID of a member, which is on the last task of a chain or chord."""
    node = parse_signature(signature)
    for _ in range(DEPTH_MAX):
        node = parse_signature(node.parts[-1]) if node.parts else node
    return sanitize_name(node.options.get("group_id"))


def _first_and_last(signatures: Sequence[Any]) -> Sequence[Any]:
    if len(signatures) <= 2 * EDGE_SIGNATURES:
        return signatures
    return [*signatures[:EDGE_SIGNATURES], *signatures[-EDGE_SIGNATURES:]]
