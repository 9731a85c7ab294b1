"""What a simulated process does before it has an engine: founding a cluster, or joining one.

The classes follow `broker.server.bootstrap` and `broker.server.joining`. Requests and responses
cross the simulated network, so they can be late or lost.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from broker.core.cluster.founders import FounderAgreement, NextStep
from broker.core.cluster.members.data_state import DataState, DataVerdict, decide
from broker.core.cluster.members.identity import JoinAnswer, JoinAsk, founding_identity
from broker.core.cluster.members.own_request import JoinRequest
from broker.errors import ConfigError
from broker.server.bootstrap import ABSENT_S, REQUEST_INTERVAL_S
from broker.server.joining import ASK_S
from broker.server.startup import GRANT_S
from tests.simulation.violation import Violation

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
            node.begin_startup(Joining(node, self.peers, decide(node.examined)))
        elif step is NextStep.BEGIN:
            node.seen["founders that began alone"] += 1
            node.create_directory(self._charter, founds=True)


class Joining:
    """Sends a `JoinRequest`, and creates a directory once it is granted."""

    interval_ms = 1000 * ASK_S

    def __init__(self, node: RepairNode, peers: Iterable[str], verdict: DataVerdict) -> None:
        self._node, self._verdict = node, verdict
        self.peers = list(peers)
        cause, disk = verdict.state.cause, node.new_disk_id()
        self._request = JoinRequest(node.config, (), node.examined, cause, disk)

    @property
    def ask(self) -> JoinAsk:
        return self._request.ask

    def handle_response(self, sender: str, answer: JoinAnswer) -> None:
        node = self._node
        try:
            outcome = self._request.handle_response(answer)
        except ConfigError:
            node.seen["refused starts"] += 1
            node.crash_for(self.interval_ms)  # its supervisor starts it again
            return
        if isinstance(outcome, str):
            return
        if self.ask.rebuild is not None:
            node.seen[f"rebuilds: {self._verdict.state.value}"] += 1
            if self._verdict.state is DataState.EMPTY and node.has_entries():
                raise Violation("only examined data is discarded", f"{node.disk.disk_id!r}")
        node.create_directory(outcome)

    def step(self, waited_ms: float) -> None:
        node = self._node
        if self._verdict.may_resume and waited_ms >= 1000 * GRANT_S:
            node.seen["postponed rebuilds"] += 1
            node.crash()
            node.start()
