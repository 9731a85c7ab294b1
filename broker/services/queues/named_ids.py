"""Extracts the IDs of other tasks and groups from a task's message, without parsing its body."""

import re
from typing import Any, Final

import msgspec

from broker.tasks.model.followers import EDGE_SIGNATURES
from broker.tasks.model.links import FOLLOWERS, read_followers
from broker.tasks.model.task_json import UNREADABLE as INVALID_JSON
from broker.tasks.model.task_json import decode_task_json
from broker.wire.linked import UNREADABLE
from broker.wire.task_ends import NAME_MAX, Follower, sanitize_name

SEARCHED_BYTES: Final = 64 << 10
"""Number of bytes of a body that are searched. They are its last, because the links come last."""

_LINKS: Final = b'{"callbacks":'
_NO_LINKS: Final = b'"chain": null, "chord": null}]'
_OPTION: Final = re.compile(rb'"(?:task|group)_id": ?"([^"\\]*+(?:\\.[^"\\]*+)*+)"')
_FIRST_ARGUMENT: Final = re.compile(rb'^\[\["([^"\\]*+(?:\\.[^"\\]*+)*+)"')
_UUID: Final = re.compile(rb"[0-9a-f]{8}-[0-9a-f-]{27}")


class _Properties(msgspec.Struct, gc=False):
    content_type: Any = "application/json"
    followers: Any = msgspec.field(default=None, name=FOLLOWERS)


class _Headers(msgspec.Struct, gc=False):
    task: Any = None
    id: Any = None
    root_id: Any = None
    parent_id: Any = None
    group: Any = None
    compression: Any = None
    argsrepr: msgspec.Raw = msgspec.Raw()


class _Content(msgspec.Struct, array_like=True, gc=False):
    properties: _Properties
    headers: _Headers
    body: bytes


_decode: Final = msgspec.msgpack.Decoder(_Content).decode


def named_ids(payload: bytes) -> set[str]:
    """Return the IDs of a task's root, parent, group and later steps, but not its own.

    The result contains `UNREADABLE` if the task may have later steps that are missing from it.
    """
    try:
        content = _decode(payload)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, TypeError, OverflowError:
        return set()
    headers = content.headers
    ids = {
        sanitize_name(id)
        for id in (headers.root_id, headers.parent_id, headers.group)
        if type(id) in (str, int) and id and id != headers.id
    }
    if headers.task == "celery.chord_unlock":
        ids.update(_polled_steps(content))
    elif not content.body.endswith(_NO_LINKS):
        ids.update(_later_steps(content))
    return ids


def _polled_steps(content: _Content) -> set[str]:
    """Return the IDs in the arguments of `celery.chord_unlock`: a group, and its chord's body."""
    start = content.body[:SEARCHED_BYTES]
    if content.headers.compression:
        return {UNREADABLE, *map(bytes.decode, _UUID.findall(content.headers.argsrepr)[:1])}
    if content.properties.content_type != "application/json":
        return set(map(bytes.decode, _UUID.findall(start)))
    return set(map(_unescape, _FIRST_ARGUMENT.findall(start) + _OPTION.findall(start)))


def _later_steps(content: _Content) -> set[str]:
    end, is_whole = content.body[-SEARCHED_BYTES:], len(content.body) <= SEARCHED_BYTES
    ids: set[str] = set()
    if content.headers.compression:
        is_whole = False
    elif content.properties.content_type == "application/json":
        start = end.find(_LINKS)
        ids.update(map(_unescape, set(_OPTION.findall(end, max(start, 0)))))
        is_whole |= start >= 0
    elif b"task_id" in end:  # pickle, msgpack and YAML all store strings as they are
        ids.update(map(bytes.decode, _UUID.findall(end)))
    if (listed := read_followers({FOLLOWERS: content.properties.followers})) is not None:
        ids.update(id for each in listed for id in each.ids)
        is_whole |= _lists_all(listed, content.headers.group)
    ids.discard("")
    return ids if is_whole else ids | {UNREADABLE}


def _lists_all(followers: tuple[Follower, ...], group: object) -> bool:
    """Followers omit the middle of a long chain, and the members of groups and chord headers."""
    entered = ["", group, *(each.group_id for each in followers if each.group_index >= 0)]
    return len(followers) < 2 * EDGE_SIGNATURES and all(
        each.task != "celery.group" and each.header_id in entered for each in followers
    )


def _unescape(text: bytes) -> str:
    """Convert the content of a JSON string to an ID as the task history records it."""
    if len(text) <= NAME_MAX and text.isascii() and b"\\" not in text:
        return text.decode()
    try:
        return sanitize_name(decode_task_json(b'"%b"' % text, str))
    except INVALID_JSON:
        return "?"
