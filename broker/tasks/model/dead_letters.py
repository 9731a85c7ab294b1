"""Decides whether a message is a dead letter, which runs only if an operator redrives it.

An `x-death` header is not sufficient. A redriven message keeps it, and a delay queue forwards live
tasks by letting them expire.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import NamedTuple

from broker.tasks.model.headers import Headers, has_expired
from broker.wire.queues import DEATHS, OPERATOR_QUEUES, MessageView
from broker.wire.status import QueueStatus

REASONS = {
    "expired": "its TTL expired",
    "rejected": "a consumer rejected it",
    "maxlen": "the queue was full",
    "delivery_limit": "it exceeded the delivery limit",
}


class QueueUse(NamedTuple):
    """The ways in which messages leave a queue without an operator."""

    has_consumers: bool = False
    had_workers: bool = False  #: a Celery worker has ever consumed from it
    forwards_expired: bool = False


type UseOf = Callable[[str], QueueUse]
"""Looks up a queue by name. It is called only if the message alone does not decide."""


def outcome_key(queue: str, message_id: int, task_id: str) -> str:
    """Return the key in the result store under which a worker claims a message's outcome."""
    name = ascii((queue, message_id, task_id)).encode()
    return "raftmq-outcome-" + blake2b(name, digest_size=16).hexdigest()


def queue_use(queue: QueueStatus | None) -> QueueUse:
    """Return how a queue is used. The messages of an unknown queue are assumed to be live."""
    if queue is None or queue.is_uncounted:
        return QueueUse(has_consumers=True)
    forwards = "dead-letter-exchange" in queue.settings
    return QueueUse(queue.consumers > 0, bool(queue.had_workers), forwards)


def is_dead_place(queue: str, state: str) -> bool:
    """Return whether every message in this queue and state is a dead letter."""
    return state == "parked" or queue in OPERATOR_QUEUES


def is_dead_letter(message: MessageView, use_of: UseOf) -> bool:
    if is_dead_place(message.queue, message.state):
        return True
    is_redriven = any(death.get("queue") == message.queue for death in message.deaths)
    if message.state != "ready" or not message.deaths or is_redriven:
        return False
    use = use_of(message.queue)
    if use.has_consumers or (use.forwards_expired and message.expires_ms is not None):
        return False
    # The queue's workers may be restarting, or may have consumed from it only once by mistake.
    return not (use.had_workers and (message.moved or may_be_delayed(message)))


def may_be_delayed(message: MessageView) -> bool:
    """Return whether a message may have come from a delay queue, instead of having failed."""
    if is_dead_place(message.queue, message.state) or not message.deaths:
        return False
    return message.deaths[0].get("reason") == "expired" and not has_expired(message)


def was_finalized(headers: Headers, *, had_workers: bool) -> bool:
    """Return whether a removed message was a dead letter, whose task already has a final state."""
    return DEATHS in headers and not had_workers


def death_reason(message: MessageView) -> str:
    """Return why a message was last dead-lettered, or "" if it never was."""
    return message.reason or _death(message, "reason")


def death_queue(message: MessageView) -> str:
    """Return the queue that last dead-lettered a message, or "" if none has."""
    return message.queue if message.state == "parked" else _death(message, "queue")


def _death(message: MessageView, field: str) -> str:
    return str(message.deaths[0].get(field, "")) if message.deaths else ""
