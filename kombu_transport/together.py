"""Batched publishing: `delay()` returns early, and the `with` block waits for all confirms.

    with publish_together():
        book.delay(order)       # sent
        send_mail.delay(order)  # sent
    # Both tasks are now on disk, or the block raised what `delay()` would have raised.

To batch the publishes of each web request, add the middleware for your framework:

    Django      MIDDLEWARE = ["raftmq.django_middleware", ...]
    Flask       together_in_flask(app)
    FastAPI     app.add_middleware(TogetherMiddleware)
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from inspect import iscoroutinefunction
from typing import Any

import kombu_transport.require_broker  # noqa: F401
from kombu_transport.publishing.groups import (
    WINDOW,
    finish_block,
)
from kombu_transport.publishing.stream import BlockPipeline

logger = logging.getLogger(__name__)


@contextmanager
def publish_together(app: Any = None) -> Iterator[None]:
    """Publish tasks without waiting for each confirm, and wait for all when the block exits.

    This applies to `delay()` and `apply_async()` calls in the current thread, greenlet or
    coroutine, and in threads that inherit its context. A task may start before the block exits. If
    a task cannot be published, the block raises the error that `delay()` would have raised, and the
    other tasks may still have been published.

    Args:
        app: The Celery application used to republish unconfirmed tasks. Defaults to the
            current application.
    """
    with BlockPipeline(WINDOW) as block:
        try:
            yield
        except BaseException:
            _finish_failed(block, app)
            raise
    finish_block(block, app)


def _finish_failed(block: BlockPipeline, app: Any = None) -> None:
    """Wait for confirms after the block has raised an exception.

    Publish errors are only logged, so that they do not mask that exception.
    """
    try:
        finish_block(block, app)
    except Exception:
        logger.exception("a task was not published")


# --- web frameworks -----------------------------------------------------------------------


def django_middleware(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Django middleware that batches each request's publishes.

    The response is sent once all tasks are confirmed. A failed publish results in a 500 response.
    """
    if not iscoroutinefunction(get_response):

        def respond(request: Any) -> Any:
            with publish_together():
                return get_response(request)

        return respond

    async def respond_async(request: Any) -> Any:
        with BlockPipeline(WINDOW) as block:
            # Django has already turned view errors into responses.
            response = await get_response(request)
        await asyncio.to_thread(finish_block, block)
        return response

    return respond_async


django_middleware.sync_capable = django_middleware.async_capable = True  # type: ignore[attr-defined]


def together_in_flask(app: Any) -> None:
    """Batch the publishes of each request in a Flask application.

    The response is sent once all tasks are confirmed. A failed publish is passed to Flask's error
    handlers.
    """
    dispatch = app.dispatch_request

    def dispatch_together(*arguments: Any) -> Any:
        with publish_together():
            return dispatch(*arguments)

    app.dispatch_request = dispatch_together


class TogetherMiddleware:
    """ASGI middleware that batches each request's publishes, for FastAPI, Starlette and others.

    The response starts once all tasks are confirmed. A failed publish results in a 500 response.
    """

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        block = BlockPipeline(WINDOW)

        async def send_later(message: Any) -> None:
            if block.is_open:
                await asyncio.to_thread(finish_block, block)
            await send(message)

        with block:
            try:
                await self._app(scope, receive, send_later)
            finally:
                if block.is_open:  # no response was sent
                    await asyncio.to_thread(_finish_failed, block)
