"""What happens to processes: killed, or stopped and continued.

kill a client       another one takes its place         stop some        for up to 3 leases
kill a node, or the leader of a shard that they use; it is started again
stop a node, or such a leader                       kill all nodes at once

One thing happens to clients, then one to nodes: so clients stand still while leaders change.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from math import inf
from random import Random
from typing import TypeAlias

from tests.chaos.log import now_ms
from tests.chaos.processes import AnyProcess
from tests.support.cluster import Cluster, ClusterError, ClusterNode

EVERY_S = (0.5, 3.0)
NODE_DOWN_S = (0.2, 4.0)
CLIENT_STOP_S = (0.5, 6.0)
STOPPED = (1, 1, 3, 5)
"""Clients at once."""
READY_S = 20.0
POLL_S = 0.1

Fault: TypeAlias = Callable[[], None]


class Faults:
    """Strikes until it is time to end; then all is mended.

    In the thread that begins processes: the kernel ends them with that one (`die_with_parent`).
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
        """shards: that are used. who: what the clients are called; clients: those that run.
        meanwhile: called all the time."""
        self.counts: Counter[str] = Counter()
        self._cluster, self._shards = cluster, shards
        self._who, self._clients = who, clients
        self._random, self._meanwhile = random, meanwhile
        self._end_ms = 0.0
        self._asleep: list[tuple[float, int]] = []
        """Clients that are stopped: until when, and their process ids."""

    def run(self, end_ms: float) -> None:
        """Until then, by the clock of leases."""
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
        """What can happen to them; twice in the list: twice as often."""
        often = [self._kill_node, self._kill_leader, self._stop_node, self._stop_leader]
        return [*often, *often, self._kill_all]

    def _drawn(self, faults: list[Fault]) -> Iterator[Fault]:
        """In any order, but all of them before one comes again."""
        while True:
            yield from self._random.sample(faults, len(faults))

    def rest(self, seconds: float) -> None:
        """Let so much time pass without any fault."""
        self._end_ms = now_ms() + seconds * 1000
        self._pass((seconds, seconds))

    def _pass(self, between_s: tuple[float, float]) -> None:
        """Let some time pass, unless it is time to end."""
        until_ms = min(self._end_ms, now_ms() + 1000 * self._random.uniform(*between_s))
        while now_ms() < until_ms:
            self._poll()

    def _poll(self) -> None:
        self._wake(now_ms())
        self._meanwhile()
        time.sleep(POLL_S)

    def _wake(self, now: float) -> None:
        """Those clients whose time has come."""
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
        """All that is known of locks is what was on disk."""
        for node in self._cluster.nodes:
            self._cluster.kill(node)
        self.counts["all nodes killed"] += 1
        self._pass(NODE_DOWN_S)
        self._cluster.start()
        self._await_ready()

    def _await_ready(self) -> None:
        """Two that are down would be another trial: nobody gets any lock meanwhile."""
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
