"""Terminal output for a queue: its statistics, and hints about undelivered messages."""

from __future__ import annotations

import msgspec

from broker.actions.shell_words import command_line
from broker.tables import fields, kind_text
from broker.wire.status import QueueStatus, age_text


def messages_text(count: int) -> str:
    """Format a message count, such as "1 message" or "2,000 messages"."""
    return "1 message" if count == 1 else f"{count:,} messages"


def queue_text(seen: QueueStatus) -> str:
    """Format a queue's statistics, followed by any hints."""
    words = {
        "queue": seen.name,
        "virtual host": seen.vhost,
        "kind": kind_text(seen, "durable", "exclusive", "auto_delete"),
        "shard": "in its owner's node" if seen.exclusive else str(seen.shard),
        "ready": f"{seen.ready:,}",
        "oldest": age_text(seen.oldest_age_s),
        "scheduled": f"{seen.scheduled:,}",
        "checked out": f"{seen.checked_out:,}",
        "dead, parked": f"{seen.parked:,}",
        "departing": f"{seen.departing:,}",
        "consumers": f"{seen.consumers:,}",
        "per second": f"{seen.publish_rate:g} in, {seen.deliver_rate:g} out, "
        f"{seen.ack_rate:g} acked",
    }
    if seen.unfinalized:
        words["to finalize"] = f"{seen.unfinalized:,} removed or lost tasks"
    if seen.is_paused:
        words["paused"] = f"yes{seen.pause_text}: it takes messages and delivers none"
    if seen.ready_bytes is not None:
        words["bytes ready"] = f"{seen.ready_bytes:,}"
    if seen.keys is not None:
        words["keys"] = f"{seen.keys:,}"
    if seen.policy:
        words["policy"] = seen.policy
    for title, values in (("arguments", seen.arguments), ("settings", seen.settings)):
        if values:
            words[title] = msgspec.json.encode(values).decode()
    return "\n\n".join(["\n".join(fields(words.items())), *_hints(seen)])


def _hints(seen: QueueStatus) -> list[str]:
    """Return hints that explain why messages are waiting and which command to run next."""

    def command(verb: str, **options: str) -> str:
        return f"`{command_line(f'queue {verb}', seen.name, **options)}`"

    hints = []
    is_awaiting_worker = bool(seen.demand) and not seen.ready and not seen.consumers
    if seen.checked_out:
        hints.append(
            f"Consumers have {messages_text(seen.checked_out)}: "
            f"{command('browse', state='in-flight')} shows who."
        )
    if seen.scheduled and not seen.ready:
        hints.append(
            f"{messages_text(seen.scheduled)} wait for their time: "
            f"{command('browse', state='scheduled')} shows until when."
        )
    has_messages = seen.ready or seen.scheduled or seen.checked_out or seen.parked
    if not (has_messages or seen.publish_rate or is_awaiting_worker):
        hints.append(
            f"No message comes here. {command('bindings')} shows which exchanges lead "
            "here, and `raftmq queue list --all` where messages are."
        )
    if seen.parked:
        hints.append(
            f"{messages_text(seen.parked)} died, and no dead-letter exchange led to a queue: "
            f"{command('browse', state='parked')} shows why, {command('requeue')} "
            "makes them ready again."
        )
    if seen.is_paused:
        hints.append(f"To let it deliver again: {command('resume')}.")
    if seen.ready and not seen.consumers:
        hints.append("This queue has no consumers: start a worker for it.")
    elif is_awaiting_worker:
        hints.append("Removed or lost tasks need a worker to finalize them: start one.")
    elif seen.ready and seen.keys is not None and not seen.is_paused:
        hints.append(f"{command('keys')} shows whose messages wait, and for which limit.")
    elif seen.ready and not seen.deliver_rate and not seen.is_paused:
        hints.append(
            "Its consumers take no more messages: they hold as many as they may, or hang. "
            "`raftmq session list` lists them."
        )
    return hints
