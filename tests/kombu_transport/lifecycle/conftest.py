"""Fixtures for an application in its own virtual host and an in-process worker."""

import uuid
from contextlib import ExitStack

import pytest
from celery import Celery

from broker.client import Client
from broker.testing.celery_worker import running_worker


@pytest.fixture
def url(single):
    """The URL of a virtual host that only this test uses."""
    return f"raftmq://{single.nodes[0].address}/test-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def app(url):
    with Celery("lifecycle", broker=url, backend=url, set_as_current=False) as app:
        app.conf.worker_prefetch_multiplier = 1
        yield app
        if hasattr(app.backend, "client"):
            app.backend.client.close()


@pytest.fixture
def client(url):
    with Client(url) as client:
        yield client


@pytest.fixture
def start_worker(app):
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(
            running_worker(app, shutdown_timeout=60, **options)
        )
