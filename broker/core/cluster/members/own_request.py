"""A starting node's request to join its cluster or to be rebuilt."""

from collections.abc import Collection
from dataclasses import replace

import msgspec

from broker.config import Config
from broker.core.cluster.members.data_state import Contents
from broker.core.cluster.members.identity import ClusterIdentity, JoinAnswer, JoinAsk
from broker.errors import ConfigError
from broker.wire.peers import Cause, RebuildRequest


def config_from_identity(
    config: Config, charter: ClusterIdentity, given: Collection[str] = ()
) -> Config:
    """Return the node's settings, completed with the values from the cluster identity.

    `given` names the settings that the operator set explicitly.
    """
    charter.check_given({name: getattr(config, name) for name in given})
    own = next((peer for peer in charter.peers() if peer.id == config.node_id), None)
    if own is None:
        raise ConfigError(
            f"node {config.node_id} is not in the cluster's node list: restart this node"
        )
    if own.peer_port != config.peer_port:
        raise ConfigError(
            f"{own.id} was added with peer port {own.peer_port}, but --peer-port is "
            f"{config.peer_port}: set --peer-port {own.peer_port}"
        )
    return replace(
        config,
        cluster_nodes=charter.peers(),
        cluster_name=charter.name,
        shards=charter.shards,
        replication_factor=charter.replication_factor,
        join="",
    )


class JoinRequest:
    """A request to join, which becomes a request to be rebuilt if the cluster knows the name."""

    def __init__(
        self, config: Config, given: Collection[str], found: Contents, cause: Cause, disk: bytes
    ) -> None:
        """Ask for the directory that has `found`. `disk` is a new disk ID, in case of a rebuild."""
        self._config, self._given, self._found = config, given, found
        self._cause, self._disk = cause, disk
        self.ask = JoinAsk(config.node_id, is_outdated=bool(found.outdated))
        self.needs_rebuild = False

    def handle_response(self, answer: JoinAnswer) -> ClusterIdentity | str:
        """Return the cluster identity if the node was admitted, or else why it must wait.

        Raise `ConfigError` if the rejection is final.
        """
        charter, rebuild = answer.charter, self.ask.rebuild
        if charter is not None and rebuild is not None:
            return self._with_own_addresses(charter) if charter.disk == rebuild.disk else ""
        if charter is not None and not self._found.has_store:
            return charter
        charter = charter or (answer.founds if answer.is_known and answer.final else None)
        if charter is not None:
            self.needs_rebuild, fork = True, self._found.kept
            if fork and self._cause not in (Cause.REQUESTED, Cause.EMPTY):
                return (
                    f"it may have the only copy of confirmed tasks ({fork}): save them with "
                    "`raftmq node recover`, or discard them with `raftmq node rebuild`"
                )
            if self._config.no_auto_repair and self._cause is not Cause.REQUESTED:
                return (
                    "it must be rebuilt, but has --no-auto-repair: start it with its current data "
                    "directory, or run `raftmq node rebuild`"
                )
            if rebuild is None:
                self.ask = msgspec.structs.replace(self.ask, rebuild=self._rebuild_request(charter))
            return "it must be rebuilt from the other nodes first"
        if answer.final:
            raise ConfigError(answer.text)
        return answer.text

    def _rebuild_request(self, charter: ClusterIdentity) -> RebuildRequest:
        """Check that the node could start, because a grant retires its previous directory."""
        config_from_identity(self._config, self._with_own_addresses(charter), self._given)
        old_disk = b"" if self._cause is Cause.EMPTY else self._found.disk
        return RebuildRequest(self._cause, self._disk, old_disk)

    def _with_own_addresses(self, charter: ClusterIdentity) -> ClusterIdentity:
        """Prefer the addresses in `--cluster-nodes`, because the node may be on a new machine."""
        if len(self._config.cluster_nodes) == 1:
            return charter
        peers = charter.first_nodes(self._config)
        nodes = tuple((peer.id, peer.host, peer.peer_port) for peer in peers)
        return msgspec.structs.replace(charter, nodes=nodes)
