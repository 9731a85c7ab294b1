"""Sends the follow-up messages of a task, even if the broker cannot accept them for a while.

These are the messages that a worker publishes because of a task that it has run:

    a retry, a replacement of the task     --cannot be sent--> the task returns to its queue
    the next task of a chain, a callback,  --cannot be sent--> the whole chain or chord fails
    the body of a chord, an errback

`publishing.retries` repeats each message.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, TypeVar

from celery.exceptions import Reject
from kombu.exceptions import OperationalError

from kombu_transport.publishing.retries import IS_FOLLOW_UP, publish_with_retries, temporary_errors
from kombu_transport.publishing.stream import BLOCK

T = TypeVar("T")

logger = logging.getLogger(__name__)


def retrying_until_sent(_: object, app: Any) -> Callable[..., Any]:
    """Return the replacement for Celery's `_retry_publish`."""
    return partial(send_follow_up, app)


def calling_errbacks_once(call_errbacks: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap a result backend's method, so that each errback of a request is called exactly once."""

    @wraps(call_errbacks)
    def call_each(self: Any, request: Any, *args: Any, **options: Any) -> None:
        if vars(request).get("errbacks_called"):
            return
        errbacks, request.errbacks_called = request.errbacks, True
        try:
            for errback in errbacks:
                request.errbacks = [errback]
                try:
                    send_follow_up(self.app, call_errbacks, self, request, *args, **options)
                except Exception:
                    logger.exception("An errback of task %s has failed", request.id)
        finally:
            request.errbacks = errbacks

    return call_each


def requeuing_if_unsent(method: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap a task's method that sends a retry or a replacement. If that fails, the task is
    requeued."""

    @wraps(method)
    def send(self: Any, *args: Any, **options: Any) -> Any:
        if self.request.called_directly or self.request.is_eager:
            return method(self, *args, **options)
        try:
            return send_follow_up(self.app, method, self, *args, **options)
        except (Reject, OperationalError) as error:
            cause = error.reason if isinstance(error, Reject) else error
            # A task that was acknowledged early cannot return to its queue, so it fails.
            if self.acks_late and isinstance(cause, temporary_errors(self.app)):
                raise Reject(cause, requeue=True) from error
            raise

    return send


def send_follow_up(app: Any, publish: Callable[..., T], *args: Any, **options: Any) -> T:
    """Return `publish(*args, **options)`, which sends follow-up messages. Repeat each message that
    the broker cannot accept now, and raise its error after the last attempt."""
    if not isinstance(app.amqp.send_task_message, _Sender):
        app.amqp.send_task_message = _Sender(app, app.amqp.send_task_message)
    # Do not use a block of `publish_together`, because it would raise an error too late.
    follows, block = IS_FOLLOW_UP.set(True), BLOCK.set(None)
    try:
        return publish(*args, **options)
    finally:
        BLOCK.reset(block)
        IS_FOLLOW_UP.reset(follows)


class _Sender:
    """Replaces Celery's function that sends a task and the event `task-sent`."""

    def __init__(self, app: Any, send: Callable[..., Any]) -> None:
        self._app, self._send = app, send

    def __call__(self, producer: Any, *args: Any, **options: Any) -> Any:
        return self._send(_Producer(self._app, producer), *args, **options)


class _Producer:
    """Wraps a producer, and repeats each single message."""

    def __init__(self, app: Any, producer: Any) -> None:
        self._app, self._producer = app, producer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._producer, name)

    def publish(self, *args: Any, **options: Any) -> Any:
        """Publish a message. Repeat it if necessary."""
        publish = partial(self._producer.publish, *args, **options)
        return publish_with_retries(self._app, self._producer, publish)
