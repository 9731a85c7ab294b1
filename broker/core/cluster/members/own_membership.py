"""Decides whether this node is no longer a member of the cluster and must stop.

Peers signal this with a `Dismissed` record or by addressing a frame to a different disk ID (the ID
of a node's data directory). A single frame never stops a node, regardless of its sender. The
outcome depends on this node's own replica of the node list:

- If the list has a different disk ID for this node, the node stops.
- If the list has this node's disk ID, the peers are mistaken, unless they report that this
  very disk was removed or replaced since. Such a report is confirmed as in the next case.
- If the list has no disk ID for this node, the node stops once a majority of its peers dismiss it.
  It also stops if a minority keeps dismissing it for `CONFIRM_DISMISSAL_MS` and there is no leader.

A node whose disk ID is disputed ignores everything but dismissals until the dispute is resolved.
Peers may be relying on data from its lost disk, so it must not vote or acknowledge anything.
"""

from dataclasses import dataclass

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.members.data_state import DataState, DataVerdict
from broker.core.cluster.replica_moves import majority
from broker.wire.peers import Dismissed, PeerFrame

REMOVED_CODE = 0
"""Exit code of a removed node. This is a normal exit, and the node should not be restarted."""
WIPED_CODE = 2
"""Exit code of a node with an unexpected data directory, which requires operator action."""
REBUILD_CODE = 3
"""Not an exit code: the node stops in order to be rebuilt, and its process continues."""

CONFIRM_DISMISSAL_MS = 10_000
ANY_BOOT = 0
"""Placeholder for a peer's boot ID in `OwnMembership._disputes`.

It matches no real boot ID, so the dispute ends only when this node's disk ID is confirmed.
"""


@dataclass(slots=True)
class _MembershipReport:
    """One peer's claim that this node is not a member."""

    code: int
    since_ms: int
    last_ms: int


class OwnMembership:
    """Collects peers' claims that this node is not a member, and stops it once confirmed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reports: dict[str, _MembershipReport] = {}
        self._disputes: dict[str, int] = {}
        """Peers that expect this node to have a different disk ID, each mapped to its boot ID."""

    def is_for_this_disk(self, frame: PeerFrame) -> bool:
        """Return whether to accept a frame, based on the disk ID that it is addressed to.

        All frames are rejected while a peer disputes this node's disk ID.
        """
        disk = self._cluster.head.disk
        if frame.target_disk == disk or self._is_registered():
            self._disputes.clear()
            if frame.target_disk in (b"", disk):
                return True
            self._cluster.report_malformed(
                f"dropped a frame from {frame.sender[:64]!r} because the frame is addressed to a "
                "different data directory"
            )
            self._handle_dismissals(frame)
            return False
        if frame.target_disk:
            self._record_dispute(frame.sender, frame.boot)
            self._record_report(
                frame.sender, WIPED_CODE, wrong_directory_message(self._cluster.node)
            )
        elif self._disputes.get(frame.sender) == frame.boot:
            # The node list never drops a disk ID, so the sender's earlier claim was a mistake.
            del self._disputes[frame.sender]
        elif self._disputes:
            # A peer that has restarted since this node's removal no longer sends the old disk ID,
            # so only its `Dismissed` record can stop this node.
            self._handle_dismissals(frame)
        return not self._disputes

    def handle_other_cluster(self, frame: PeerFrame) -> None:
        """Stop an empty founder if its peers have had a node of its name under another cluster ID.

        A restored or grown cluster's ID is not the one that a founder derives from its settings.
        """
        cluster = self._cluster
        if frame.target == cluster.node and frame.target_disk and not cluster.exists():
            self._record_report(frame.sender, WIPED_CODE, wrong_directory_message(cluster.node))

    def agrees_on_first_voters(self, frame: PeerFrame) -> bool:
        """Return False if this is an empty founder with another factor than a frame's sender.

        Such a node started while its peers were unreachable. Its groups have the wrong voters, so
        it must be rebuilt if the others have created the cluster.
        """
        cluster = self._cluster
        if frame.founding_factor in (0, cluster.placement.founding_factor) or cluster.exists():
            return True
        if cluster.raft_id not in cluster.shard_zero.raft.membership.voters:
            return True  # it receives its groups from their leaders
        if frame.topology:
            self._record_report(frame.sender, WIPED_CODE, wrong_directory_message(cluster.node))
        return False

    def _handle_dismissals(self, frame: PeerFrame) -> None:
        for record in frame.records:
            if isinstance(record, Dismissed):
                self.handle_dismissal(frame.sender, record)

    def handle_dismissal(self, sender: str, record: Dismissed) -> None:
        """Process a peer's notice that this node was removed or has the wrong data directory."""
        if record.disk != self._cluster.head.disk:
            return  # addressed to another process that used this name
        if record.code not in (REMOVED_CODE, REBUILD_CODE):
            if self._is_registered():
                return
            self._record_dispute(sender, ANY_BOOT)
        self._record_report(sender, record.code, record.text)

    def _is_registered(self) -> bool:
        """Return whether the node list has recorded this node's disk ID."""
        if self._cluster.head.incarnation:
            return True  # before the directory was created
        own = self._cluster.members.get(self._cluster.node)
        return own is not None and own.disk == self._cluster.head.disk

    def _record_dispute(self, sender: str, boot: int) -> None:
        if not self._disputes:
            self._cluster.report_malformed(
                f"node {self._cluster.node} is temporarily ignoring its peers because node "
                f"{sender[:64]!r} expects it to have a different data directory"
            )
            self._disputes[sender] = boot
        elif sender in self._disputes or sender in self._others():
            self._disputes[sender] = boot

    def _record_report(self, sender: str, code: int, text: str) -> None:
        """Record a peer's claim, and stop this node if there is enough evidence."""
        cluster, others = self._cluster, self._others()
        if sender not in others:
            return
        now_ms, lately_ms = cluster.now_ms, cluster.now_ms - cluster.config.link_lost_ms
        voice = self._reports.get(sender)
        if voice is None or voice.code != code or voice.last_ms < lately_ms:
            voice = self._reports[sender] = _MembershipReport(code, now_ms, now_ms)
        voice.last_ms = now_ms
        same = [
            other
            for other in self._reports.values()
            if other.code == code and other.last_ms >= lately_ms
        ]
        is_sure = (
            now_ms - voice.since_ms >= CONFIRM_DISMISSAL_MS and not cluster.shard_zero.raft.leader
        )
        if len(same) >= majority(len(others)) or is_sure:
            cluster.data.verdict = self._verdict(code, text)

    def _verdict(self, code: int, text: str) -> DataVerdict:
        if code == WIPED_CODE and self._cluster.is_blank():
            return DataVerdict(DataState.EMPTY, "the data directory is empty")
        states = {REMOVED_CODE: DataState.REMOVED, REBUILD_CODE: DataState.REPLACED}
        return DataVerdict(states.get(code, DataState.UNKNOWN), text)

    def _others(self) -> set[str]:
        """Return the names of the other nodes in the local node list."""
        return {node.name for node in self._cluster.placement.listed_nodes()} - {self._cluster.node}


def removed_message(name: str) -> str:
    """Return the message for a node that was removed."""
    return (
        f"node {name} was removed from the cluster; you can delete its data directory. To use "
        f"the name again, run `raftmq cluster add {name} HOST:PEERPORT`"
    )


def replaced_message(name: str) -> str:
    """Return the message for a node that was started with the directory of a predecessor."""
    return f"the cluster has replaced this data directory of node {name}"


def wrong_directory_message(name: str) -> str:
    """Return the message for a node that has an unexpected data directory."""
    return (
        f"node {name} is not using the data directory that is registered with the cluster, so its "
        "votes and acknowledgements do not count. Start the node with its original directory. If "
        "that directory is lost, start it with an empty one and the version of the other nodes"
    )
