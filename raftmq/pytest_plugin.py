"""Pytest fixtures for applications that use RaftMQ. They are available without an import.

    raftmq_url      URL of a real node, with a separate virtual host for each test
    raftmq_worker   function that runs a Celery worker for an application until the test ends

The node starts with the first test that needs it and stops at the end of the test session. Pytest
loads this module in every project that has RaftMQ installed, so all other imports are deferred.
"""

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
    """The URL of a RaftMQ test node, for use as `broker_url` and `result_backend`.

    Each test gets its own virtual host, which isolates it from the queues, tasks, results, locks
    and cached values of other tests.
    """
    return f"raftmq://{_raftmq_node}/test-{next(_numbers)}"


@pytest.fixture
def raftmq_worker(raftmq_url: str) -> Iterator[Callable[..., Any]]:
    """A function, `raftmq_worker(app)`, that runs a Celery worker in a thread until the test ends.

    It also points the application's broker and result backend at the test node. It accepts the
    arguments of `celery.contrib.testing.worker.start_worker` and returns the worker.
    """
    # Applications share connections, so stop all workers before closing any application.
    with ExitStack() as applications, ExitStack() as workers:

        def run(app: Any, **options: Any) -> Any:
            from broker.testing.celery_worker import running_worker, use_test_broker

            applications.enter_context(use_test_broker(app, raftmq_url))
            return workers.enter_context(running_worker(app, **options))

        yield run
