"""Keeps the message of a failed task that could not be retried otherwise.

A lost task goes to `celery.lost`, and a failure whose message is too large for the task history
goes to `celery.failed`. The run's record decides, so the queues agree with the history. The
finalizer publishes the dead letter before it settles the message.

The payload is copied without decoding its body, which would decompress it or break its signature.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from broker.errors import (
    AccessRefused,
    ContentTooLarge,
    InvalidArgument,
    NoRoute,
    PreconditionFailed,
    Refused,
    ResourceExhausted,
    StorageFull,
)
from broker.protocol import decode_content, task_key
from broker.text.secret_arguments import NOT_KEPT
from broker.wire.queues import DEATHS, FAILED_TASKS, LOST_REASON, LOST_TASKS, OVERSIZED_REASON
from broker.wire.task_ends import FAILED, KEPT_BYTES_MAX, EndState, decode_report
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.message import Message
from kombu_transport.publishing.broker_requests import MESSAGE_FIELD, kept_messages, original_id
from kombu_transport.worker.failures.dead_letters import (
    DEDUPLICATION_MS,
    dead_letter_headers,
    keeps_failed,
)
from kombu_transport.worker.step_keys import call_of_kept, continued_call
lazy from broker.tasks.repair.retry import record_kept

TIMEOUT_S: Final = 5.0
NOT_CONSUMABLE: Final = (
    f"workers must not consume from {LOST_TASKS}, whose tasks may have finished: to run them "
    "again, use `raftmq task retry`"
)


class Keeping(NamedTuple):
    queue: str
    reason: str
    worker: str  #: the one that ran it, if that is known
    error: str  #: the exception's class

    @property
    def is_lost(self) -> bool:
        return self.reason == LOST_REASON


def keeping_of(request: Any, *, may_be_lost: bool = True) -> Keeping | None:
    """Return where to keep a task whose message is about to be removed, given its run's record."""
    delivery = request.message.delivery
    if request.raftmq.is_kept or not delivery.end or (end := decode_report(delivery.end)) is None:
        return None
    if end.state is EndState.LOST and may_be_lost:
        queue = FAILED_TASKS if keeps_failed(request.app, is_lost=True) else LOST_TASKS
        return Keeping(queue, LOST_REASON, end.worker, end.error)
    is_retriable = end.state in FAILED and not end.is_expected and end.arguments != NOT_KEPT
    if is_retriable and len(delivery.message.payload) > KEPT_BYTES_MAX:
        return Keeping(FAILED_TASKS, OVERSIZED_REASON, end.worker, end.error)
    return None


def publish_kept(message: Message, keeping: Keeping, shown: Mapping[str, Any]) -> None:
    """Publish a message as a dead letter, once, and wait for the confirm.

    `shown` has its headers as the request has masked them, which the sender may not have done.
    """
    original, (shard, message_id) = message.delivery.message.payload, message.run_id
    content = decode_content(original)
    content.properties.pop("expiration", None)
    headers = dead_letter_headers(message, keeping.reason, content.headers)
    del headers[DEDUPLICATION_ID]  # the task's own ID stays, and applies to a retry
    death = headers[DEATHS][0]
    death |= {"worker": keeping.worker, "error": keeping.error, MESSAGE_FIELD: str(message_id)}
    masked = {name: shown[name] for name in ("argsrepr", "kwargsrepr") if name in shown}
    content.headers.update(headers | masked)
    key = task_key(str(message.headers.get("id")), awaited=bool(message.headers.get("group")))
    options = {"key": key, "dedup_id": f"{shard}.{message_id}.{key}", "dedup_ms": DEDUPLICATION_MS}
    try:
        _publish(message, keeping.queue, content, options)
    except ContentTooLarge, InvalidArgument:  # its headers were close to a limit
        _publish(message, keeping.queue, original, {**options, DEATHS: [death]})
    if keeping.is_lost:
        note_kept(message)
        if call := continued_call(message.properties, str(message.headers.get("id"))):
            _remove_earlier_messages(message, call)


def _remove_earlier_messages(message: Message, call: str) -> None:
    """Keep a call once, although a cut-off run has sent this message after it was kept itself."""
    with suppress(Refused):  # the worker's role may not allow it
        for kept in kept_messages(message.client, message.headers["id"]):
            own = message.delivery
            is_earlier = kept.deaths[0]["queue"] == own.queue and original_id(kept) < own.message.id
            if is_earlier and call_of_kept(kept) == call:
                message.client.remove_messages(LOST_TASKS, [kept.id])


def note_kept(message: Message) -> None:
    """Have bulk retries skip a lost task once an operator removes its dead letter."""
    record_kept(message.client, str(message.headers.get("id")), TIMEOUT_S)


def _publish(message: Message, queue: str, payload: Any, options: dict[str, Any]) -> None:
    client, priority = message.client, message.delivery.message.priority

    def publish() -> None:
        client.publish(payload, "", queue, priority=priority, options=options, timeout=TIMEOUT_S)

    try:
        publish()
    except NoRoute:
        with suppress(PreconditionFailed, AccessRefused):  # someone else may have declared it
            client.declare_queue(queue, timeout=TIMEOUT_S)
        publish()
    except StorageFull:
        raise
    except ResourceExhausted:
        # The queue may be unable to track another ID, and a duplicate is better than a loss.
        options = {name: value for name, value in options.items() if name != "dedup_id"}
        publish()
