"""Serves HTTP requests from a fixed node status."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from aiohttp.test_utils import TestClient, TestServer
from prometheus_client.parser import text_string_to_metric_families

from broker.core.cluster.counters import Counters
from broker.core.cluster.members.changes import OK, ChangeResponse
from broker.core.sessions.combined_status import GatheredStatus, NodeReport
from broker.http.app import application
from broker.wire.status import (
    ClusterStatus,
    MemberStatus,
    NodeStatus,
    PeerStatus,
    QueueStatus,
    SessionStatus,
    ShardStatus,
)

STATUS = NodeStatus(
    version="1.0",
    node="n1",
    boot=7,
    cluster="test",
    ready=True,
    reason="",
    peers=[PeerStatus(node="n2", connected=True, last_heard_ms=12, client_address="h:1")],
    shards=[
        ShardStatus(shard=0, role="leader", leader="n1", term=3, commit=9, applied=8, last=10),
        ShardStatus(
            shard=1, role="follower", leader="", term=2, commit=1, applied=1, last=1, departures=6
        ),
    ],
    sessions=[
        SessionStatus(id=5, vhost="/", user="", node="n1", epoch=1, client={}, connected=True),
        SessionStatus(id=6, vhost="/", user="", node="n2", epoch=1, client={}, connected=True),
    ],
    queues=[
        QueueStatus(
            vhost="/",
            name='odd "name"\n',
            shard=1,
            durable=True,
            exclusive=False,
            auto_delete=False,
            ready=4,
            checked_out=2,
            consumers=1,
            scheduled=7,
            parked=3,
            departing=1,
            oldest_age_s=12.5,
            deliver_rate=99.5,
        )
    ],
)
Page = tuple[int, str, bytes]
CLUSTER = ClusterStatus(
    version=3,
    settled=False,
    moving=[1],
    nodes=[
        MemberStatus(
            node="n1",
            address="h:7651",
            state="member",
            known=True,
            connected=True,
            votes=[0, 1, 2],
            learns=[],
        )
    ],
)


@dataclass
class FakeChanges:
    """A fake `MembershipChanges` that returns its verdict after `deaf` unanswered polls."""

    verdict: ChangeResponse = field(default_factory=lambda: ChangeResponse(OK, "so it is"))
    deaf: int = 0
    wishes: list[tuple[Any, ...]] = field(default_factory=list)
    ended: list[int] = field(default_factory=list)

    def begin(self, kind: str, *wish: Any, **options: Any) -> int:
        self.wishes.append((kind, *wish))
        return len(self.wishes)

    def poll(self, number: int) -> ChangeResponse | None:
        self.deaf -= 1
        return self.verdict if self.deaf < 0 else None

    def end(self, number: int) -> None:
        self.ended.append(number)


@dataclass
class View:
    """A fake engine."""

    state: tuple[bool, str] = (True, "")
    shown: NodeStatus = STATUS
    counters: Counters = field(default_factory=Counters)
    in_force: dict[str, int] = field(default_factory=lambda: {"queues_max": 2, "bindings_max": 3})
    operator: FakeChanges = field(default_factory=lambda: FakeChanges())
    deaf: int = 0  #: number of limit changes to drop

    @property
    def changes(self) -> FakeChanges:
        return self.operator

    @property
    def node(self) -> str:
        return self.shown.node

    def gather(
        self, what: str, then: Callable[[GatheredStatus], None], only: tuple[str, str] | None = None
    ) -> None:
        then(GatheredStatus(lambda: self.shown, NodeReport(), self.shown.queues))

    def members(self) -> ClusterStatus:
        return CLUSTER

    def limits(self) -> dict[str, int]:
        return self.in_force

    def change_limits(self, changes: Mapping[str, int]) -> str:
        if not changes.keys() <= self.in_force.keys():
            return "there is no such limit"
        self.deaf -= 1
        if self.deaf < 0:
            self.in_force = self.in_force | dict(changes)
        return ""

    def capture_status(self, then: Callable[[Callable[[], NodeStatus]], None]) -> None:
        then(lambda: self.shown)

    def readiness(self) -> tuple[bool, str]:
        return self.state


def ask(
    view: View,
    path: str,
    method: str = "GET",
    body: bytes | None = None,
    kind: str = "application/json",
) -> Page:
    headers = {} if body is None else {"Content-Type": kind}

    async def one() -> Page:
        async with TestClient(TestServer(application(view))) as client:
            answer = await client.request(method, path, data=body, headers=headers)
            return answer.status, answer.content_type, await answer.read()

    return asyncio.run(one())


def scrape(view: View) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    status, kind, body = ask(view, "/metrics")
    assert (status, kind) == (200, "text/plain")
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(body.decode())
        for sample in family.samples
    }
