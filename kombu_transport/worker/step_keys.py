"""Names the message and the call of a run, which are the keys of its `Steps`.

A *call* is a task's first message, with the retries and replacements that continue it. Successors
and errbacks belong to the call, so they are sent once even if a rerun ends differently. A retry or
a replacement belongs to the message that sends it, so a task can loop.

Anything else that sends or redrives a message starts a new call. So does a handler that requeues it
after its run has had an outcome.
"""

import logging
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from broker.client.results import Asked
from broker.errors import RaftMQError, SessionExpired
from broker.tasks.model.dead_letters import outcome_key
from broker.tasks.model.workflows import TASK, parse_signature
from broker.wire.queues import DEATHS, MessageView
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.message import (
    FENCING_TOKEN,
    HAS_RETURNED,
    QUEUE_PROPERTY,
    RUN_PROPERTY,
    Message,
)
from kombu_transport.publishing.broker_requests import original_id
from kombu_transport.publishing.celery_wrappers import RETRY_OPTIONS
from kombu_transport.publishing.chord_sends import SEND_ID
from kombu_transport.publishing.steps import NOTE_PREFIX, NOTE_S, Steps

logger = logging.getLogger(__name__)

CALL_PROPERTY: Final = "raftmq_continues"
"""The property of a retry or replacement: the task ID, queue and call of the run that sent it.

It is not a header, because Celery copies those into every signature that is built from a request.
"""
REDRIVEN_PROPERTY: Final = "raftmq_redriven"
"""Set by the worker on a message whose earlier call has ended: the time of that end in ms."""
BEGAN: Final = "raftmq_began"
"""The request attribute with the time at which the task's function was called."""
ERRBACKS_CALLED: Final = "errbacks_called"  #: a request attribute
HAS_FAILED: Final = "raftmq_has_failed_permanently"  #: a request attribute
TIMEOUT_S: Final = 5.0

_CONTINUED: Final = "raftmq_continued"  #: the number of retries and replacements of a run


def has_message(context: Any) -> bool:
    """Return whether a request context belongs to a delivery from RaftMQ."""
    is_named = RUN_PROPERTY in (getattr(context, "properties", None) or ())
    return is_named and getattr(context, FENCING_TOKEN, None) is not None


def message_key(context: Any) -> str:
    """Return a name that all deliveries of a message share. It is also the key of their claim."""
    properties = context.properties
    return outcome_key(properties[QUEUE_PROPERTY], properties[RUN_PROPERTY][1], context.id)


def _sender_key(context: Any) -> str:
    return f"{message_key(context)}{context.properties.get(REDRIVEN_PROPERTY, '')}"


def _call_key(context: Any) -> str:
    if hasattr(context, _CONTINUED):  # it has gone on after a retry, so the task ends twice
        return f"{_sender_key(context)}/continued"
    return _call_of_message(context)


def _call_of_message(context: Any) -> str:
    properties = context.properties
    match properties.get(CALL_PROPERTY):
        case [context.id, str(queue), str(call)]:
            # An exchange can copy a message to several queues, and each copy is a call.
            is_copy = context.delivery_info.get("exchange") and queue != properties[QUEUE_PROPERTY]
            if not (is_copy or context.get(DEATHS) or REDRIVEN_PROPERTY in properties):
                return call
    return _sender_key(context)


def continued_call(properties: Mapping[str, Any], task_id: str) -> str | None:
    """Return the call that a retry or replacement continues, or None for any other message."""
    match properties.get(CALL_PROPERTY):
        case [str(id), _, str(call)] if id == task_id:
            return call
    return None


def is_call_of(context: Any, call: str | None) -> bool:
    """Return whether a result of `continued_call` names the call of a run."""
    return has_message(context) and call == _call_of_message(context)


def call_of_kept(kept: MessageView) -> str:
    """Return the call that a kept message has started or continued."""
    first = outcome_key(kept.deaths[0]["queue"], original_id(kept), kept.task_id)
    return continued_call(kept.properties, kept.task_id) or first


def successor_steps(context: Any) -> Steps:
    """Return the block for a task's callbacks and the next step of its chain."""
    key = _call_key(context) if has_message(context) else None
    # A task that has its ID draws none, and a replacement inherits it with other options.
    following = [*(context.chain or ())[-1:]]
    frozen_id = _id_if_frozen_task(following[0]) if following else ""
    return Steps(key, (context.callbacks or None, [] if frozen_id else following), frozen_id)


def _id_if_frozen_task(signature: Any) -> str:
    node = parse_signature(signature)
    return str(node.options.get("task_id") or "") if node.kind == TASK else ""


def key_in_call(context: Any, purpose: str) -> str | None:
    return f"{_call_key(context)}/{purpose}" if has_message(context) else None


def body_steps(chord_key: str, body: Any, part: Any) -> Steps:
    """Return the block in which a part finishes its chord, with the body or the errbacks."""
    options = body.get("options") if isinstance(body, dict) else None
    send_id = (options or {}).get(SEND_ID)
    if send_id is None and has_message(part):  # from a client before 0.5.0
        send_id = _sender_key(part)
    return Steps(send_id and f"{send_id}/{chord_key}", body)


def continuation_steps(context: Any, content: str) -> Steps:
    """Return the block for a run's next retry, or its replacement with the digest `content`."""
    number = getattr(context, _CONTINUED, 0)
    return Steps(f"{_sender_key(context)}/{number}/{content}" if has_message(context) else None)


@contextmanager
def retrying_once(context: Any) -> Iterator[None]:
    with continuation_steps(context, "retry") as steps:
        setattr(context, RETRY_OPTIONS, call_options(context))
        try:
            yield
        finally:
            vars(context).pop(RETRY_OPTIONS, None)
            note_continued(context, steps)


def note_continued(context: Any, steps: Steps) -> None:
    if steps.has_sent:
        setattr(context, _CONTINUED, getattr(context, _CONTINUED, 0) + 1)


def call_options(context: Any) -> dict[str, Any]:
    """Return the options for the task that takes over a run's ID.

    Only one continues the call, and none that a handler sends after the successors or errbacks.
    """
    has_ended = any(hasattr(context, each) for each in (_CONTINUED, HAS_RETURNED, ERRBACKS_CALLED))
    if has_ended or not has_message(context):
        return {}
    return {CALL_PROPERTY: [context.id, context.properties[QUEUE_PROPERTY], _call_key(context)]}


# --- messages that are redriven or requeued in place --------------------------------------


def note_parking(message: Message) -> None:
    """Record that a message may be parked. The broker redrives it as if it had been requeued."""
    with suppress(RaftMQError, BrokerUnavailable):
        note_end_of_call(message)


def note_end_of_call(message: Message) -> Asked[bool]:
    """Start the write that makes a message's next delivery a new call."""
    return message.client.results.put_nowait(_note_key(message), b"%d" % _now_ms(), ttl=NOTE_S)


def detect_redrive(message: Message) -> bool:
    """Set `REDRIVEN_PROPERTY` on a redelivered message whose call has or may have ended.

    Returns False if the delivery must not start, because its session has ended.
    """
    try:
        if parked := message.client.results.get(_note_key(message), timeout=TIMEOUT_S):
            message.properties[REDRIVEN_PROPERTY] = int(parked)
    except SessionExpired:
        return False  # the message has been requeued, and its next delivery checks again
    except (RaftMQError, BrokerUnavailable) as error:
        logger.warning("Task %s may repeat its successors: %s", message.headers["id"], error)
        message.properties[REDRIVEN_PROPERTY] = _now_ms()
    return True


def _note_key(message: Message) -> str:
    delivery = message.delivery
    return NOTE_PREFIX + outcome_key(delivery.queue, delivery.message.id, message.headers["id"])


def _now_ms() -> int:
    return int(time.time() * 1000)
