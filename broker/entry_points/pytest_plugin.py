"""Fixtures of pytest for applications that use RaftMQ. They need no import.

    raftmq_url      the URL of a real node, with a virtual host of the test's own
    raftmq_worker   a function that runs a Celery worker for an application until the test ends

The node starts with the first test that needs it, and ends with the tests. pytest loads this module
in all projects where RaftMQ is installed, so it imports the rest as late as possible.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from typing import Any

import pytest

_numbers = count(1)


@pytest.fixture(scope="session")
def _raftmq_node() -> Iterator[str]:
    from kombu_transport.name_collision import check_name_collision

    check_name_collision()

    from broker.testing.node_process import serving_node

    with serving_node() as address:
        yield address


@pytest.fixture
def raftmq_url(_raftmq_node: str) -> str:
    """The URL of a RaftMQ node for tests, for `broker_url` and `result_backend`.

    Each test gets a virtual host of its own. So it finds no queue, no task, no result, no lock and
    no cached value of another test.
    """
    return f"raftmq://{_raftmq_node}/test-{next(_numbers)}"


@pytest.fixture
def raftmq_worker(raftmq_url: str) -> Iterator[Callable[..., Any]]:
    """A function that runs a Celery worker in a thread until the test ends: `raftmq_worker(app)`.

    It also lets the application use the node for tests, instead of its own broker and result
    backend. It takes the arguments of `celery.contrib.testing.worker.start_worker`, and returns the
    worker.
    """
    # Applications share their connections, so all workers end before one of them is closed.
    with ExitStack() as applications, ExitStack() as workers:

        def run(app: Any, **options: Any) -> Any:
            from broker.testing.celery_worker import running_worker, using

            applications.enter_context(using(app, raftmq_url))
            return workers.enter_context(running_worker(app, **options))

        yield run
