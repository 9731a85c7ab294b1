"""Waits once for many tasks. Within a block `delay()` does not wait, and the end of the block does.

    with publish_together():
        book.delay(order)       sent
        send_mail.delay(order)  sent
    here both are on disk, or the block has raised what `delay()` would raise

Web frameworks get such a block around each request:

    Django      MIDDLEWARE = ["kombu_transport.together.django_middleware", ...]
    Flask       together_in_flask(app)
    FastAPI     app.add_middleware(TogetherMiddleware)
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from inspect import iscoroutinefunction
from typing import Any

from celery import current_app
from kombu.exceptions import OperationalError

import kombu_transport.require_broker  # noqa: F401
from kombu_transport.publishing.groups import WINDOW, publish_again, recoverable
from kombu_transport.publishing.stream import BLOCK, Block

logger = logging.getLogger(__name__)


@contextmanager
def publish_together(app: Any = None) -> Iterator[None]:
    """Let `delay()` and `apply_async()` return before the task is confirmed, and wait at the end.

    app: the Celery application that repeats lost tasks; by default the current one.

    This concerns the calls of the present thread, greenlet or coroutine, and of threads that have
    its context. A task may run before the block ends. If a task cannot be published, raise the
    error that `delay()` would raise; the others may have been published.
    """
    block = Block(WINDOW)
    with _within(block):
        try:
            yield
        except BaseException:
            _finish_failed(block, app)
            raise
    _finish(block, app)


@contextmanager
def _within(block: Block) -> Iterator[None]:
    token = BLOCK.set(block)
    try:
        yield
    finally:
        BLOCK.reset(token)


def _finish_failed(block: Block, app: Any = None) -> None:
    """Wait for the tasks, and log an error, because the caller raises another one."""
    try:
        _finish(block, app)
    except Exception:
        logger.exception("a task was not published")


def _finish(block: Block, app: Any = None) -> None:
    """Wait for the tasks, and publish lost ones again."""
    block.is_open = False
    lost = block.finish()
    if not lost:
        return
    app = app or current_app
    with app.producer_or_acquire() as producer:
        producer.connection.declared_entities.clear()  # a queue may have been deleted
        try:
            for sent in lost:
                publish_again(producer, sent, app, {})
        except recoverable(producer) as error:
            raise OperationalError(str(error)) from error


# --- web frameworks -----------------------------------------------------------------------


def django_middleware(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Django's middleware: a request ends when its tasks are published. If one cannot be, the
    answer is an error 500."""
    if not iscoroutinefunction(get_response):

        def respond(request: Any) -> Any:
            with publish_together():
                return get_response(request)

        return respond

    async def respond_async(request: Any) -> Any:
        block = Block(WINDOW)
        with _within(block):
            response = await get_response(request)  # an error of the view is a response here
        await asyncio.to_thread(_finish, block)
        return response

    return respond_async


django_middleware.sync_capable = django_middleware.async_capable = True  # type: ignore[attr-defined]


def together_in_flask(app: Any) -> None:
    """Let each request of a Flask application end when its tasks are published. If one cannot be,
    Flask's error handlers get the error."""
    dispatch = app.dispatch_request

    def dispatch_together(*arguments: Any) -> Any:
        with publish_together():
            return dispatch(*arguments)

    app.dispatch_request = dispatch_together


class TogetherMiddleware:
    """The middleware for FastAPI, Starlette and other ASGI applications: an answer begins when the
    tasks of its request are published. If one cannot be, the answer is an error 500."""

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        block = Block(WINDOW)

        async def send_later(message: Any) -> None:
            if block.is_open:
                await asyncio.to_thread(_finish, block)
            await send(message)

        with _within(block):
            try:
                await self._app(scope, receive, send_later)
            finally:
                if block.is_open:  # there was no answer
                    await asyncio.to_thread(_finish_failed, block)
