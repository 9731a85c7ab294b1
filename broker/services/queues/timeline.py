"""Reconstructs a message's timeline for display, from the information that is still available.

The events appear in this order:

    died (in earlier queues), published, scheduled, due, delivered, died, current state
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from broker.tasks.model.dead_letters import REASONS
from broker.text.formatting import timestamp_text
from broker.wire import queues as wire


def timeline_of(
    shown: wire.MessageView, options: Mapping[str, Any], now_ms: int
) -> wire.MessageView:
    """Return the message view with its timeline. `options` are the message's publish options."""
    moments = [_death_event(table) for table in reversed(shown.deaths)]
    to = f"exchange '{shown.exchange}'" if shown.exchange else "the default exchange"
    text = f"to {to} with routing key '{shown.routing_key}'"
    moments.append(wire.Moment(what="published", at_ms=shown.published_ms, text=text))
    due_ms = None if shown.held else shown.due_ms or options.get("not_before_ms")
    if isinstance(due_ms, int) and due_ms > shown.published_ms:
        text = f"until {timestamp_text(due_ms)}"
        moments.append(wire.Moment(what="scheduled", at_ms=shown.published_ms, text=text))
        if shown.state != "scheduled" and due_ms <= now_ms:
            moments.append(wire.Moment(what="due", at_ms=due_ms))
    moments += _delivery_events(shown)
    if shown.reason and shown.reason != "moved":
        moments.append(wire.Moment(what="died", text=REASONS.get(shown.reason, shown.reason)))
    now = wire.Moment(what=shown.state, at_ms=now_ms, text=_current_state_text(shown), is_now=True)
    moments.append(now)
    return msgspec.structs.replace(shown, timeline=moments)


def _death_event(table: dict[str, Any]) -> wire.Moment:
    """Convert an entry of the untrusted `x-death` list to a timeline event."""
    reason, time, count = table.get("reason"), table.get("time"), table.get("count")
    text = f"in queue '{table.get('queue')}': {REASONS.get(str(reason), reason)}"
    if isinstance(count, int) and count > 1:
        text += f", {count} times"
    at_ms = time * 1000 if isinstance(time, int) and 0 <= time < 1 << 53 else None
    return wire.Moment(what="died", at_ms=at_ms, text=text)


def _delivery_events(shown: wire.MessageView) -> list[wire.Moment]:
    holder = shown.holder
    returned = shown.deliveries - (holder is not None)
    moments = []
    if returned > 0:
        times = "once" if returned == 1 else f"{returned} times"
        moments.append(wire.Moment(what="delivered", text=f"{times}, then requeued"))
    if holder is not None:
        whom = f"session {holder.session}"
        if holder.host or holder.pid:
            whom += f", process {holder.pid or '?'} on {holder.host or '?'}"
        moments.append(wire.Moment(what="delivered", at_ms=holder.since_ms, text=f"to {whom}"))
    return moments


def _current_state_text(shown: wire.MessageView) -> str:
    match shown.state:
        case "ready":
            text = "waiting for a consumer"
        case "scheduled" if shown.set_aside:
            text = shown.held_text
        case "scheduled" if shown.held:
            text = "waiting for the previous run of this unique task to finish"
        case "scheduled":
            text = f"waiting until {timestamp_text(shown.due_ms or 0)}"
        case "checked_out":
            text = "in flight to a consumer"
        case "parked":
            text = "kept as a dead letter until it is requeued, moved or deleted"
        case _:
            text = "being transferred to another queue"
    if shown.calls > 1:
        text += f"; {shown.calls:,} calls will run once, with the newest call's arguments"
    if shown.expires_ms is not None and shown.state in ("ready", "scheduled"):
        text += f"; expires {timestamp_text(shown.expires_ms)}"
    return text
