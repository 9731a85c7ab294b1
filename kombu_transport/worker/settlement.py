"""Applies events to the state of a delivery, and carries out the effects. See `run_states`.

This is the only module of the worker that settles messages, frees their slots and counts crashes.
"""

import logging
from _thread import RLock  # gevent and eventlet replace the one in `threading`
from collections.abc import Callable
from typing import Any, Final

from amqp.exceptions import AMQPError
from kombu.message import Message as KombuMessage

from broker.client import Outcome
from broker.client.queues.start_marks import StartMark
from broker.errors import RaftMQError
from broker.wire.queues import DEAD_LETTER, Ending
from kombu_transport.message import Message
from kombu_transport.runtime.run_states import Effect, Event, Phase, Settlement, advance
from kombu_transport.worker.step_keys import note_parking

logger = logging.getLogger(__name__)

_lock: Final = RLock()
"""Guards states and calls to the channel, which do not block. Celery's signal handlers report too.
"""

_OUTCOMES: Final = {
    Settlement.ACK: Outcome.ENDED,
    Settlement.DROP: Outcome.DROP,
    Settlement.REQUEUE: Outcome.REQUEUE,
    Settlement.REQUEUE_CRASHED: Outcome.REQUEUE,
    Settlement.RELEASE: Outcome.RELEASE,
    Settlement.INTERRUPT: Outcome.RELEASE,
}


def report(message: Message, event: Event, *details: Any) -> bool:
    """Apply an event, and return False if it does not apply to the delivery's state. Thread-safe.

    `details` are the arguments of a `HOLD` or a `DECLINE` for the channel.
    """
    with _lock:
        if (step := advance(before := message.run_state, event)) is None:
            return False
        message.run_state, effects = step
    for effect in effects:
        _EFFECTS[effect](message, *details)
    if not before.has_left_pool and step[0].has_left_pool:
        message.lifecycle.gate.vacate(message)
    if event is Event.HOLD:
        message.lifecycle.gate.return_held(message, *details)
    return True


def mark_start(message: Message, mark: StartMark) -> None:
    """Request the start mark of a task with early acknowledgment; see `start_gate`."""
    with _lock:
        message.has_begun, message._state = True, "ACK"
        message.channel.mark_start(message.delivery_tag, mark)


def adopt_redelivery(running: Message, again: Message) -> None:
    """Have a run settle the redelivery of its message, which it lost with an earlier session."""
    with _lock:
        again.delivery.end = again.delivery.end or running.delivery.end
        if running.run_state.phase in (Phase.SETTLED, Phase.FINALIZED):
            report(again, Event.FINALIZED)
        elif report(again, Event.ADOPTED):
            running.channel, running.delivery = again.channel, again.delivery
            running.delivery_tag, running.has_begun = again.delivery_tag, again.has_begun


def _settle(message: Message, *details: Any) -> None:
    """Count or clear the run's crash, and send the settlement with the run's record.

    The settlement also frees the prefetch slot.
    """
    settlement, crashes = message.run_state.settlement, message.lifecycle.crashes
    assert settlement is not None
    is_removed = settlement <= Settlement.DROP
    if is_removed:
        crashes.forget(message)
        if (settlement is Settlement.DROP or _is_dead_letter(message)) and message.is_task:
            note_parking(message)
    elif settlement is Settlement.REQUEUE_CRASHED:
        crashes.confirm_crash(message)
    else:
        crashes.uncount_run(message)
        if settlement is Settlement.RELEASE:
            message.delivery.end = b""
    try:
        with _lock:
            _send(message, settlement, details)
    except (AMQPError, RaftMQError) as error:  # the session has ended, which requeues the message
        if is_removed:
            text = "Cannot acknowledge task %s, so it will be redelivered: %s"
            logger.warning(text, message.headers.get("id"), error)


def _is_dead_letter(message: Message) -> bool:
    return message.ending == Ending.UNDELIVERABLE or message.delivery.message.detail == DEAD_LETTER


def _send(message: Message, settlement: Settlement, details: tuple[Any, ...]) -> None:
    channel, tag = message.channel, message.delivery_tag
    if settlement is Settlement.HOLD:
        channel.hold(tag, message.delivery if message.has_begun else None, *details)
    elif settlement is Settlement.DECLINE:
        channel.decline(tag, *details)
    elif message.has_begun:
        channel.end(message.delivery, _OUTCOMES[settlement])
    elif message.acknowledged:  # early, to a broker that does not track the run
        return
    elif settlement is Settlement.ACK:
        KombuMessage.ack(message)
    elif _OUTCOMES[settlement] is Outcome.RELEASE:
        channel.release(tag)
    else:
        KombuMessage.reject(message, requeue=settlement is not Settlement.DROP)


def _keep(message: Message) -> None:
    with _lock:
        if not message.has_begun and message.channel.begin(message.delivery_tag):
            message.has_begun, message._state = True, "ACK"


def _ack_early(message: Message) -> None:
    """Acknowledge a starting task, and have the broker track its run if it can."""
    with _lock:
        _report_start(message)
        _keep(message)
        if not message.acknowledged:
            try:
                KombuMessage.ack(message)
            except (AMQPError, RaftMQError) as error:
                logger.warning("Cannot acknowledge task %s: %s", message.headers.get("id"), error)


def _report_start(message: Message) -> None:
    message.channel.start(message.delivery)


def _free_slot(message: Message) -> None:
    """Let a buffered task start, although this message stays in flight."""
    message.delivery.consumer.channel._free_slot(message.delivery)


def _count_run(message: Message) -> None:
    if message.delivery.message.count > 1:
        message.lifecycle.crashes.count_run(message)


def _count_before_forked_run(message: Message) -> None:
    if message.delivery.message.count > 1 and not message.lifecycle.runs_in_process:
        message.lifecycle.crashes.count_run(message)


def _uncount_run(message: Message) -> None:
    message.lifecycle.crashes.uncount_run(message)


_EFFECTS: Final[dict[Effect, Callable[..., None]]] = {
    Effect.COUNT_BEFORE_FORKED_RUN: _count_before_forked_run,
    Effect.COUNT_RUN: _count_run,
    Effect.UNCOUNT_RUN: _uncount_run,
    Effect.REPORT_START: _report_start,
    Effect.ACK_EARLY: _ack_early,
    Effect.KEEP: _keep,
    Effect.FREE_SLOT: _free_slot,
    Effect.SETTLE: _settle,
}
