"""Distinguishes a peer that has restarted or moved from a second process on a clone of its disk.

    address of a new process     it replaces the current process
    the same, or in settings     once that has disconnected
    in the node list             likewise, or immediately if the current one is elsewhere
    any other                    once that has been silent for `link_lost_ms` since the new appeared

A process that has run beside the current one for `link_lost_ms` never replaces it. A clone with
unchanged settings claims its original's address, but receives nothing there. So only a process that
has been reached at its address can keep out another.

The reasons are in docs/internals/decisions.md.
"""

from dataclasses import dataclass
from typing import Final

from broker.config import split_address
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.members.addresses import PeerAddresses
from broker.core.cluster.peers import RemoteNode
from broker.text.formatting import excerpt
from broker.wire.peers import PeerFrame

PROCESSES_MAX: Final = 256
"""Maximum number of rejected processes to remember. The one that is silent longest is forgotten."""
_ADDRESS_CHARACTERS_MAX: Final = 260


@dataclass(slots=True)
class _Process:
    """A process that claims to be a peer, and has not been accepted."""

    since_ms: int
    is_clone: bool = False


class CloneCheck:
    """Accepts one process per peer, and reports the others in `DataStatus.clones`."""

    def __init__(self, cluster: Cluster, addresses: PeerAddresses) -> None:
        self._cluster, self._addresses = cluster, addresses
        self._rejected: dict[tuple[str, int], _Process] = {}  #: by node and boot ID

    def accepts(self, peer: RemoteNode | None, frame: PeerFrame) -> bool:
        """Return False if a frame may come from a clone of the peer."""
        if peer is None or peer.unlisted:
            return self._accepts_unlisted(frame)
        is_expected = self._addresses.is_expected(peer, frame.endpoint)
        if is_expected and frame.boot == peer.accepted_boot:
            return True
        is_copy = frame.disk == peer.known_disk or frame.incarnation < peer.incarnation
        is_successor = frame.incarnation > peer.incarnation and not is_expected
        if not peer.known_disk or not (is_copy or is_successor):
            return True  # its disk ID decides
        if frame.boot != peer.accepted_boot and not self._may_replace(peer, frame):
            return False
        if not is_expected and (why := self._disputed_writes(peer, frame)):
            advice = f"If {peer.node} has moved, correct --cluster-nodes on the other nodes"
            self._report(frame, f"{why}. {advice}")
            return False
        self._rejected.pop((peer.node, frame.boot), None)
        return True

    def _accepts_unlisted(self, frame: PeerFrame) -> bool:
        """Trust an unknown node's report of lost writes only if no listed node can be asked.

        It may have been added to a clone of the cluster, or to this one after a snapshot was taken.
        """
        cluster = self._cluster
        listed = (each for each in cluster.peers.values() if not each.unlisted)
        if (why := self._missing_writes(frame)) and any(map(cluster.is_connected, listed)):
            self._report(frame, why)
            return False
        return True

    def _may_replace(self, peer: RemoteNode, frame: PeerFrame) -> bool:
        cluster, config = self._cluster, self._cluster.config
        if frame.endpoint in ("", peer.endpoint):
            if not peer.is_reached or frame.is_reached is None:
                return not self._track(frame).is_clone
        elif split_address(frame.endpoint) == peer.listed:
            if frame.is_reached is not False:
                return True
            if not (peer.is_expected or self._track(frame).is_clone):
                return True  # it cannot have been reached, because this node dials the other one
        process = self._track(frame)
        if peer.is_reached is not False and peer.linked_ms > process.since_ms + config.link_lost_ms:
            process.is_clone = True
        if process.is_clone:
            self._report(frame, f"it has run at the same time as {peer.node}")
            return False
        if frame.endpoint == peer.endpoint or self._addresses.is_expected(peer, frame.endpoint):
            # A machine that vanishes resets no connection.
            is_silent = cluster.now_ms - peer.heard_ms >= config.election_ticks * config.tick_ms
            return is_silent or not cluster.is_connected(peer)
        return cluster.now_ms - max(peer.heard_ms, process.since_ms) >= config.link_lost_ms

    def _disputed_writes(self, peer: RemoteNode, frame: PeerFrame) -> str:
        """Return why accepting a frame would have its sender or this node rebuilt, or ""."""
        if why := self._missing_writes(frame):
            return why
        is_new = frame.boot != peer.accepted_boot and frame.disk == peer.known_disk
        if is_new and frame.writes is not None and frame.writes < peer.writes:
            return "it has an old copy of the data directory"
        return ""

    def _missing_writes(self, frame: PeerFrame) -> str:
        head = self._cluster.head
        is_behind = frame.target_disk == head.disk and frame.target_writes > (head.writes or 0)
        return f"it reports writes that {head.node} lacks" if is_behind else ""

    def _track(self, frame: PeerFrame) -> _Process:
        key = frame.sender, frame.boot
        process = self._rejected.pop(key, None) or _Process(self._cluster.now_ms)
        self._rejected[key] = process
        if len(self._rejected) > PROCESSES_MAX:
            del self._rejected[next(iter(self._rejected))]
        return process

    def _report(self, frame: PeerFrame, why: str) -> None:
        cluster, name = self._cluster, frame.sender
        address = excerpt(frame.endpoint, _ADDRESS_CHARACTERS_MAX)
        text = f"a process that claims to be node {name} at {address}, because {why}"
        if name not in cluster.data.clones.current(cluster.now_ms):
            cluster.warn(f"ignoring {text}")
        cluster.data.clones.record(name, text, cluster.now_ms)
