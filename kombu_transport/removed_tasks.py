"""Ends the tasks whose messages the broker has removed from their queue.

    expired, dropped, purged, deleted    REVOKED with the reason, also for the rest of its chain;
                                         `link_error`, the signal `task_revoked`, a failed chord
    revoked                              the same without `link_error`, as Celery does
    merged into another call             that call's result; its own callbacks and chord go on

The broker has counted these tasks already, so their settlements have no record.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, Final

from celery import signals, signature, states
from celery.exceptions import TaskRevokedError
from celery.worker import state as worker_state

from broker.wire.queues import DEAD_LETTER, Ending, why_ended
from kombu_transport.follow_ups import send_follow_up
from kombu_transport.message import Message
from kombu_transport.stored_ends import store_failure, stored_meta

logger = logging.getLogger(__name__)

LOOKS_MIN: Final = 3
"""So often a merged call looks for a result after its first call has gone: it may be on its way."""
LOOKS_MAX: Final = 10_000
"""After so many looks, which take about a day, a merged call waits no more."""
FAILING_S: Final = 600
"""If every attempt to end a task fails for so long in one worker, the worker gives the end up."""
_FAILING_MAX: Final = 1000
_failing: dict[str, float] = {}
"""Task id -> since when its end fails."""


def end_removed(message: Message, request_for: Callable[[Message], Any]) -> None:
    """End the task of a removed message and settle the message, or return it for later."""
    id = str(message.headers.get("id"))
    try:
        request = request_for(message)
        if message.ending != Ending.MERGED:
            _end(request)
        elif not _follow(request):
            message.requeue()  # the broker lets it wait
            return
    except Exception:  # of any result backend; it would end the worker, and then the next
        if len(_failing) >= _FAILING_MAX:
            _failing.clear()
        if time.monotonic() < _failing.setdefault(id, time.monotonic()) + FAILING_S:
            logger.exception("Cannot end the removed task %s yet", id)
            message.release_later()
            return
        logger.exception("Giving up the end of the removed task %s", id)
    _failing.pop(id, None)
    message.ack_log_error(logger, (Exception,))


def _end(request: Any) -> None:
    message = request._message
    ending, detail = message.ending, message.delivery.message.detail
    if stored_meta(request, request.id)["status"] == states.SUCCESS:
        return  # another message of the task has run
    if detail == DEAD_LETTER and message.is_back_in_its_queue():
        return
    _revoke(request, why_ended(ending, detail), calls_errbacks=ending != Ending.WITHDRAWN)


def _revoke(request: Any, why: str, *, calls_errbacks: bool = True) -> None:
    logger.info("Task %s[%s] does not run: %s", request.name, request.id, why)
    store_failure(request, TaskRevokedError(why), states.REVOKED, calls_errbacks=calls_errbacks)
    how = {
        "terminated": False,
        "signum": None,
        "expired": request._message.ending == Ending.EXPIRED,
    }
    request.send_event("task-revoked", **how)
    signals.task_revoked.send(sender=request.task, request=request._context, **how)


# --- merged calls -------------------------------------------------------------------------


def _follow(request: Any) -> bool:
    """Give a merged call the end of its first call. Return False if that has none yet."""
    message = request._message
    first, looks = message.delivery.message.detail, message.delivery.count
    if request.id in worker_state.revoked:
        _revoke(request, "revoked", calls_errbacks=False)
        return True
    meta = stored_meta(request, first)
    if meta["status"] == states.SUCCESS:
        _succeed(request, meta["result"])
    elif meta["status"] in states.READY_STATES:
        store_failure(request, meta["result"], meta["status"], meta.get("traceback"))
    elif looks < LOOKS_MIN or (looks < LOOKS_MAX and message.channel.is_under_way(first)):
        return False
    else:
        return _follow_without_result(request, first, may_wait=looks < LOOKS_MAX)
    return True


def _follow_without_result(request: Any, first: str, *, may_wait: bool) -> bool:
    last = request._message.channel.last_state(first)
    if last == "ignored" and may_wait and not request.ignore_result:
        return False  # it has replaced itself, and its successor stores the result
    if last == "success" and request.ignore_result and not _needs_value(request._context):
        _succeed(request, None)
    else:
        ended = f"ended as {last} but " if last else ""
        _revoke(request, f"merged into {first}, which {ended}has no stored result")
    return True


def _needs_value(context: Any) -> bool:
    """Whether a task that follows this one gets its return value."""
    followers = [*(context.callbacks or ()), *(context.chain or ())[-1:], context.chord]
    return any(each and not each.get("immutable") for each in followers)


def _succeed(request: Any, value: Any) -> None:
    """Do what Celery does after a task has returned this value."""
    app, context = request.app, request._context
    options = {"parent_id": request.id, "root_id": request.root_id or request.id}
    if app.conf.task_inherit_parent_priority:
        options["priority"] = request.delivery_info.get("priority")
    for callback in context.callbacks or ():
        send_follow_up(app, signature(callback, app=app).apply_async, (value,), **options)
    if context.chain:
        *rest, following = context.chain
        send = signature(following, app=app).apply_async
        send_follow_up(app, send, (value,), chain=rest, **options)
    request.task.backend.mark_as_done(
        request.id, value, request=context, store_result=not request.ignore_result
    )
    logger.info("Task %s[%s] has the result of another call", request.name, request.id)
