"""Recovers a cluster on its own running nodes, as a two-phase commit.

1. Survey: every node reports its replicas, and the operator confirms.
2. Hold: every node leaves the cluster, and stays out even if it restarts.
3. The command makes a backup from the best replicas, and sends it to every node.
4. Prepare: every node restores it, paused and with a new cluster ID, beside its current data.
5. Commit: every node switches to the new data, keeps the old, and starts.

A failure before step 5 releases the nodes. The command stores no decision: if one node runs with
data that others have only prepared, the next run finishes step 5, and otherwise it starts over.
"""

from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from broker.backup.create import create_backup
from broker.backup.recovery_links import RecoveryLinks
from broker.backup.surviving_disks import DiskSource, Survivors
from broker.config import Config, join_address
from broker.core.cluster.backup import BackupAnswer, BackupRequest
from broker.errors import ConfigError, Unavailable
from broker.server.markers import Marker
from broker.server.recovery import messages as m
from broker.server.recovery.files import WORK, probe_file
from broker.version import __version__

SURVEY_S: Final = 15.0
"""How long a silent node is awaited by the steps that continue without it."""
_RUN_ON_NODE: Final = "run this on a node's machine, with its user and its settings"


class InPlaceRecovery:
    """One run of the command. Its methods raise `RaftMQError` or `OSError` on failure."""

    def __init__(self, config: Config, links: RecoveryLinks) -> None:
        """Survey the nodes in the settings, which changes nothing."""
        self._config, self._links = config, links
        nodes = [peer.id for peer in config.cluster_nodes]
        probe = probe_file(Path(config.data_dir), links.attempt)
        try:
            probe.touch()
        except OSError as error:
            raise ConfigError(
                f"cannot write to {config.data_dir} ({error.strerror}): {_RUN_ON_NODE}"
            ) from error
        try:
            responses = links.ask(dict.fromkeys(nodes, m.Survey()), SURVEY_S)
        finally:
            probe.unlink(missing_ok=True)
        self._reports = {node: each.report for node, each in responses.items() if each.report}
        self._faults = {node: fault for node in nodes if (fault := links.fault(node))}

    def finish_interrupted(self) -> list[str]:
        """Switch the nodes that missed an earlier run's commit, and return their names."""
        for cluster in {each.cluster for each in self._reports.values() if each.cluster}:
            if late := sorted(n for n, each in self._reports.items() if each.prepared == cluster):
                self._reject_clones(late)
                self._links.attempt = cluster
                self._hold(late)
                self.commit(late)
                return late
        return []

    def plan(self) -> Survivors:
        """Return the members' data. Raise `ConfigError` if the recovery must not start."""
        if not any(each.replicas for each in self._reports.values()):
            self._require_responses(self._faults)
            raise ConfigError("no node has any data: mount the volumes, or restore a backup")
        found = Survivors(self._reports)
        if found.has_majority():
            raise ConfigError(self._majority_message())
        members = found.charter.peers()
        listed = {peer.id for peer in self._config.cluster_nodes}
        # The operator checks these addresses, because those on a cloned disk lead to the original.
        if missing := [peer for peer in members if peer.id not in listed]:
            entries = ",".join(f"{p.id}:{join_address(p.host, p.peer_port)}" for p in missing)
            raise ConfigError(
                f"the settings do not list all members: check the addresses in {entries}, and add "
                "them to RAFTMQ_CLUSTER_NODES for this command"
            )
        self._require_responses(peer.id for peer in members)
        reports = {peer.id: self._reports[peer.id] for peer in members}
        if self._config.node_id not in reports:
            raise ConfigError(f"{self._config.node_id} is not a member: run this on another node")
        for node, report in reports.items():
            if report.version != __version__:
                raise ConfigError(f"node {node} runs {report.version}: install {__version__} on it")
        self._reject_clones(reports)
        return Survivors(reports)

    def prepare(self, planned: Survivors, say: Callable[[str], None]) -> None:
        """Have every node store the recovered data, or else release the nodes."""
        nodes, path = list(planned.reports), Path(self._config.data_dir)
        try:
            say("stopping the nodes")
            held = self._hold(nodes)
            if any(each.replicas and not held[n].replicas for n, each in planned.reports.items()):
                raise Unavailable("a node has lost its data since the command started")
            found, file = Survivors(held), path / WORK / "outgoing"
            source = DiskSource(found, {node: partial(self._read, node) for node in nodes})
            losses = found.describe_losses()
            create_backup(source, file, say, losses=losses, settled_ms=found.settled_ms())
            self._send(file, nodes, say)
            file.unlink()
            say("restoring the data on every node")
            peers = (peer for peer in self._config.cluster_nodes if peer.id in nodes)
            places = tuple((peer.id, peer.host, peer.peer_port) for peer in peers)
            new = msgspec.structs.replace(found.charter, cluster=self._links.attempt, nodes=places)
            self._links.require(dict.fromkeys(nodes, m.Prepare(new)))
        except BaseException:
            self._links.ask(dict.fromkeys(nodes, m.Release()), SURVEY_S)
            raise

    def commit(self, nodes: Iterable[str]) -> None:
        """Have prepared nodes switch to the recovered data, and wait until they run."""
        self._links.require(dict.fromkeys(nodes, m.Commit()))

    def _reject_clones(self, nodes: Iterable[str]) -> None:
        """Raise `ConfigError` if the settings may lead to another copy of this cluster."""
        own = self._config.peer(self._config.node_id)
        address = join_address(own.host, own.peer_port)
        self._require_responses([own.id])
        if not self._reports[own.id].sees_probe:
            raise ConfigError(
                f"node {own.id} at {address} does not use {self._config.data_dir}: {_RUN_ON_NODE}"
            )
        for node in nodes:
            report = self._reports[node]
            known = (*report.configured, *(report.charter.nodes if report.charter else ()))
            places = [join_address(host, port) for name, host, port in known if name == own.id]
            if places and address not in places:
                raise ConfigError(
                    f"node {node} expects {own.id} at {places[0]}, not at {address}, so it may "
                    "belong to another copy of this cluster: check RAFTMQ_CLUSTER_NODES, which "
                    "must be the same for this command and the nodes to recover"
                )

    def _majority_message(self) -> str:
        text = "every shard has a majority, so no recovery is needed: see `raftmq status`"
        if held := sorted(node for node, each in self._reports.items() if each.is_held):
            text += (
                f". To cancel the earlier recovery, delete `{Marker.RECOVERY.value}` in the data "
                f"directory of {', '.join(held)}"
            )
        return text

    def _require_responses(self, nodes: Iterable[str]) -> None:
        if faults := [self._faults[node] for node in nodes if node in self._faults]:
            raise ConfigError(
                f"{'; '.join(faults)}. Start every node with version {__version__}, even one whose "
                "data is lost, and run this command with a node's settings (RAFTMQ_ENV_FILE)"
            )

    def _hold(self, nodes: list[str]) -> dict[str, m.NodeReport]:
        responses = self._links.require({n: m.HoldNode(self._reports[n].cluster) for n in nodes})
        return {node: each.report for node, each in responses.items() if each.report}

    def _read(self, node: str, shard: int, request: BackupRequest) -> BackupAnswer:
        data = bytearray()
        while True:
            chunk = self._links.require({node: m.Read(shard, request, len(data))})[node].data
            data += chunk
            if len(chunk) < m.CHUNK_BYTES:
                return msgspec.msgpack.decode(data, type=BackupAnswer)

    def _send(self, file: Path, nodes: list[str], say: Callable[[str], None]) -> None:
        size = file.stat().st_size
        with file.open("rb") as opened:
            for offset in range(0, size, m.CHUNK_BYTES):
                say(f"sending the data to every node: {offset:,} of {size:,} bytes")
                step = m.Write(offset, opened.read(m.CHUNK_BYTES))
                self._links.require(dict.fromkeys(nodes, step))
