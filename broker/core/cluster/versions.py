"""Decides the cluster's feature level, and which versions may run together.

The leader of shard 0 records the level, and the other shards copy it. A new cluster starts at the
level of the founders that are running. It rises once every node is upgraded and none holds the
upgrade.

The features of `OLDEST_PEER` have no gates, so a node must not take part in a cluster that is not
ready for them:

    level in shard 0     situation                        action
    below OLDEST_PEER    a peer is older than that        this node stops, unless all others run
                                                          its version and form a majority
    below OLDEST_PEER    a node holds the upgrade         this node stops
    below OLDEST_PEER    neither                          the level rises
    any other            a peer is below that level       the peer is ignored and asked to stop

A client that is older than `OLDEST_PEER` gets no session.
"""

import re
from collections.abc import Mapping
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.members.data_state import DataState, DataVerdict
from broker.core.cluster.replica_moves import majority
from broker.core.shard.shard import Shard
from broker.errors import ConfigError
from broker.wire.base import FeaturesReach, SetLimits, UpgradeFinalize
from broker.wire.features import NEWEST, OLDEST_PEER
from broker.wire.peers import PeerFrame

_VERSION: Final = re.compile(r"[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}")


def raise_level(cluster: Cluster, shard: Shard) -> None:
    """Propose the cluster's feature level to a shard that this node leads, if it is behind."""
    zero = cluster.shard_zero
    level = max(zero.machine.features, OLDEST_PEER)
    if shard is zero and not zero.machine.limits_index:  # the cluster is being created
        level = min([NEWEST, *(peer.features for peer in cluster.peers.values() if peer.features)])
    elif shard is zero and not (cluster.holds_upgrade or cluster.outdated_node(NEWEST)):
        level = NEWEST
    if shard.machine.features < level:
        shard.submit(UpgradeFinalize(int(level)))


class VersionCheck:
    """Checks this node's data and its peers' versions against the table above."""

    def __init__(self, cluster: Cluster) -> None:
        """Raise `ConfigError` if the node is set to allow a rollback that would be impossible."""
        self._cluster = cluster
        self._logged = _logged_level(cluster.shard_zero)
        self._has_older_data = self._logged is not None and self._logged < OLDEST_PEER
        self._heard: dict[str, int] = {cluster.node: NEWEST}  #: the level of each listed node
        self._first_heard_ms: int | None = None
        if self._has_older_data and cluster.config.hold_upgrades:
            raise ConfigError(_held_message(cluster.node))

    @property
    def level(self) -> int:
        """The level below which a peer is outdated, or 0 if the cluster is below `OLDEST_PEER`."""
        applied = self._cluster.shard_zero.machine.features
        if applied >= OLDEST_PEER:
            return applied
        return OLDEST_PEER if (self._logged or 0) >= OLDEST_PEER else 0

    def may_take_part(self, frame: PeerFrame) -> bool:
        """Return whether to accept a peer's frame while `level` is 0, or else stop this node.

        A node with older data first waits for all running peers. Otherwise it could be elected, and
        write entries that a peer whose version is still unknown would misread.
        """
        cluster, name = self._cluster, frame.sender
        listed = {node.name: node for node in cluster.placement.listed_nodes()}
        if name in listed:
            self._heard[name] = frame.features
        # A node that started empty has caught up once it has applied its own registration.
        is_registered = cluster.node in listed and bool(listed[cluster.node].disk)
        is_held = frame.holds_upgrade and frame.features == OLDEST_PEER
        if is_held and (self._has_older_data or is_registered):
            cluster.data.verdict = DataVerdict(DataState.UNSUPPORTED, _held_message(name))
        if self._first_heard_ms is None:
            self._first_heard_ms = cluster.now_ms
        is_early = cluster.now_ms - self._first_heard_ms < cluster.config.link_lost_ms
        if not is_early or listed.keys() <= self._heard.keys():
            self._stop_beside_older_peer(len(listed))
        elif self._has_older_data:
            return False
        return frame.features >= OLDEST_PEER and cluster.data.verdict is None

    def _stop_beside_older_peer(self, nodes: int) -> None:
        """Stop unless older peers can be left behind. An `OLDEST_PEER` would replicate to them."""
        older = [name for name, level in self._heard.items() if level < OLDEST_PEER]
        is_minority = len(self._heard) - len(older) < majority(nodes)
        if older and (is_minority or OLDEST_PEER in self._heard.values()):
            self._cluster.data.verdict = DataVerdict(
                DataState.UNSUPPORTED, _older_peer_message(older[0])
            )


def _logged_level(zero: Shard) -> int | None:
    """Return the level in the checkpoint and log of shard 0, or None if the cluster is new.

    Entries need not be known to be committed: a level is proposed only if the nodes support it.
    """
    level, exists = zero.machine.features, zero.machine.limits_index > 0
    commands = zero.unapplied_commands()
    while level < OLDEST_PEER and (command := next(commands, None)) is not None:
        exists = exists or isinstance(command, SetLimits)
        if isinstance(command, FeaturesReach):
            level = max(level, command.features)
    return level if exists or level else None


def outdated_client_error(client: Mapping[str, str]) -> str:
    """Return an error if a client's properties name a release before `OLDEST_PEER`, otherwise "".

    `Hello` has no feature level, but every release sends its product and version. Other products
    number their versions differently, so they are served.
    """
    if client.get("product") != "raftmq":
        return ""
    found, oldest = _VERSION.match(client.get("version", "")), OLDEST_PEER.version
    if found is None or _numbers(found[0]) >= _numbers(oldest):
        return ""
    return (
        f"this client has RaftMQ {found[0]}, which the cluster no longer serves: install RaftMQ "
        f"{oldest} or later in the client's environment; see `raftmq manual upgrades`"
    )


def _numbers(version: str) -> list[int]:
    return [int(each) for each in version.split(".")]


def outdated_message(name: str) -> str:
    """Return the message for a node that is below the cluster's level."""
    return (
        f"node {name} runs an earlier version of RaftMQ than the cluster requires: install the "
        "version of the other nodes, and start it again with the same data directory"
    )


def _older_peer_message(name: str) -> str:
    oldest = OLDEST_PEER.version
    return (
        f"node {name} runs a version of RaftMQ before {oldest}, which cannot run beside this one. "
        f"Either upgrade all nodes to {oldest} first, including this one, which needs no downtime, "
        f"or stop all nodes and then start this version. Clients need {oldest} or later too; see "
        "`raftmq manual upgrades`"
    )


def _held_message(name: str) -> str:
    oldest = OLDEST_PEER.version
    return (
        f"node {name} has --hold-upgrades, but this node's data is from before a finalized upgrade "
        f"to {oldest}, and this version cannot be rolled back that far. Either upgrade all nodes "
        f"to {oldest} and run `raftmq cluster finalize` first, or stop all nodes and then start "
        "this version without the setting; see `raftmq manual upgrades`"
    )
