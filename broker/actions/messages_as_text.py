"""Terminal output for messages."""

from collections.abc import Sequence
from typing import Final

import msgspec

from broker.tables import Cell, Columns, fields
from broker.text.formatting import age_text, count_text, excerpt, printable, timestamp_text
from broker.wire.queues import MessageView, Moment, state_label

MESSAGES: Final[Columns] = {
    "ID": lambda message: message.id,
    "STATE": lambda message: state_label(message.state),
    "AGE": lambda message: age_text(message.age_ms / 1000),
    "TASK": lambda message: message.task or "-",
    "NOTE": lambda message: note_of(message),
    "DELIVERIES": lambda message: message.deliveries,
    "TASK ID": lambda message: message.task_id or "-",
    "PRI": lambda message: message.priority,
    "BYTES": lambda message: message.bytes,
}
"""The columns of a message table. NOTE comes early so that it is visible in a narrow terminal."""
PEEKED: Final[Columns] = {
    **MESSAGES,
    "BODY": lambda message: message.newest_arguments or message.body,
}
PEEKED_KEPT: Final = ("ID", "STATE", "TASK", "BODY")


def message_text(message: MessageView) -> str:
    """Format a message with its timeline, headers and body."""
    held_by, revoked = None, "yes: a worker will record the task as revoked without running it"
    lost = "the worker was lost: another worker will record the task as failed without running it"
    if (holder := message.holder) is not None:
        where = f"process {holder.pid or '?'} on {holder.host or '?'}"
        held_by = f"session {holder.session} ({where}, via node {holder.node or '?'})"
    known: list[tuple[str, Cell]] = [
        ("message", message.id),
        ("queue", message.queue),
        ("state", state_label(message.state)),
        ("task", message.task or None),
        ("task id", message.task_id or None),
        ("priority", message.priority),
        ("deliveries", message.deliveries),
        ("age", age_text(message.age_ms / 1000)),
        ("exchange", message.exchange or "(default)"),
        ("routing key", message.routing_key),
        ("bytes", message.bytes),
        ("due", message.held_text if message.held else _time(message.due_ms)),
        ("calls", message.calls if message.calls > 1 else None),
        ("newest arguments", message.newest_arguments or None),
        ("expires", _time(message.expires_ms)),
        ("consumer", held_by),
        ("fencing token", message.token if message.holder is not None else None),
        ("dead-lettered", message.reason or None),
        ("revoked", revoked if message.revoked else None),
        ("revoked", "yes: only a started run continues" if message.revoked_in_flight else None),
        ("lost", lost if message.lost else None),
    ]
    lines = [*fields(known), "", "timeline", *map(_moment, message.timeline)]
    for name, values in (("headers", message.headers), ("properties", message.properties)):
        if values:
            lines += ["", name]
            lines += [f"  {printable(key)}: {_json(value)}" for key, value in values.items()]
    if message.body:
        rest = message.body_bytes - len(message.body.encode())
        more = f" (the first {len(message.body)} characters)" if rest > 0 else ""
        lines += ["", f"body, {message.body_bytes} bytes{more}", f"  {printable(message.body)}"]
    return "\n".join(lines)


def _moment(moment: Moment) -> str:
    when = "now" if moment.is_now else _time(moment.at_ms) or "at an unknown time"
    return f"  {when:<23}  {moment.what}  {printable(moment.text)}".rstrip()


def note_of(message: MessageView) -> str:
    """Return the most relevant detail of a message, such as its consumer or due time."""
    calls = f"{message.calls:,} calls" if message.calls > 1 else ""
    return "; ".join(filter(None, (_state_note(message), calls)))


def _state_note(message: MessageView) -> str:
    if message.held:
        return message.held_text
    if message.holder is not None:
        holder = message.holder
        verb = "running on" if message.running else "delivered to"
        return f"{verb} {holder.pid or '?'}@{holder.host or '?'}"
    if message.state == "scheduled" and message.due_ms is not None:
        return f"until {timestamp_text(message.due_ms)}"
    if message.revoked or message.lost:
        return "revoked" if message.revoked else "worker lost"
    if message.reason:
        return message.reason
    if message.deaths:
        death = message.deaths[0]
        return f"dead-lettered in {death.get('queue')}: {death.get('reason')}"
    return ""


def _json(value: object) -> str:
    return printable(msgspec.json.encode(value).decode())


def _time(ms: int | None) -> str | None:
    return None if ms is None else timestamp_text(ms)


def not_found_text(ids: Sequence[str]) -> str:
    """Name the task IDs or message numbers for which a command found no message."""
    others = f" and {count_text(len(ids) - 1, 'other ID')}" if ids[1:] else ""
    return f"no message was found for {excerpt(ids[0])}{others}"
