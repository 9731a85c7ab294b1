"""Tests that a node calls a service only for the hooks and commands that it declares."""

from typing import Any

import pytest

from broker import protocol as p
from broker.core.sessions.service import Host, Service, Services
from broker.core.shard.applied_entry import AppliedEntry
from broker.server import engine
from broker.server.services import SERVICES
from broker.wire.commands import Enqueue, SessionDown
from tests.broker.three_nodes import NODES, ThreeNodes, hello, service_of


class Idle(Service):
    """Service that overrides no hooks."""

    def __init__(self, host: Host) -> None:
        pass


class Counting(Service):
    """Additional service that counts the calls it receives."""

    commands = (Enqueue, SessionDown)

    def __init__(self, host: Host) -> None:
        self.published = self.led = self.ticks = 0

    def after_log(self, entry: AppliedEntry, command: Any) -> None:
        self.published += type(command) is Enqueue

    def lead(self, shard: Any) -> None:
        self.led += 1

    def tick(self) -> None:
        self.ticks += 1


def test_node_skips_hooks_that_service_does_not_override() -> None:
    services = Services([Idle(None)])  # type: ignore[arg-type]
    listed = {name: value for name, value in vars(services).items() if name != "all"}
    assert listed, "no hook lists were found"
    assert not any(listed.values()), listed


def test_two_services_cannot_claim_same_operation() -> None:
    class Other(Idle):
        operations = (p.Publish,)

    with pytest.raises(AssertionError, match="Publish"):
        Services([Other(None), Other(None)])  # type: ignore[arg-type]


def test_registered_service_receives_hook_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "SERVICES", (*SERVICES, Counting))
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    three_nodes.send(*(p.Publish(seq, "", "q", False, 0, None, b"x") for seq in range(2, 7)))
    counting = {name: service_of(three_nodes.engines[name], Counting) for name in NODES}
    assert {name: each.published for name, each in counting.items() if each.published} == {
        three_nodes.leader_of(1): 5
    }
    assert sum(each.led for each in counting.values()) == 2, "each shard has one leader"
    assert all(each.ticks for each in counting.values())
