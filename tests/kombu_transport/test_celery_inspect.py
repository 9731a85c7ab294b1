"""Tests of every `celery inspect` command against a busy worker."""

import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.kombu_transport.remote import RemoteControl, commands
from tests.support.celery_app import hold, record
from tests.support.celery_worker import lines_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

COUNTDOWN_S = 3600
"""Outlasts all tests, because a task that is due moves from `scheduled` to `reserved`."""


class Load:
    """A workload of one running task, one scheduled task and one id to revoke."""

    def __init__(self, remote: RemoteControl) -> None:
        self.path, self.gate = remote.folder / "load", remote.folder / "gate"
        send, queue = remote.app.send_task, remote.queue
        self.running = send(hold.name, (str(self.path), 1, str(self.gate)), queue=queue).id
        at_once = {"eta_lead": COUNTDOWN_S}
        with remote.app.connection_for_write(transport_options=at_once) as connection:
            options = {"queue": queue, "countdown": COUNTDOWN_S, "connection": connection}
            self.scheduled = send(record.name, (str(self.path), 2), **options).id
        self.revoked = uuid.uuid4().hex
        eventually(lambda: len(lines_of(self.path)) == 1, 20, "a task that runs")

    def end(self) -> None:
        self.gate.touch()
        eventually(lambda: len(lines_of(self.path)) == 2, 20, "the running task to end")


@pytest.fixture(scope="module")
def load(remote: RemoteControl) -> Iterator[Load]:
    load = Load(remote)
    yield load
    load.end()


def ids(requests: list[dict[str, Any]]) -> list[str]:
    return [request.get("request", request)["id"] for request in requests]


INSPECT: dict[str, Callable[[Any, Load, str], bool]] = {
    "active": lambda said, load, _: ids(said) == [load.running],
    "active_queues": lambda said, _, queue: [one["name"] for one in said] == [queue],
    "clock": lambda said, *_: said["clock"] > 0,
    "conf": lambda said, *_: said["worker_pool_restarts"] is True,
    "memdump": lambda said, *_: said is not None,
    "memsample": lambda said, *_: said is not None,
    # objgraph may not be installed. An error reply still shows that the command arrived.
    "objgraph": lambda said, *_: "objgraph" in said["error"] or "filename" in said,
    "ping": lambda said, *_: said == {"ok": "pong"},
    "query_task": lambda said, load, _: said[load.running][0] == "active",
    "registered": lambda said, *_: any(one.startswith(record.name) for one in said),
    "report": lambda said, *_: "transport:raftmq" in said["ok"],
    "reserved": lambda said, *_: said == [],
    "revoked": lambda said, load, _: load.revoked in said,
    "scheduled": lambda said, load, _: ids(said) == [load.scheduled],
    "stats": lambda said, *_: said["broker"]["transport"] == "raftmq",
}


@pytest.mark.parametrize("command", sorted(INSPECT))
def test_inspect_command_returns_expected_reply(
    remote: RemoteControl, load: Load, command: str
) -> None:
    if command == "revoked":
        remote.control("revoke", load.revoked)
    if command == "scheduled":
        eventually(lambda: remote.inspect(command), 10, "something scheduled")
    said = remote.inspect(command, *((load.running,) if command == "query_task" else ()))
    assert INSPECT[command](said, load, remote.queue), said


def test_all_commands_are_tested() -> None:
    assert sorted(INSPECT) == commands("inspect")


def test_status_reports_worker_online(remote: RemoteControl) -> None:
    said = remote.run("status")
    assert f"{remote.node}: OK" in said and "1 node online." in said
