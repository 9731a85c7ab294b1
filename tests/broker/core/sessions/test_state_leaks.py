"""Tests that ended sessions leave no state behind in any object that a node holds.

The test walks every object reachable from an engine and compares the state machines' checkpoints,
so it also finds leaks in components that it does not name.
"""

from collections import Counter, deque
from typing import Any

import msgspec
import pytest

from broker import protocol as p
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard import ended_sessions
from broker.core.shard.contract import MachineState
from broker.server.engine import Engine
from broker.services.queues.checkpoint import QueueState
from tests.broker.three_nodes import NODES, ThreeNodes
from tests.support.long_variants import long_cases

GRACE_MS = 2_000
AT_A_TIME = 20
WARM_UP = 60
SESSIONS = 100

# Skip the log and pending disk writes, which are bounded by checkpoints, not by sessions.
_LOG = ("_store", "raft", "storage", "storages", "_batches")


@pytest.fixture(autouse=True)
def few_ended_sessions(monkeypatch):
    """Let the warm-up reach the limit of the lost sessions that a shard remembers."""
    monkeypatch.setattr(ended_sessions, "SESSIONS_MAX", 5)


def hello(number: int) -> p.Hello:
    return p.Hello(p.VERSION, 0, b"token %10d" % number, "/", "guest", {}, GRACE_MS, {})


def worker_of(number: int) -> list[p.AnyOperation]:
    """Return a Celery worker's and inspector's setup of mailbox, reply and event queues."""
    mailbox, replies, events = (f"{kind}-{number}" for kind in ("mailbox", "replies", "events"))
    private: dict[str, Any] = {"exclusive": True, "auto_delete": True, "durable": False}
    return [
        p.Describe(1, {"slots": 8, "number": number}),
        p.DeclareExchange(2, "celery.pidbox", "fanout", durable=False),
        p.DeclareExchange(3, "reply.celery.pidbox", "direct", durable=False),
        p.DeclareExchange(4, "celeryev", "topic"),
        p.DeclareQueue(5, mailbox, arguments={"x-expires": 10_000}, **private),
        p.DeclareQueue(6, replies, arguments={"x-expires": 10_000}, **private),
        p.DeclareQueue(7, events, arguments={"x-message-ttl": 5_000}, **private),
        p.BindQueue(8, mailbox, "celery.pidbox", ""),
        p.BindQueue(9, replies, "reply.celery.pidbox", replies),
        p.BindQueue(10, events, "celeryev", "worker.#"),
        p.Consume(11, 1, mailbox, 1000),
        p.Consume(12, 2, replies, 10),
        p.Consume(13, 3, "work", 1),
    ]


def talk_of(number: int) -> list[p.AnyOperation]:
    """Return operations that broadcast, reply, send an event, and publish and fetch a task."""
    return [
        p.Publish(20, "celery.pidbox", "", False, 0, None, b"ping"),
        p.Publish(21, "reply.celery.pidbox", f"replies-{number}", False, 0, None, b"pong"),
        p.Publish(22, "celeryev", "worker.heartbeat", False, 0, None, b"beat"),
        p.Publish(23, "", "work", False, 0, None, b"task"),
        p.FetchMessage(24, "work"),
        p.Inspect(25, "queues"),
    ]


class ClientFleet:
    """Many clients with distinct identities, spread over all nodes."""

    def __init__(self, three_nodes: ThreeNodes) -> None:
        self.three_nodes = three_nodes
        self.floor: dict[bytes, int] = {}
        self.told: Counter[type] = Counter()
        three_nodes.on_client = self._hear

    def _hear(self, node: str, identity: bytes, answers: list[p.AnyAnswer]) -> None:
        self.told.update(map(type, answers))

    def send(self, number: int, *operations: p.AnyOperation) -> None:
        self.three_nodes.send_as(NODES[number % 3], b"client %d" % number, *operations)

    def come_and_go(self, numbers: range) -> None:
        """Connect the clients; half then close cleanly and the rest lose their connections."""
        for first in range(numbers.start, numbers.stop, AT_A_TIME):
            here = range(first, min(first + AT_A_TIME, numbers.stop))
            for number in here:
                self.send(number, hello(number))
            self.three_nodes.run(2)
            for number in here:
                self.send(number, *worker_of(number))
            self.three_nodes.run(2)
            for number in here:
                self.send(number, *talk_of(number))
            self.three_nodes.run(2)
            for number in here[::2]:
                self.send(number, p.Goodbye())
            for number in here[1::2]:
                self.three_nodes.lose(NODES[number % 3], b"client %d" % number)
            self.three_nodes.run(2)


def sizes(root: object) -> Counter[str]:
    """Return the sizes of all containers reachable from `root`, keyed by attribute path."""
    found: Counter[str] = Counter()
    seen: set[int] = set()
    left: deque[tuple[str, object]] = deque([("", root)])
    while left:
        path, value = left.popleft()
        if id(value) in seen or value is None or isinstance(value, str | bytes | int | float):
            continue
        seen.add(id(value))
        if isinstance(value, dict):
            found[path] += len(value)
            left.extend((path + "{}", each) for each in (*value.keys(), *value.values()))
        elif isinstance(value, list | tuple | set | frozenset | deque):
            found[path] += len(value)
            left.extend((path + "[]", each) for each in value)
        elif type(value).__module__.startswith(("broker.", "raftlog.")):
            for name in _attributes(value):
                if name not in _LOG:
                    left.append((f"{path}.{name}", getattr(value, name, None)))
    return found


def _attributes(value: object) -> list[str]:
    slots = [name for kind in type(value).__mro__ for name in getattr(kind, "__slots__", ())]
    return [*getattr(value, "__dict__", ()), *slots]


def contents(engine: Engine) -> dict[int, list[object]]:
    """Return the state of a node's state machines as stored in their checkpoints."""
    machines = {number: shard.machine for number, shard in engine.shards.items()}
    machines[p.MEMORY_SHARD] = engine._cluster.memory.machine
    found: dict[int, list[object]] = {}
    for number, machine in machines.items():
        state = msgspec.msgpack.decode(machine.snapshot(), type=MachineState)
        # Ignore the responses remembered for the test's own session.
        sessions = [
            msgspec.structs.replace(each, floor=0, done=[], answers=[]) for each in state.sessions
        ]
        topology = msgspec.structs.replace(
            machine[MetadataMachine].topology.state(), version=0
        )  # `version` counts changes
        queues = [
            msgspec.structs.replace(each, touched_ms=0)
            for each in msgspec.msgpack.decode(state.queues, type=list[QueueState])
        ]
        found[number] = [queues, sessions, topology, bytes(state.registry)]
    return found


@pytest.fixture
def three_nodes() -> ThreeNodes:
    three_nodes = ThreeNodes(shards=3)
    three_nodes.send(p.Hello(p.VERSION, 0, b"a secret token!!", "/", "guest", {}, 600_000, {}))
    three_nodes.send(p.DeclareQueue(1, "work"))
    three_nodes.run(5)
    return three_nodes


def settled(three_nodes: ThreeNodes) -> None:
    """Run until all sessions except the test's own have ended and been cleaned up."""
    three_nodes.run_until(
        lambda: all(len(engine.status().sessions) == 1 for engine in three_nodes.engines.values()),
        ticks=2_000,
    )
    three_nodes.send(p.PurgeQueue(10_000 + three_nodes.now_ms, "work"))
    three_nodes.run(200)


@pytest.mark.slow
@pytest.mark.parametrize("sessions", [SESSIONS, *long_cases([1000])])
def test_many_workers_and_inspectors_leak_no_state(three_nodes: ThreeNodes, sessions: int) -> None:
    fleet = ClientFleet(three_nodes)
    fleet.come_and_go(range(WARM_UP))
    assert (
        max(len(engine.status().queues) for engine in three_nodes.engines.values()) >= 2 * AT_A_TIME
    )
    settled(three_nodes)
    before = {name: sizes(engine) for name, engine in three_nodes.engines.items()}
    states = {name: contents(three_nodes.engines[name]) for name in NODES}

    fleet.come_and_go(range(WARM_UP, WARM_UP + sessions))
    settled(three_nodes)
    assert fleet.told[p.Welcome] == WARM_UP + sessions
    assert fleet.told[p.MessageDelivery] > 5 * sessions, "clients received the broadcasts"
    assert fleet.told[p.RefusedAnswer] == 0
    for name, engine in three_nodes.engines.items():
        assert [queue.name for queue in engine.status().queues] == ["work"]
        after = sizes(engine)
        grown = {
            path: (before[name][path], size)
            for path, size in after.items()
            if size > before[name][path] + AT_A_TIME
        }
        assert not grown, name
        assert contents(three_nodes.engines[name]) == states[name]
