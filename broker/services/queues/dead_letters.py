"""Rewrites messages that are dead-lettered or moved to another queue."""

from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from broker.protocol import Content, ProtocolError, decode_content, encode_content
from broker.wire.deduplication import RELAY_LOGGED
from broker.wire.queues import DEATHS, Enqueue, Reason, Transfer
from broker.wire.unique import UNIQUE_LOGGED, CallKind, unique_call_of

# --- Dead-letter headers, in RabbitMQ's format ---
#
#     x-death         [{count, reason, queue, time, exchange, routing-keys}, ...], newest first,
#                     plus `original-expiration` if the message had its own time to live;
#                     one entry per queue and reason: a repeat increments `count` and leaves
#                     the other fields unchanged
#     x-first-death-  queue, reason and exchange of the first event; never changed
#     x-last-death-   queue, reason and exchange of the latest event
#
# These headers are stored in the message's `Content`. A message in any other format gets only
# `x-death`, in its options.
#
# The time to live, delay and deduplication id applied to the original queue, so they are removed
# from the dead letter.
#
# The option `died_in` lists the queues that have dead-lettered the message since it last reached a
# consumer. It is an option rather than a header because a client that republishes a message copies
# its headers but not its options.


AUTOMATIC: Final = (Reason.EXPIRED, Reason.MAXLEN)
"""Dead-letter reasons that involve no consumer, and so could make a message cycle forever."""

MOVED: Final = "moved"
"""The option behind `MessageView.moved`."""

_OPTIONS_DROPPED_ON_MOVE = ("dedup_id", "dedup_ms", "dedup_task", RELAY_LOGGED, "died_in")
_TIMING_OPTIONS = ("ttl_ms", "dead_ttl_ms", "not_before_ms")
_OPTIONS_DROPPED_ON_DEAD_LETTER = (MOVED, *_TIMING_OPTIONS, *_OPTIONS_DROPPED_ON_MOVE)


class _DeathTable(msgspec.Struct):
    """The fields that are read from an `x-death` entry, which is untrusted input."""

    queue: str
    reason: str
    count: Annotated[int, msgspec.Meta(ge=1, le=1 << 53)] = 1


def as_moved(message: Enqueue) -> Enqueue:
    """Return a copy of a message to move, without the deduplication and cycle-detection options."""
    kept = {**(_without_options(message.options, _OPTIONS_DROPPED_ON_MOVE) or {}), MOVED: True}
    return replace(message, options=_with_call_kind(kept, CallKind.RESENT))


def dead_letter(message: Enqueue, death: Transfer) -> Enqueue:
    """Return a copy of the message as a dead letter, with `death` added to its `x-death` list."""
    options = message.options
    kept, content = (
        _without_options(options, _OPTIONS_DROPPED_ON_DEAD_LETTER),
        _content_of(message.payload),
    )
    kept = _with_call_kind(kept, CallKind.DEAD)
    if death.reason in AUTOMATIC:
        queues = [] if death.count else _died_in(options)
        kept = {**(kept or {}), "died_in": [*dict.fromkeys((*queues, death.name))]}
    ttl = (options or {}).get("ttl_ms")
    if content is None:
        old = (options or {}).get(DEATHS)
        deaths = _death_list(old, message, death, None if ttl is None else str(ttl))
        return replace(message, options={**(kept or {}), DEATHS: deaths})
    headers, properties = dict(content.headers), dict(content.properties)
    expiration = properties.pop("expiration", ttl)
    original = None if expiration is None else str(expiration)
    headers[DEATHS] = _death_list(headers.get(DEATHS), message, death, original)
    last = {"queue": death.name, "reason": death.reason.value, "exchange": message.exchange}
    for name, value in last.items():
        headers.setdefault(f"x-first-death-{name}", value)
        headers[f"x-last-death-{name}"] = value
    payload = encode_content(Content(properties, headers, content.body))
    return replace(message, options=kept, payload=payload)


def without_timing(options: dict[str, Any] | None) -> dict[str, Any] | None:
    """Remove the delay and time to live, so that a message stays ready like a dead letter."""
    return _without_options(options, _TIMING_OPTIONS)


def without_merging(options: dict[str, Any] | None) -> dict[str, Any] | None:
    """Mark a unique task like a dead letter, which merges again only once it is redriven."""
    return _with_call_kind(options, CallKind.DEAD)


def is_cycling(message: Enqueue, death: Transfer) -> bool:
    """Return whether the message is cycling between queues without reaching a consumer.

    This is the case if the same queue dead-lettered it before without delivering it, and every
    event since then had one of the `AUTOMATIC` reasons.
    """
    if death.reason not in AUTOMATIC or death.count:
        return False
    return death.name in _died_in(message.options)


def _with_call_kind(options: dict[str, Any] | None, kind: CallKind) -> dict[str, Any] | None:
    """Mark a unique task as no longer new, so that it does not replace a newer call."""
    call = unique_call_of(options[UNIQUE_LOGGED]) if options and UNIQUE_LOGGED in options else None
    if options is None or call is None or call.kind >= kind:
        return options
    return {**options, UNIQUE_LOGGED: msgspec.to_builtins(replace(call, kind=kind))}


def _died_in(options: dict[str, Any] | None) -> list[object]:
    queues = (options or {}).get("died_in")
    return queues if isinstance(queues, list) else []


def _death_list(
    old: object, message: Enqueue, death: Transfer, expiration: str | None
) -> list[object]:
    tables = list(old) if isinstance(old, list) else []
    for position, table in enumerate(tables):
        earlier = _parse_death(table)
        if earlier is not None and (earlier.queue, earlier.reason) == (death.name, death.reason):
            del tables[position]
            return [{**table, "count": earlier.count + 1}, *tables]
    newest: dict[str, object] = {
        "count": 1,
        "reason": death.reason.value,
        "queue": death.name,
        "time": death.at_ms // 1000,
        "exchange": message.exchange,
        "routing-keys": [message.routing_key],
    }
    if expiration is not None:
        newest["original-expiration"] = expiration
    return [newest, *tables]


def _parse_death(table: object) -> _DeathTable | None:
    try:
        return msgspec.convert(table, _DeathTable)
    except msgspec.ValidationError:
        return None


def _content_of(payload: bytes) -> Content | None:
    try:
        return decode_content(payload)
    except ProtocolError:
        return None


def _without_options(
    options: dict[str, Any] | None, names: tuple[str, ...]
) -> dict[str, Any] | None:
    if options is None:
        return None
    return {name: value for name, value in options.items() if name not in names} or None
