"""Fault injection: kills processes, or suspends and resumes them.

- Clients: kill one, which is then replaced, or suspend several for up to three leases.
- Nodes: kill and restart, or suspend, a random node or the leader of a shard in use; or kill all
  nodes together.

Client and node faults alternate, so that clients are suspended while leaders change.
"""

import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from math import inf
from random import Random

from tests.chaos.log import now_ms
from tests.chaos.processes import AnyProcess
from tests.support.cluster import Cluster, ClusterError, ClusterNode

EVERY_S = (0.5, 3.0)
NODE_DOWN_S = (0.2, 4.0)
CLIENT_STOP_S = (0.5, 6.0)
STOPPED = (1, 1, 3, 5)
"""Possible numbers of clients to suspend together."""
READY_S = 20.0
POLL_S = 0.1

Fault = Callable[[], None]


class Faults:
    """Injects faults until a deadline and leaves all nodes and clients running.

    Use it from the thread that starts the processes, because the kernel kills them when that thread
    exits (`die_with_parent`).
    """

    def __init__(
        self,
        cluster: Cluster,
        shards: list[int],
        who: str,
        clients: Callable[[], list[AnyProcess]],
        random: Random,
        meanwhile: Callable[[], None],
    ) -> None:
        """Initialize the fault injector.

        Args:
            shards: The shards that the workload uses.
            who: The name for the clients in the report.
            clients: Returns the running client processes.
            meanwhile: Called repeatedly while waiting.
        """
        self.counts: Counter[str] = Counter()
        self._cluster, self._shards = cluster, shards
        self._who, self._clients = who, clients
        self._random, self._meanwhile = random, meanwhile
        self._end_ms = 0.0
        self._asleep: list[tuple[float, int]] = []
        """The suspended clients, as (time to resume, process ID)."""

    def run(self, end_ms: float) -> None:
        """Inject faults until `end_ms` on the lease clock."""
        self._end_ms = end_ms
        of_clients = self._drawn([self._kill_client, self._stop_clients, self._stop_clients])
        of_nodes = self._drawn(self._of_nodes())
        while now_ms() < end_ms:
            self._pass(EVERY_S)
            with contextlib.suppress(ClusterError, ProcessLookupError):
                next(of_clients)()
                next(of_nodes)()
        self._wake(inf)

    def _of_nodes(self) -> list[Fault]:
        """Return the node faults. A fault that is listed twice occurs twice as often."""
        often = [self._kill_node, self._kill_leader, self._stop_node, self._stop_leader]
        return [*often, *often, self._kill_all]

    def _drawn(self, faults: list[Fault]) -> Iterator[Fault]:
        """Yield the faults in random order, reshuffling after each full pass."""
        while True:
            yield from self._random.sample(faults, len(faults))

    def rest(self, seconds: float) -> None:
        """Wait for `seconds` without injecting faults."""
        self._end_ms = now_ms() + seconds * 1000
        self._pass((seconds, seconds))

    def _pass(self, between_s: tuple[float, float]) -> None:
        """Wait for a random time within `between_s`, but not past the end of the run."""
        until_ms = min(self._end_ms, now_ms() + 1000 * self._random.uniform(*between_s))
        while now_ms() < until_ms:
            self._poll()

    def _poll(self) -> None:
        self._wake(now_ms())
        self._meanwhile()
        time.sleep(POLL_S)

    def _wake(self, now: float) -> None:
        """Resume the clients whose suspension has ended."""
        for _, pid in [each for each in self._asleep if each[0] <= now]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
        self._asleep = [each for each in self._asleep if each[0] > now]

    # --- clients --------------------------------------------------------------------------

    def _kill_client(self) -> None:
        clients = self._clients()
        if clients:
            self._random.choice(clients).kill()
            self.counts[f"{self._who} killed"] += 1

    def _stop_clients(self) -> None:
        clients = self._clients()
        if not clients:
            return
        for client in self._random.sample(clients, min(len(clients), self._random.choice(STOPPED))):
            os.kill(client.pid, signal.SIGSTOP)
            self.counts[f"{self._who} stopped"] += 1
            until_ms = now_ms() + 1000 * self._random.uniform(*CLIENT_STOP_S)
            self._asleep.append((until_ms, client.pid))

    # --- nodes ----------------------------------------------------------------------------

    def _kill_node(self) -> None:
        self._kill(self._random.choice(self._cluster.nodes), "nodes killed")

    def _kill_leader(self) -> None:
        self._kill(self._leader(), "leaders killed")

    def _stop_node(self) -> None:
        self._stop(self._random.choice(self._cluster.nodes), "nodes stopped")

    def _stop_leader(self) -> None:
        self._stop(self._leader(), "leaders stopped")

    def _leader(self) -> ClusterNode:
        return self._cluster.leader_of(self._random.choice(self._shards))

    def _kill(self, node: ClusterNode, what: str) -> None:
        self._cluster.kill(node)
        self.counts[what] += 1
        self._pass(NODE_DOWN_S)
        self._cluster.restart(node)
        self._await_ready()

    def _kill_all(self) -> None:
        """Kill and restart all nodes, so that only the lock state on disk survives."""
        for node in self._cluster.nodes:
            self._cluster.kill(node)
        self.counts["all nodes killed"] += 1
        self._pass(NODE_DOWN_S)
        self._cluster.start()
        self._await_ready()

    def _await_ready(self) -> None:
        """Wait for all nodes, because a second failed node would prevent any lock grants."""
        deadline = time.monotonic() + READY_S
        while time.monotonic() < deadline:
            if all(node.http("/ready")[0] == 200 for node in self._cluster.nodes):
                return
            self._poll()

    def _stop(self, node: ClusterNode, what: str) -> None:
        self._cluster.pause(node)
        self.counts[what] += 1
        self._pass(NODE_DOWN_S)
        self._cluster.resume(node)
