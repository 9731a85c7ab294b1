"""What a simulated process does before it has an engine: founding a cluster, or joining one.

The classes follow `broker.server.bootstrap` and `broker.server.joining`. Requests and responses
cross the simulated network, so they can be late or lost.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from broker.cluster.founders import FounderAgreement, NextStep
from broker.cluster.members.identity import JoinAnswer, JoinAsk, founding_identity
from broker.server.bootstrap import ABSENT_S, REQUEST_INTERVAL_S
from broker.server.joining import ASK_S
from broker.server.startup import GRANT_S
from broker.wire.peers import Cause, RebuildRequest

if TYPE_CHECKING:
    from tests.simulation.repair.node import RepairNode


class Founding:
    """An empty founder, which begins alone unless it learns that the cluster exists."""

    interval_ms = 1000 * REQUEST_INTERVAL_S

    def __init__(self, node: RepairNode) -> None:
        self._node, self._charter = node, founding_identity(node.config)
        self._agreement = FounderAgreement(node.name, self._charter)
        self.peers = [peer.id for peer in node.config.cluster_nodes]
        self.ask = JoinAsk(node.name, self._charter)

    def handle_response(self, sender: str, answer: JoinAnswer) -> None:
        self._agreement.record_response(sender, answer)

    def step(self, waited_ms: float) -> None:
        node, step = self._node, self._agreement.next_step(is_late=waited_ms > 1000 * ABSENT_S)
        if step is NextStep.JOIN:
            node.begin_startup(Joining(node, self.peers, Cause.EMPTY))
        elif step is NextStep.BEGIN:
            node.seen["founders that began alone"] += 1
            node.create_directory(self._charter, founds=True)


class Joining:
    """A request to join, which becomes a request to be rebuilt if the cluster knows the name."""

    interval_ms = 1000 * ASK_S

    def __init__(
        self, node: RepairNode, peers: Iterable[str], cause: Cause, *, may_resume: bool = False
    ) -> None:
        self._node, self._cause, self._may_resume = node, cause, may_resume
        self.peers = list(peers)
        self.ask = JoinAsk(node.name)

    def handle_response(self, sender: str, answer: JoinAnswer) -> None:
        node, charter, rebuild = self._node, answer.charter, self.ask.rebuild
        if charter is not None and rebuild is not None:
            if charter.disk == rebuild.disk:
                node.seen[f"rebuilds: {self._cause.value}"] += 1
                node.create_directory(charter)
        elif charter is not None and node.directory is None:
            node.create_directory(charter)
        elif charter is not None or (answer.is_known and answer.final):
            if rebuild is None:
                old_disk = b"" if self._cause is Cause.EMPTY else node.disk.disk_id
                request = RebuildRequest(self._cause, node.new_disk_id(), old_disk)
                self.ask = JoinAsk(node.name, rebuild=request)
        elif answer.final:
            node.seen["refused starts"] += 1
            node.crash_for(self.interval_ms)  # its supervisor starts it again

    def step(self, waited_ms: float) -> None:
        node = self._node
        if node.directory and node.directory.is_requested and self._cause is not Cause.REQUESTED:
            self._cause, self.ask = Cause.REQUESTED, JoinAsk(node.name)
        if self._may_resume and waited_ms >= 1000 * GRANT_S:
            node.seen["postponed rebuilds"] += 1
            node.startup = None
            node.start()
