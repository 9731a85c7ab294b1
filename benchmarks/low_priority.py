"""Measures the savings from deferring acknowledgements so that they share entries with commands.

    python -m benchmarks.low_priority [--rate 200] [--seconds 3] [--results]

Two clusters of three real engines with real stores run the same workload, but only one defers
acknowledgements. They run in virtual time, so machine load does not affect batching, and alternate
every 20 virtual milliseconds, so their CPU times are comparable.

The savings are largest at high rates and without results.
"""

import argparse
import socket
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from broker.client.core import ClientCore
from broker.client.queues.deliveries import Delivery
from broker.client.session.calls import Call
from broker.config import Config, Peer
from broker.core.sessions.service import tag_of
from broker.core.shard.opening import voters
from broker.wire.commands import Outcome, Settle
from broker.wire.results import PutResult
from raftlog.store.store import Identity, LmdbStore
from raftlog.write import GroupWrite
from tests.simulation.client import History, SimClient
from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.world import World

QUEUE = "celery"
SHARDS = 8
SLICE_MS = 20
WARM_UP_MS = 6000
TASK_MS = (2, 20)
BODY_BYTES = 700


class Costs:
    """Resource usage of all nodes of a cluster."""

    def __init__(self) -> None:
        self.cpu_ns = self.writes = self.frames = self.tasks = 0
        self.runs = False  #: a measurement is in progress
        self.wire = socket.socketpair()


class Node(SimNode):
    """Node that measures its CPU time, including a send and a receive syscall per peer frame."""

    costs: Costs

    def _begin(self) -> None:
        self._measure(super()._begin)

    def _end(self, boot: int) -> None:
        self._measure(lambda: SimNode._end(self, boot))

    def _measure(self, act: Callable[[], None]) -> None:
        costs = self.costs
        if costs.runs:
            act()
            return
        costs.runs, start = True, time.thread_time_ns()
        act()
        costs.cpu_ns += time.thread_time_ns() - start
        costs.runs = False

    def _write(self, writes: list[GroupWrite]) -> None:
        self.costs.writes += 1
        super()._write(writes)

    def _send_peer(self, target: str, frame: bytes, *, parts: bool = False) -> None:
        self.costs.frames += 1
        one, other = self.costs.wire
        one.send(frame[:BODY_BYTES])
        other.recv(BODY_BYTES)
        super()._send_peer(target, frame, parts=parts)


class Program(SimClient):
    """Client that publishes tasks, or acknowledges each one as it starts, like Celery."""

    costs: Costs
    results = False

    def _publish_some(self) -> None:
        if self.may_publish:
            payload = self._next_payload()
            self.history.published[payload] = QUEUE
            self.core.publish(Call(), "", QUEUE, False, 0, None, payload)
            self._transmit()
        self._publish_later()

    def _next_payload(self) -> bytes:
        return super()._next_payload().ljust(BODY_BYTES, b".")

    def _process(self, core: ClientCore, delivery: Delivery) -> None:
        core.consuming.settle((delivery,), Outcome.ACK)
        self.costs.tasks += 1
        self._transmit()
        if self.results:
            key = f"celery-task-meta-{delivery.message.id}"
            self._world.after(self._chance.uniform(*TASK_MS), lambda: self._store(core, key))

    def _store(self, core: ClientCore, key: str) -> None:
        core.request(Call(), lambda seq: PutResult(seq, key, b"x" * 120))
        self._transmit()


def cluster(folder: Path, given: argparse.Namespace, *, low_priority: bool) -> tuple[World, Costs]:
    """Start and warm up a simulated three-node cluster with its clients."""
    world, costs, nodes = World(seed=5), Costs(), {}
    network = Network(world)
    peers = tuple(Peer(f"n{number}", "sim", number) for number in (1, 2, 3))
    for peer in peers:
        config = Config(
            node_id=peer.id,
            cluster_nodes=peers,
            peer_port=peer.peer_port,
            shards=SHARDS,
            advertise_host=peer.id,
        )
        node = nodes[peer.id] = Node(world, network, config, nodes)
        node.costs = costs
        identity = Identity(config.cluster_id.hex(), peer.id)
        node.disk = LmdbStore.open(folder / peer.id, identity, voters(config), 1 << 30, 64 << 20)
    for node in nodes.values():
        node.start()
        if not low_priority:
            del node.engine._clients.services.before_log[tag_of(Settle)]
    world.run_until(WARM_UP_MS / 2)
    history = History()
    for number in range(6):
        rate = given.rate / 2 if number < 2 else 0
        program = Program(
            f"c{number}",
            world,
            network,
            nodes,
            history,
            queues=[QUEUE],
            publishes_per_s=rate,
            consumes=not rate,
            prefetch=4,
        )
        program.costs, program.results, program.hold_ms = costs, given.results, 1.0
    world.run_until(WARM_UP_MS)
    return world, costs


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.low_priority", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rate", type=float, default=200, help="tasks per second")
    parser.add_argument("--seconds", type=float, default=3, help="duration in virtual time")
    parser.add_argument("--results", action="store_true", help="store a result for each task")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-low-priority-") as name:
        both = {
            who: cluster(Path(name) / who, given, low_priority=who == "wait")
            for who in ("wait", "never wait")
        }
        before = {who: dict(vars(costs)) for who, (_, costs) in both.items()}
        for number in range(int(given.seconds * 1000 / SLICE_MS)):
            for world, _ in list(both.values())[:: 1 if number % 2 else -1]:
                world.run_until(world.now + SLICE_MS)
        for who, (_, costs) in both.items():
            spent = {
                what: getattr(costs, what) - before[who][what]
                for what in ("cpu_ns", "writes", "frames", "tasks")
            }
            tasks = spent["tasks"]
            print(
                f"acknowledgements {who:<11} {spent['cpu_ns'] / 1e3 / tasks:6.0f} us of CPU, "
                f"{spent['writes'] / tasks:.2f} writes and {spent['frames'] / tasks:.2f} frames "
                f"between nodes for each of {tasks} tasks"
            )


if __name__ == "__main__":
    main()
