"""Tests of async tasks that use real libraries and PostgreSQL, in a worker whose slots are full."""

import time
from itertools import cycle, islice

import pytest
from celery.exceptions import TimeLimitExceeded

from kombu_transport.runtime.async_runs import GIVE_UP_S
from tests.kombu_transport.async_tasks.deployment import WAIT_S, Deployment
from tests.kombu_transport.async_tasks.test_concurrency import database, server
from tests.support.cluster import eventually
from tests.support.link import Link
from tests.support.long_variants import long_case

__all__ = ["database", "server"]

pytestmark = pytest.mark.slow

NEIGHBORS = 200
LIMIT_S = 5

DIVISION_ERRORS = {
    "django": "DataError",
    "asyncpg": "DivisionByZeroError",
    "sqlalchemy": "DataError",
    "django_transaction": "DataError",
    "thread": "DivisionByZero",
    "starlette": "DivisionByZero",
    "task_group": "ExceptionGroup",
    "anyio_group": "ExceptionGroup",
}
"""The ways to query the database, and what each raises for a division by zero."""

OUTCOMES = {
    **{(way, "6 * 7"): 42 for way in DIVISION_ERRORS},
    **{(way, "1 / 0"): error for way, error in DIVISION_ERRORS.items()},
    ("timeout", ""): [True, 1],
    ("httpx", ""): [200] * 3,
    ("subprocess", ""): "7\n",
}


@pytest.fixture(scope="module")
def link(database):
    with Link("{HOST}:{PORT}".format(**database)) as link:
        yield link


@pytest.fixture(params=["threads", long_case("prefork"), long_case("solo")])
def deployment(request, single, tmp_path, database, link, server):
    for module in ("anyio", "asyncpg", "django", "httpx", "sqlalchemy", "starlette"):
        pytest.importorskip(module)
    linked = {**database, "PORT": int(link.address.rpartition(":")[2])}
    with Deployment(single.url, tmp_path, "libraries_app") as deployment:
        slots = deployment.slots = {"threads": NEIGHBORS + 8, "prefork": 4, "solo": 1}[
            request.param
        ]
        deployment.has_neighbors = request.param == "threads"
        arguments = request.param, f"--concurrency={slots}"
        worker = deployment.worker(*arguments, database=linked, server=server)
        worker.wait_ready()
        yield deployment
        link.restore()
        worker.kill()


def outcomes_of(deployment, task):
    results = {call: deployment.app.send_task(task, call) for call in OUTCOMES}
    return {call: result.get(WAIT_S) for call, result in results.items()}


def send_neighbors(deployment, count, size):
    results = [deployment.app.send_task("neighbor", ("all", size)) for _ in range(count)]
    eventually(lambda: len(deployment.events("all")) >= count, WAIT_S, "the neighbors")
    return results


def test_coroutines_have_the_same_outcomes_as_under_asyncio_run(deployment):
    assert outcomes_of(deployment, "alone") == OUTCOMES
    count = NEIGHBORS * deployment.has_neighbors
    neighbors = send_neighbors(deployment, count, count + 1)
    assert outcomes_of(deployment, "shared") == OUTCOMES
    neighbors += send_neighbors(deployment, 1, count + 1)
    assert all(each.get(WAIT_S) for each in neighbors)


def test_hard_limit_frees_every_slot_when_the_database_goes_silent(deployment, link):
    """The first tasks hang in a query, and the others while they connect or wait for a pool."""
    ways = islice(cycle(DIVISION_ERRORS), deployment.slots)

    def send(count):
        calls = islice(ways, count)
        return [deployment.app.send_task("repeat", [way], time_limit=LIMIT_S) for way in calls]

    results = send(2 * len(DIVISION_ERRORS))
    for result in results:
        deployment.wait_for(result.id, "connected")
    with link.delaying_open_connections():  # these stay silent, as after a failover
        link.stall(responses=False)
        results += send(deployment.slots)
        deployment.wait_for(results[-1].id, "started")
        deadline = time.monotonic() + LIMIT_S + GIVE_UP_S + 5  # the last for a busy machine
        for result in results:
            with pytest.raises(TimeLimitExceeded):
                result.get(max(0.1, deadline - time.monotonic()))

        size = deployment.slots if deployment.has_neighbors else 1
        assert all(each.get(WAIT_S) for each in send_neighbors(deployment, size, size))
        link.restore()
        assert outcomes_of(deployment, "shared") == OUTCOMES
