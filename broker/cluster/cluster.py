"""The cluster as one node sees it: its peers, its shards, and where each shard's copies belong."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from broker.cluster.counters import Counters, MalformedFrames
from broker.cluster.disk_speed import DiskSpeed
from broker.cluster.leaders import Leaders
from broker.cluster.peers import Head, RemoteNode
from broker.cluster.pressure import Known, Pressure
from broker.cluster.replica_moves import Target
from broker.config import Config, Peer, join_address, raft_id
from broker.metadata.machine import MetadataMachine
from broker.metadata.nodes import NodeRecord, NodeState
from broker.protocol import MEMORY_SHARD
from broker.shard.memory import MemoryShard
from broker.shard.shard import Shard
from broker.wire.commands import FeaturesReach, decode, encode
from broker.wire.features import NEVER_HELD, NEWEST, Feature
from broker.wire.placement import replicas_of, succession, zoned_placement
from broker.wire.plans import TOPOLOGY, Place
from broker.wire.pressure import Gauge
from raftlog.node import RawNode
from raftlog.ready import Role

NOT_FINALIZED = "the upgrade is not finalized: run `raftmq cluster finalize` first"
REACH_AGAIN_MS = 1000
STALLED_BYTES_MAX = 1 << 20
"""Nodes repeat their own commands. A leader whose disk has stalled keeps so much of them."""


class Kept(NamedTuple):
    """The nodes that keep a group, as the group's leader has reported them."""

    term: int
    version: int
    """Version of the list of nodes that the group has reached; 0: the group is still moving."""
    voters: tuple[int, ...]
    learners: tuple[int, ...]


class Cluster:
    """Knows the shards, the peers, the leaders and the time, and sends commands to their place."""

    def __init__(
        self,
        config: Config,
        *,
        boot: int,
        now_ms: int,
        shards: dict[int, Shard],
        memory: MemoryShard,
        leaders: Leaders,
        log: Callable[[str], None],
        detail: Callable[[str], None] = lambda text: None,
        id: bytes = b"",
        disk: bytes = b"",
        first_nodes: Sequence[Peer] = (),
    ) -> None:
        """shards: those that this node keeps. Shard 0 is always one of them.

        memory: keeps the memory queues of this node's sessions.

        id: the cluster's id; b"": the id that follows from the founding nodes in `config`.

        disk: the id of this node's disk.

        first_nodes: with which the cluster was created; (): those in `config`.
        """
        self.config = config
        self.id = id or config.cluster_id
        self.node = config.node_id
        self.address = config.client_address  #: sent with every frame to a peer
        self.boot = boot
        self.now_ms = now_ms  #: never goes back, so durations are measured by it
        self.ticks = 0  #: number of ticks since the start
        self.passed = 1  #: those of them since the last call of `Engine.tick`
        self.low_priority = False  #: some shard has work that waits for `Engine.flush`
        self.deferred: dict[Callable[[], None], None] = {}  #: what `defer` has put off, in order
        self.idle = False
        """The node had nothing to do, and since then nothing has come except `appended`."""
        self.appended: dict[int, Shard] = {}  #: see `ShortTurns`
        self.unix_ms = 0  #: time of day for the current turn, see `Clock`
        self.clock_ms = 0  #: time of day by this node's own clock
        self.clocks_told: list[RemoteNode] = []
        """Peers that have told their time since this node last looked at its clock."""
        self.log, self.detail = log, detail
        self.counters = Counters()
        self._malformed = MalformedFrames(self.counters, log)
        self.shards = shards
        self.memory = memory
        self.leaders = leaders
        self.peers: dict[
            str, RemoteNode
        ] = {}  #: the other nodes in the list of nodes; see `NodeList`
        self.names: dict[int, str] = {}
        """By Raft id: the names of all nodes that there have ever been."""
        self.unheard: list[str] = []  #: nodes whose own link brings this node no frames
        self.detours: dict[str, str] = {}  #: node -> the node that passes on frames for it
        self.unreached = False
        """This node hears the leader of shard 0, but the leader does not hear this node."""
        self.kept: dict[int, Kept] = {}  #: by shard
        self.leaving = False  #: this node is about to stop, and hands over the shards that it leads
        self.isolated = False
        """This node hears no leader of shard 0, and hands over the shards that it leads."""
        self.disk_speed = DiskSpeed(config.write_thread_us)
        self.after_write: list[Callable[[], None]] = []
        """What must not be done while a thread waits for a write, and waits for its end."""
        self.crowded = False  #: many clients wait to be let in here; see `GraceClock`
        self.pressure = Pressure(self.node)
        self.unsent_bytes: Callable[[], dict[bytes | str, int]] = dict
        """Returns the bytes in the buffers of connections, by client identity or peer name."""
        self.dismissed: tuple[int, str] | None = None
        """If this node is to stop: (exit code, reason)."""
        self.shard_zero = shards[TOPOLOGY]
        metadata = self.shard_zero.machine[MetadataMachine]
        self.topology, self.registry = metadata.topology, metadata.registry
        self.members, self.access = metadata.members, metadata.access
        self.first_nodes = tuple(first_nodes) or config.cluster_nodes
        self._founding = tuple(
            NodeRecord(peer.id, peer.host, peer.peer_port, NodeState.MEMBER, founder=True)
            for peer in self.first_nodes
        )
        self._reach_ms = 0  #: when this node may send `FeaturesReach` again
        self._targets: dict[int, Target] = {}
        self._pending_moves: dict[int, tuple[set[str], set[str]]] | None = None
        self._targets_of = -1  #: revision of the list for which these two were computed
        own = config.peer(self.node)
        raft = self.shard_zero.raft
        self.is_founding = not raft.last_index and raft.id in raft.membership.voters
        """This process creates the cluster, so there is no earlier version to return to."""
        self.head = Head(
            self.id,
            self.node,
            boot,
            self.address,
            disk,
            join_address(own.host, own.peer_port),
            config.page_address,
            config.zone,
            config.hold_upgrades and not self.is_founding,
        )

    def defer(self, work: Callable[[], None]) -> None:
        """Call `work` once, in the next phase of a turn: before leaders propose entries, or after
        entries were applied, but in any case before the frames of the turn are sent."""
        self.deferred[work] = None
        self.idle = False

    def run_deferred(self) -> None:
        """Do what `defer` has put off."""
        deferred, self.deferred = self.deferred, {}
        for work in deferred:
            work()

    def between_writes(self, work: Callable[..., None], *args: object) -> None:
        """Do what writes, or builds on all writes: now, or after the write under way."""
        if self.disk_speed.is_writing:
            self.after_write.append(partial(work, *args))
        else:
            work(*args)

    def dropped(self, text: str) -> None:
        """Count a malformed frame, or part of one. Log it too, unless many were logged lately."""
        self._malformed.dropped(text, self.now_ms)

    def listed(self) -> tuple[NodeRecord, ...]:
        """Return the nodes that shard 0 lists; before there is a list, the founding nodes."""
        return tuple(self.members.present) or self._founding

    def is_turn_of(self, every: int) -> bool:
        """Whether what comes every so many ticks is due: an idle node passes several at once."""
        return self.ticks % every < self.passed

    def lacks(self, feature: Feature) -> str:
        """Return why a feature may not be used yet; "" if it may."""
        if self.shard_zero.machine.features >= feature:
            return ""
        is_held = feature > NEVER_HELD and self._holds_upgrade()
        return self.outdated_node(feature) or (NOT_FINALIZED if is_held else "")

    def _holds_upgrade(self) -> bool:
        return self.head.holds_upgrade or any(peer.holds_upgrade for peer in self.peers.values())

    @property
    def awaits_finalization(self) -> bool:
        """Whether only `raftmq cluster finalize` is missing to complete an upgrade."""
        return self.lacks(NEWEST) == NOT_FINALIZED

    def outdated_node(self, feature: Feature) -> str:
        """Return a sentence about a node that may not have a feature; "" if all have it."""
        for node in self.listed():
            peer = self.peers.get(node.name)
            if node.name == self.node or (peer is not None and peer.features >= feature):
                continue
            if peer is None or not peer.boot:
                return f"node {node.name} has not been heard since this node started: start it"
            return f"node {node.name} runs an earlier version of RaftMQ: upgrade it first"
        return ""

    def uses(self, feature: Feature) -> bool:
        """Return whether a feature may be used, and let shard 0 remember that it may.

        Call this for what must work all the time: also at a node that starts while another is down.
        """
        if self.shard_zero.machine.features >= feature:
            return True
        if self.lacks(feature):
            return False
        if self.now_ms >= self._reach_ms:
            self._reach_ms = self.now_ms + REACH_AGAIN_MS
            reached = feature if self.lacks(NEWEST) else NEWEST
            self.submit(TOPOLOGY, encode(FeaturesReach(int(reached))))
        return True

    def enable(self, shard: Shard, feature: Feature) -> None:
        """Enable a feature in the state machines of a shard that this node leads, once all nodes
        have it. It goes through the log, so all replicas switch at the same entry."""
        if shard.machine.features < feature and self.uses(feature):
            shard.submit(FeaturesReach(int(feature)))

    def target(self, number: int) -> Target:
        """Return the nodes that should keep a group."""
        self._follow_list()
        target = self._targets.get(number)
        if target is None:
            target = self._targets[number] = self._new_target(number)
        return target

    def _new_target(self, number: int) -> Target:
        listed = self.listed()
        nodes = [node.name for node in listed if node.state is NodeState.MEMBER]
        voters = self._leader_first(number, self.replicas(number, nodes))
        joining = [node.name for node in listed if node.state is NodeState.JOINING]
        learners = sorted(joining) if number == TOPOLOGY else []
        return Target(tuple(map(raft_id, voters)), tuple(map(raft_id, learners)))

    def _follow_list(self) -> None:
        """Forget what was computed for an older list of nodes."""
        if self._targets_of != self.members.revision:
            self._targets_of = self.members.revision
            self._targets.clear()
            self._pending_moves = None

    def pending_moves(self) -> dict[int, tuple[set[str], set[str]]]:
        """Return the shards whose copies move if an operator lets the cluster spread them.

        With each shard come the nodes that should keep it now, and those that should then.
        """
        self._follow_list()
        if self._pending_moves is None:
            names = [node.name for node in self.listed() if node.state is NodeState.MEMBER]
            is_done = self.members.even or len(names) <= self.config.replication_factor
            self._pending_moves = {}
            for number in range(0 if is_done else self.config.shards):
                now = set(self.replicas(number, names))
                then = set(self.replicas(number, names, is_even=True))
                if now != then:
                    self._pending_moves[number] = now, then
        return self._pending_moves

    def replicas(
        self, number: int, names: Sequence[str], *, is_even: bool = False
    ) -> tuple[str, ...]:
        """Return which of these nodes should keep a shard, first the one that leads it usually.

        is_even: as after `CopiesSpread`, even if there was none.
        """
        factor, listed = self.config.replication_factor, map(self.members.get, names)
        zones = {node.name: node.zone for node in listed if node is not None}
        is_even = is_even or self.members.even or any(zones.values())
        if not is_even or len(names) <= factor:
            return replicas_of(number, names, factor)
        nodes = tuple(sorted((name, zones.get(name, "")) for name in names))
        return zoned_placement(nodes, factor, self.config.shards)[number]

    def _leader_first(self, number: int, voters: Sequence[str]) -> list[str]:
        """Return these nodes, first the one that should lead, and last those that are drained."""
        able = [name for name in voters if not self.is_drained(name)]
        wanted = (self.members.leaders.get(number, ""), voters[0], *succession(number, able))
        first = next((name for name in wanted if name in able), "")
        return sorted(voters, key=lambda name: (name != first, name not in able))

    def is_drained(self, name: str) -> bool:
        """Return whether a node should lead no shards, because an operator has drained it."""
        node = self.members.get(name)
        return node is not None and node.drained

    def is_spared(self, name: str) -> bool:
        """Return whether others should do a node's work: it is drained, or its disk is slow."""
        judged = self.disk_speed if name == self.node else self.peers.get(name)
        return (judged is not None and judged.is_slow) or self.is_drained(name)

    def majority_write_us(self, raft: RawNode) -> float:
        """Return how long a write takes until a majority of a group's voters has it."""
        known = {peer.raft_id: peer.write_us for peer in self.peers.values() if self.is_heard(peer)}
        known[raft.id] = self.disk_speed.write_us
        times = sorted(known.get(voter, math.inf) for voter in raft.membership.voters)
        return times[len(times) // 2] if times else 0

    def live(self) -> set[int]:
        """Return the Raft ids of this node and of all nodes that take part in their groups."""
        live = {peer.raft_id for peer in self.peers.values() if self.takes_part(peer)}
        return live | {raft_id(self.node)}

    def live_gauges(self) -> list[tuple[str, Known, Gauge]]:
        return self.pressure.gauges_of(self.live_nodes())

    def live_nodes(self) -> list[str]:
        """Return the names of this node and of the peers that run."""
        return [self.node, *(peer.node for peer in self.peers.values() if self.is_connected(peer))]

    def live_voters(self, number: int) -> list[str]:
        """Return those of them that vote in a shard, or are about to."""
        voters = set(self.target(number).voters)
        if (shard := self.shards.get(number)) is not None:
            voters.update(shard.raft.membership.voters)
        return [node for node in self.live_nodes() if raft_id(node) in voters]

    def led(self, number: int) -> Shard | None:
        """Return the shard if this node leads it, whether in service or not yet."""
        shard = self.shards.get(number)
        return shard if shard is not None and shard.raft.role is Role.LEADER else None

    def decided(self) -> list[Shard | MemoryShard]:
        """Return all that this node decides about: the shards that it leads, and its memory."""
        return [*(shard for shard in self.shards.values() if shard.in_service), self.memory]

    def submit(self, number: int, command: bytes, session: int = 0) -> None:
        """Send a command to the shard's leader. Without a leader, the client repeats it later."""
        shard = self.shards.get(number)
        if shard is not None and shard.raft.role is Role.LEADER:
            is_stalled = self.disk_speed.is_stalled
            if not is_stalled or session or shard.inbox.size_of(0) < STALLED_BYTES_MAX:
                shard.inbox.add(session, command, self.shard_zero.applied)
            return
        peer = self.peers.get(self.leader_of(number))
        if peer is not None:
            peer.forward(number, session, command)

    def send(self, place: Place, command: bytes, session: int) -> bool:
        """Send a command to the leader of a shard, or to the node that keeps a memory queue.

        False: the node that kept the queue is down, and the queue's messages are lost.
        """
        if isinstance(place, int):
            self.submit(place, command, session)
        elif place == self.node:
            self.memory.submit(decode(command))
        elif (peer := self.peers.get(place)) is not None and self.is_heard(peer):
            peer.forward(MEMORY_SHARD, session, command)
        else:
            return False
        return True

    def is_open(self, session: int) -> bool:
        """Return whether a session's commands may still be done.

        Session 0 stands for the nodes themselves and never ends. Sessions below 0 never end either:
        a shard sends transfers under such a number.
        """
        return session <= 0 or session in self.registry

    def is_full(self, number: int, session: int) -> bool:
        """Return whether this node, as the shard's leader, has no room for more publishes.

        The limits are for the commands of this session, and for those of all sessions together.

        Only publishes are refused. A settlement makes room, and a client counts a refused
        settlement as done. Only a few transfers are sent at a time, and no node could take them
        back.
        """
        shard = self.shards.get(number)
        if shard is None or session < 0:
            return False
        inbox, config = shard.inbox, self.config
        return (
            inbox.size > config.unconfirmed_bytes_max
            or inbox.size_of(session) > config.session_bytes_max
        )

    def leader_of(self, number: int) -> str:
        """Return the node that leads a shard, in service or not yet; "" if none is known."""
        shard = self.shards.get(number)
        if shard is not None and shard.raft.leader:
            return self.names.get(shard.raft.leader, "")
        return self.leaders.node_of(number)

    def is_heard(self, peer: RemoteNode) -> bool:
        """Return whether a frame of the peer has come lately, by any way."""
        return self.now_ms - peer.heard_ms < self.config.link_lost_ms

    def takes_part(self, peer: RemoteNode) -> bool:
        """Return whether a majority may count on the peer: it is heard, and its disk writes."""
        return self.is_heard(peer) and not peer.is_stalled

    def is_connected(self, peer: RemoteNode) -> bool:
        """Return whether people should take the peer for running.

        A process that is killed says nothing, but the kernel resets its links at once.
        """
        return self.is_heard(peer) and peer.heard_ms > peer.reset_ms

    def connected(self) -> set[int]:
        """Return the Raft ids of this node and of all that run and take part."""
        return {raft_id(self.node)} | {
            peer.raft_id
            for peer in self.peers.values()
            if self.is_connected(peer) and self.takes_part(peer)
        }

    def is_linked(self, peer: RemoteNode) -> bool:
        """Return whether a frame has come lately by the peer's own link.

        "Lately" is the longest time after which followers miss a silent leader.
        """
        silent_ms = 2 * self.config.election_ticks * self.config.tick_ms
        return self.now_ms - peer.linked_ms < silent_ms

    def reaches(self, peer: RemoteNode) -> bool:
        """Return whether the link to a peer works in both directions, as far as this node knows."""
        return self.is_linked(peer) and self.node not in (peer.unheard or ())

    def can_lead(self, peer: RemoteNode) -> bool:
        """Return whether this node may hand a shard's leadership to the peer."""
        return self.takes_part(peer) and peer.trusted and not peer.leaving

    def exists(self) -> bool:
        """Return whether this cluster has been created, and is not only about to be.

        It has if it ever had a leader. A node that needs no other one creates it by starting.
        """
        return self.shard_zero.raft.last_index > 0 or self.decides_alone()

    def decides_alone(self) -> bool:
        """Return whether this node decides everything without others."""
        membership = self.shard_zero.raft.membership
        return {*membership.voters, *membership.outgoing} == {raft_id(self.node)}

    def why_not_serving(self) -> str:
        """Return the reason why clients must wait, for people to read."""
        if self.disk_speed.is_stalled:
            seconds = self.disk_speed.writing_ms // 1000
            text = f"the disk of node {self.node} has not finished a write for {seconds} s"
        elif self.unreached:
            text = f"the other nodes get no messages from node {self.node}"
        elif self.shard_zero.receiving:
            text = f"node {self.node} is still catching up with the other nodes"
        else:
            text = f"node {self.node} cannot reach a majority of the nodes"
        peers = self.peers.values()
        stopped = [f"{peer.node} stopped: {peer.stopped}" for peer in peers if peer.stopped]
        return "; ".join([text, *stopped])

    def serving(self) -> bool:
        """Return whether this node and a leader of shard 0 hear each other, to serve clients."""
        zero = self.shard_zero
        known = zero.raft.leader != 0 and TOPOLOGY in self.leaders
        return known and not (zero.receiving or self.unreached or self.disk_speed.is_stalled)
