"""Builds the retry message for a failed task from the task's original message.

    kept      name, arguments, time limits, priority, fairness key, other headers, chain, callbacks
    changed   a new id, the failed task as the parent, and a retry count of 0
    removed   ETA, expiry, deduplication id, membership in a group or chord

The new task does not join the original chord, because other result backends would count it as an
extra part. Instead, a header names the part that it replaces, which the worker uses to repair the
chord in RaftMQ's backend or in Redis.

Another header names the first failed task, whose stored failure the worker replaces on success. It
is omitted if a chord waits for the task, because a backend that reads the results of the parts
would then send the body of a chord that the operator was told to send again.

A third header keeps the IDs that the task has led to, so that it can be canceled with its workflow.

Only JSON bodies are parsed, and argument values are preserved exactly. Nothing is ever unpickled.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol
from uuid import UUID, uuid5

import msgspec
from msgspec import Raw

from broker.protocol import Content, content_of
from broker.tasks.model.links import REPAIRS_CHAIN, REPAIRS_PART, read_links
from broker.tasks.model.original_task import ORIGINAL, Original, read_original
from broker.tasks.model.progress import RESUMES
from broker.tasks.model.task_json import UNREADABLE, decode_task_json, encode_task_json
from broker.tasks.model.workflows import LEADS_TO, ids_led_to, parse_signature
from broker.wire.queues import DEATHS
from broker.wire.task_ends import NAME_MAX, KeptMessage, sanitize_name
from broker.wire.unique import RESENT, UNIQUE

_RETRY_ID_NAMESPACE: Final = UUID("6f0e5d1c-8a43-4b7e-9c52-3d1a7be4f920")
"""UUID namespace for retry ids. Changing it would let retried tasks be retried a second time."""
_DROPPED_HEADER_PREFIXES: Final = (DEATHS, "x-deduplication-", "x-first-death-", "x-last-death-")
"""Prefixes of the headers that apply only to the original message."""
_CHORD_OPTIONS: Final = ("chord", "group_id", "group_index")
_PART_IDS: Final = ("group_id", "task_id")

WORKFLOW_IDS_MAX: Final = 16
"""Maximum number of IDs by which a failed task's workflow is known: the first and last ones."""

_verbatim = msgspec.json.Decoder(tuple[Raw, Raw, dict[str, Any]], float_hook=Raw)
_CODECS: Final[tuple[tuple[Callable[[bytes], Any], Callable[[Any], bytes]], ...]] = (
    (_verbatim.decode, msgspec.json.encode),
    # For JSON with a lone surrogate or NaN, which msgspec cannot skip over.
    (partial(decode_task_json, kind=tuple[Any, Any, dict[str, Any]], exact=True), encode_task_json),
)


class _Run(Protocol):
    @property
    def task_id(self) -> str: ...

    @property
    def ended_ms(self) -> int | None: ...


def retry_id(run: _Run) -> str:
    """Return the deterministic task id for the retry of a failed run."""
    return str(uuid5(_RETRY_ID_NAMESPACE, f"{run.ended_ms} {run.task_id}"))


def decode_kept_message(kept: KeptMessage | None) -> Content | None:
    """Decode a stored message. Return None if it is missing or not in Celery's protocol 2."""
    content = None if kept is None else content_of(kept.payload)
    return content if content is not None and {"task", "id"} <= content.headers.keys() else None


def workflow_ids(content: Content) -> tuple[str, ...]:
    """Return the IDs whose cancellation applies to a task, as far as its body can be read."""
    headers, links = content.headers, {}
    with suppress(*UNREADABLE):
        links = decode_task_json(content.body, tuple[Any, Any, dict[str, Any]])[2]
    links[LEADS_TO] = headers.get(LEADS_TO)
    return _ids_of(headers.get("id"), headers.get("group"), links)


def _ids_of(task_id: object, group_id: object, links: dict[str, Any]) -> tuple[str, ...]:
    short = (id for id in ids_led_to(task_id, group_id, links) if len(id) <= NAME_MAX)
    ids, half = tuple(dict.fromkeys(short)), WORKFLOW_IDS_MAX // 2
    return ids if len(ids) <= WORKFLOW_IDS_MAX else ids[:half] + ids[-half:]


def build_retry_message(old: Content, new_id: str, *, start_over: bool = False) -> Content:
    """Return a copy of a task message, reset to run as a new task with the id `new_id`."""
    headers = {
        name: value
        for name, value in old.headers.items()
        if not name.startswith(_DROPPED_HEADER_PREFIXES)
    }
    headers |= {
        "id": new_id,
        "parent_id": old.headers["id"],
        "root_id": old.headers.get("root_id") or old.headers["id"],
        "retries": 0,
        "eta": None,
        "expires": None,
        "group": None,  # keeps result backends from counting the task toward a chord
        "group_index": None,
        LEADS_TO: [new_id, *workflow_ids(old)],
        RESUMES: None if start_over else old.headers["id"],
    }
    if UNIQUE in headers:
        headers[RESENT] = True
    links = read_links(old.headers, old.body, old.properties)
    # A plain group has nothing to repair, and a chord's body can carry the ID of its own header.
    group = old.headers.get("group")
    if group is not None and (links.chord == sanitize_name(group) or not links.is_known):
        headers[REPAIRS_PART] = [group, old.headers["id"]]
    elif links.is_opaque and (links.chord or not links.is_known):
        headers[REPAIRS_CHAIN] = True
    if not links.chord:
        first = read_original(old.headers.get(ORIGINAL), old.headers["id"])
        first = first or Original(old.headers["id"], int(time.time() * 1000), new_id)
        headers[ORIGINAL] = list(first._replace(retry_id=new_id))
    properties = {name: value for name, value in old.properties.items() if name != "expiration"}
    properties["correlation_id"] = new_id
    is_json = properties.get("content_type") == "application/json"
    return Content(properties, headers, _without_chord(old.body) if is_json else old.body)


def _without_chord(body: bytes) -> bytes:
    """Return a message body in which neither the task nor its chain belongs to a chord."""
    for decode, encode in _CODECS:
        with suppress(*UNREADABLE):
            args, kwargs, links = decode(body)
            for link in msgspec.convert(links.get("chain"), list[Any] | None) or ():
                _detach(link)
            return encode((args, kwargs, {**links, "chord": None}))
    return body  # it may be compressed


def _detach(signature: Any) -> None:
    """Remove a signature and its nested tasks from their chord.

    Each task that would have joined the chord gets the `REPAIRS_PART` header instead.
    """
    _, options, parts, _ = parse_signature(signature)
    for part in parts:
        _detach(part)
    if options.get("chord") is not None:
        signature["options"] = {name: options[name] for name in options.keys() - _CHORD_OPTIONS}
        if not parts:
            headers = msgspec.convert(options.get("headers"), dict[str, Any] | None) or {}
            ids = [options.get(name) for name in _PART_IDS]
            led_to = [ids[1], *_ids_of(None, ids[0], options)]
            signature["options"]["headers"] = {**headers, REPAIRS_PART: ids, LEADS_TO: led_to}
