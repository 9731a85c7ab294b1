"""Terminal output for a queue: its statistics, and hints about undelivered messages."""

import msgspec

from broker.actions.shell_words import command_line
from broker.tables import fields, kind_text
from broker.tasks.gap_notes import partial_text
from broker.text.formatting import age_text, count_text, printable
from broker.wire.queues import FAILED_TASKS, LOST_OUTCOME, LOST_TASKS, OPERATOR_QUEUES
from broker.wire.set_aside import WAIT_TEXTS
from broker.wire.status import QueueStatus


def queue_text(seen: QueueStatus) -> str:
    """Format a queue's statistics, followed by any hints."""
    words = {
        "queue": seen.name,
        "virtual host": seen.vhost,
        "kind": kind_text(seen, "durable", "exclusive", "auto_delete"),
        "shard": "none (local to its owner's node)" if seen.exclusive else str(seen.shard),
        "ready": f"{seen.ready:,}",
        "oldest": age_text(seen.oldest_age_s),
        "scheduled": f"{seen.scheduled_for_later:,}",
        "in flight": f"{seen.checked_out:,}",
        "dead letters": f"{seen.parked:,}",
        "being moved": f"{seen.departing:,}",
        "consumers": f"{seen.consumers:,}",
        "per second": f"{seen.publish_rate:g} in, {seen.deliver_rate:g} out, "
        f"{seen.ack_rate:g} acked",
    }
    if seen.set_aside:
        words["set aside"] = f"{seen.set_aside_count:,}"
    if seen.unfinalized:
        words["pending finalization"] = f"{seen.unfinalized:,} removed or lost tasks"
    if seen.is_paused:
        words["paused"] = f"yes{seen.pause_text}: it accepts messages but does not deliver them"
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

    if seen.is_partial:
        return [partial_text([seen])]
    hints = []
    is_awaiting_worker = bool(seen.demand) and not (seen.ready or seen.consumers)
    if seen.checked_out:
        hints.append(
            f"{count_text(seen.checked_out, 'message')} in flight: "
            f"run {command('browse', state='in-flight')} to see which consumers have them."
        )
    if seen.set_aside:
        first = seen.set_aside[0]
        hints.append(
            f"{count_text(first.count, 'call')} of {printable(first.task)} set aside "
            f"({WAIT_TEXTS.get(first.state, first.state)}): run `raftmq task paused` for all "
            f"such tasks, or {command('browse', state='scheduled')} for their messages."
        )
    if seen.scheduled_for_later and not seen.ready:
        hints.append(
            f"{count_text(seen.scheduled_for_later, 'message')} scheduled for later: "
            f"run {command('browse', state='scheduled')} to see when they are due."
        )
    has_messages = seen.ready or seen.scheduled or seen.checked_out or seen.parked
    if not (has_messages or seen.publish_rate or is_awaiting_worker):
        hints.append(
            f"This queue is not receiving messages. Run {command('bindings')} to see which "
            "exchanges route to it, or `raftmq queue list --all` to see which queues have messages."
        )
    if seen.parked:
        hints.append(
            f"{count_text(seen.parked, 'message')} dead-lettered and kept here because no "
            "dead-letter exchange routed them elsewhere. "
            f"Run {command('browse', state='dead')} to see why, "
            f"or {command('requeue')} to requeue them."
        )
    if seen.paused_by_restore:
        hints.append("To resume delivery in all queues, run `raftmq cluster resume`.")
    elif seen.is_paused:
        hints.append(f"To resume delivery, run {command('resume')}.")
    if seen.ready and seen.name == LOST_TASKS:
        hints.append(
            f"{LOST_OUTCOME} Run `raftmq task retry --state lost` to run these tasks again, or "
            "`raftmq task dismiss --lost`."
        )
    elif seen.ready and seen.name in OPERATOR_QUEUES:
        hints.append(f"To run these tasks once the cause is fixed, run {command('redrive')}.")
        if seen.name == FAILED_TASKS:
            hints.append(
                "Unlike `raftmq task retry`, that repeats tasks that have since succeeded."
            )
    elif (seen.ready and not seen.consumers) or (is_awaiting_worker and seen.set_aside):
        hints.append("This queue has no consumers: start a worker for it.")
    elif is_awaiting_worker:
        hints.append("Start a worker to record the final state of the removed or lost tasks.")
    elif seen.ready and seen.keys is not None and not seen.is_paused:
        hints.append(
            f"Run {command('keys')} to see which fairness keys are blocked, and by which limit."
        )
    elif seen.ready and not seen.deliver_rate and not seen.is_paused:
        hints.append(
            "The consumers are not taking messages: they have reached their prefetch limit or are "
            "stalled. Run `raftmq session list` to see the consumers."
        )
    return hints
