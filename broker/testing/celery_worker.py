"""Runs a Celery worker in a background thread, connected to a test node."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from itertools import count
from typing import Any
from unittest import mock

from celery.contrib.testing.worker import start_worker
from celery.utils.nodenames import anon_nodename
from celery.worker import state
from kombu import pools

from kombu_transport.app.cache import reset_app_caches
from kombu_transport.config.celery_settings import assign_setting
from kombu_transport.runtime.locks import forget_app_links

VARIABLES = (
    "CELERY_BROKER_URL",
    "CELERY_BROKER_READ_URL",
    "CELERY_BROKER_WRITE_URL",
    "CELERY_RESULT_BACKEND",
)
"""Environment variables that override the application's settings in Celery."""

_numbers = count(1)


@contextlib.contextmanager
def running_worker(app: Any, **options: Any) -> Iterator[Any]:
    """Run a worker for `app` for the duration of the block.

    `options`, such as `queues` and `concurrency`, are passed to Celery's `start_worker`.
    """
    # Give each worker a unique name. With the default name, a second worker would wait for the
    # first.
    name = anon_nodename(prefix=f"test{next(_numbers)}-")
    given = {"perform_ping_check": False, "hostname": name, **options}
    with start_worker(app, **given) as worker:
        try:
            yield worker
        finally:
            # Celery sets this flag too, but an idle worker checks it only once a second.
            state.should_terminate = 0
            app.control.broadcast("heartbeat")


@contextlib.contextmanager
def use_test_broker(app: Any, url: str) -> Iterator[None]:
    """Point the application's broker and result backend at `url` for the duration of the block."""
    settings = {
        "broker_url": url,
        "broker_read_url": url,
        "broker_write_url": url,
        "result_backend": url,
        "broker_use_ssl": False,
        "task_always_eager": False,
    }
    before = {name: app.conf.get(name) for name in settings}
    with mock.patch.dict(os.environ):
        for name in VARIABLES:
            os.environ.pop(name, None)
        backend = app._backend_cache
        _assign(app, settings)
        _reset_connection_pools(app)
        app._backend_cache = None
        try:
            yield
        finally:
            _close_connection_pools(app)
            if app._backend_cache is not None:
                app._backend_cache.client.close()
            _assign(app, before)
            _reset_connection_pools(app)
            app._backend_cache = backend


def _assign(app: Any, settings: dict[str, Any]) -> None:
    for name, value in settings.items():
        assign_setting(app.conf, name, value)


def _close_connection_pools(app: Any) -> None:
    """Close the pools and unregister them, or Kombu would reuse them for the same URL."""
    app.pool.force_close_all()
    for group, closed in (
        (pools.connections, app.pool),
        (pools.producers, app.amqp._producer_pool),
    ):
        for key in [key for key, pool in group.items() if pool is closed]:
            group.pop(key)


def _reset_connection_pools(app: Any) -> None:
    """Discard the application's connection pools so that it reconnects, as after a fork."""
    app._pool = None
    app.amqp._producer_pool = None
    if "control" in vars(app):  # a reply to a control command caches the producer pool
        vars(app.control.mailbox).pop("producer_pool", None)
    forget_app_links(app)
    reset_app_caches(app)


using = use_test_broker
"""The name in earlier releases."""
