"""The operations that the benchmark measures: read routes, Celery calls and commands."""

import json
import random
import re
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.size import contents
from benchmarks.size.app import ECHO, NAME
from benchmarks.size.contents import BACKLOG, TENANTS, WAIT_S, task_id
from benchmarks.size.system import WORKER, System
from broker.client import TaskFilter, erase_runs
from kombu_transport.results.removed_tasks import POLL_CHECK_S
from tests.support.cluster import eventually

POLLED = 50
RETRIED = 1000
"""Number of failures that each `task retry` sends again."""
SAMPLE = "sample"
"""Name of the one user, lock, cache, cache key and schedule entry."""

PARAMETERS = {
    "/queues/{vhost}/{name}/keys": {"name": TENANTS},
    "/queues/{vhost}/{name}/messages/{id}": {"name": BACKLOG, "id": "{message}"},
    "/queues/": {"name": BACKLOG},
    "/tasks/": {"id": task_id(contents.WAITING, 0)},
    "/workers/": {"name": WORKER},
    "/users/": {"name": SAMPLE},
    "/schedule/": {"name": SAMPLE},
    "/locks/": {"name": SAMPLE},
    "/caches/": {"cache": SAMPLE, "key": SAMPLE},
}
"""Values of path parameters. The first prefix that matches a route applies."""

QUERIES = {
    "/tasks": ("state=queued&limit=50&counts=true", "state=failed&limit=50", "limit=0"),
    "/history/numbers": ("since=1h&step=1m", "since=7d&step=2h"),
    "/history/queues": ("since=1h&step=10s",),
    "/keys": ("since=1h&limit=50",),
}
"""Query strings for the routes whose cost depends on them. Other routes get none."""


@dataclass(frozen=True, slots=True)
class Operation:
    """A measured call."""

    name: str
    prepare: Callable[[System], AbstractContextManager[Callable[[], object]]]
    """Yields the call. The work before and after it is not measured."""
    is_cached: bool = False  #: the node may reuse an expensive response for a second


def route_paths(document: dict[str, Any]) -> dict[str, str]:
    """Return a path for each read route of an OpenAPI document, by the name of the operation.

    Raise `LookupError` if `PARAMETERS` lacks a value that a route needs.
    """
    paths = {}
    for route, methods in document["paths"].items():
        if "get" not in methods:
            continue
        values = next((each for start, each in PARAMETERS.items() if route.startswith(start)), {})
        values = {"vhost": "%2F", **values}
        if missing := set(re.findall(r"{(\w+)}", route)) - values.keys():
            raise LookupError(f"add {sorted(missing)} for {route} to PARAMETERS in {__file__}")
        for suffix in [f"?{query}" for query in QUERIES.get(route, ())] or [""]:
            paths[f"GET {route}{suffix}"] = route.format(**values) + suffix
    return paths


def all_operations(system: System) -> list[Operation]:
    """Return the calls and commands, and every read route that the node serves."""
    paths = route_paths(json.loads(system.get("/openapi.json")))
    routes = [Operation(name, partial(_route, path), True) for name, path in paths.items()]
    return [*CALLS, *routes]


def create_samples(system: System) -> None:
    """Create the objects that `PARAMETERS` names, and wait for the worker."""
    eventually(lambda: system.node.http(f"/workers/{WORKER}")[0] == 200, WAIT_S, "the worker")
    system.write(
        "POST", "/users", {"name": SAMPLE, "password": str(uuid.uuid4()), "grants": {"/": "app"}}
    )
    system.write("PUT", f"/caches/%2F/{SAMPLE}/values/{SAMPLE}", {"value": 1})
    entry = {"app": NAME, "task": ECHO, "cron": "0 0 1 1 *", "timezone": "UTC"}
    system.write("PUT", f"/schedule/%2F/{SAMPLE}", entry)


@contextmanager
def _route(path: str, system: System) -> Iterator[Callable[[], object]]:
    if "{message}" in path:
        page = json.loads(system.get(f"/queues/%2F/{BACKLOG}/messages?limit=1"))
        path = path.format(message=page["messages"][0]["id"])
    with system.client.lock(SAMPLE) if path.startswith("/locks") else nullcontext():
        yield lambda: system.get(path)


def _any_waiting(system: System) -> str:
    return task_id(contents.WAITING, random.randrange(system.size.waiting))


def _look_up(system: System) -> None:
    found = json.loads(system.get(f"/tasks/{_any_waiting(system)}"))
    assert found["state"] != "UNKNOWN", found


def poll(system: System) -> None:
    """Read the state of a waiting task."""
    state = system.app.AsyncResult(_any_waiting(system)).state
    assert state == "PENDING", state


@contextmanager
def _poll_many(system: System) -> Iterator[Callable[[], object]]:
    time.sleep(POLL_CHECK_S)  # one poll in this time looks up all the tasks that were polled
    yield lambda: [poll(system) for _ in range(POLLED)]


def read_result(system: System) -> None:
    """Read a stored result."""
    id = task_id(contents.RESULT, random.randrange(system.size.results))
    state = system.app.AsyncResult(id).state
    assert state == "SUCCESS", state


def delay(system: System) -> None:
    """Send a task to the worker."""
    system.app.tasks[ECHO].delay(1)


def _round_trip(system: System) -> None:
    assert system.app.tasks[ECHO].delay(7).get(WAIT_S) == 7


def _list_failures(system: System) -> None:
    assert "LookupError" in system.command("task", "failures")


@contextmanager
def _revoke(system: System) -> Iterator[Callable[[], object]]:
    id = system.app.tasks[ECHO].apply_async((1,), queue=BACKLOG).id

    before = system.client.declare_queue(BACKLOG).messages
    yield lambda: system.app.control.revoke(id)
    assert system.client.declare_queue(BACKLOG).messages == before - 1


@contextmanager
def _retry(system: System) -> Iterator[Callable[[], object]]:
    name, queue, since = "shop.tasks.refund", "refunds", str(int(time.time() * 1000))
    system.client.declare_queue(queue)
    runs = (contents.finish(name, str(uuid.uuid4()), n, fails_in=queue) for n in range(RETRIED))
    contents.send_all(system.node.address, runs)
    yield lambda: system.command("task", "retry", "--task", name, "--since", since, "--yes")
    assert system.client.purge_queue(queue) == RETRIED
    erase_runs(system.client, TaskFilter(task=name))  # so that every size has the same failures


def _plain(name: str, call: Callable[[System], object]) -> Operation:
    return Operation(name, lambda system: nullcontext(partial(call, system)))


CALLS = (
    _plain("look up", _look_up),
    Operation(f"poll {POLLED} tasks", _poll_many),
    _plain("read a result", read_result),
    Operation("revoke", _revoke),
    _plain("task failures", _list_failures),
    Operation("task retry", _retry),
    _plain("delay", delay),
    _plain("delay and get", _round_trip),
)
