"""Receives frames from peers and dispatches each record to its handler."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, get_args

from broker.core.cluster.backup import QUESTION, BackupRequest, BackupSource
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.detours import Detours
from broker.core.cluster.fork_check import ForkCheck
from broker.core.cluster.members.changes import MembershipChanges
from broker.core.cluster.members.join_requests import JoinRequests
from broker.core.cluster.members.membership import NodeList
from broker.core.cluster.members.planned_rebuild import PlannedRebuild
from broker.core.cluster.members.rebalance import Rebalancer
from broker.core.cluster.peers import RemoteNode
from broker.core.cluster.repair_source import RepairSource
from broker.core.cluster.replica_audit import Auditor
from broker.core.cluster.snapshots.receiver import SnapshotReceiver
from broker.core.cluster.snapshots.sender import SnapshotSender
from broker.core.cluster.write_counts import WriteCounts
from broker.core.sessions.clients import Clients
from broker.core.sessions.operations import FULL
from broker.core.sessions.queries import WEIGHT_PER_ITERATION
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.protocol import MEMORY_SHARD
from broker.server.fast_path import FollowerFastPath
from broker.wire import peers as wire
from broker.wire.access import AccessCommand
from broker.wire.base import ClientCommand
from broker.wire.commands import AnyCommand, ClusterCommand, SessionCommand, TopologyCommand, decode
from broker.wire.plans import TOPOLOGY, place_of
from raftlog.messages import (
    AppendReply,
    AppendRequest,
    HeartbeatRequest,
    MessageInvalid,
    PreVoteRequest,
    SnapshotRequest,
    VoteRequest,
    decode_message,
)
from raftlog.ready import Role
from raftlog.storage import GroupStore

TOPOLOGY_ONLY: Final = frozenset(
    get_args(SessionCommand)
    + get_args(TopologyCommand)
    + get_args(ClusterCommand)
    + get_args(AccessCommand)
)
"""Commands that only the metadata shard can apply."""


_REPLICATION: Final = (AppendRequest, HeartbeatRequest)
LEADER_MESSAGES: Final = (*_REPLICATION, SnapshotRequest)
"""Messages that only a leader sends."""
RAFT_REQUESTS: Final = (*LEADER_MESSAGES, PreVoteRequest, VoteRequest)
"""The Raft messages that are accepted even from a peer that is not trusted.

Requests are safe because only responses claim that data has been stored on disk.
"""


class PeerDispatcher:
    """Dispatches peer frames and owns the components that communicate with peers.

    Gaps in the frames' sequence numbers reveal lost frames.
    """

    def __init__(
        self,
        cluster: Cluster,
        clients: Clients,
        open_group: Callable[[int], Shard],
        store: GroupStore,
    ) -> None:
        """Create the components that communicate with peers.

        `open_group` creates a replica of a shard that has been assigned to this node.
        """
        self._cluster, self._open_group = cluster, open_group
        self._sessions, self._operations = clients.sessions, clients.operations
        self._answers, self._inspector = clients.answers, clients.inspector
        self._questions, self._services = clients.questions, clients.services
        self.auditor = Auditor(cluster)
        backup = BackupSource(cluster)
        clients.questions.register(
            QUESTION,
            BackupRequest,
            lambda view, request: backup.answer(view.shard, request),
            WEIGHT_PER_ITERATION,
        )
        self.sender, self.receiver = SnapshotSender(cluster), SnapshotReceiver(cluster)
        self.counts, self.forks = WriteCounts(cluster, store), ForkCheck(cluster, store)
        self.planned_rebuild = PlannedRebuild(cluster)
        self.roster = NodeList(cluster, self.counts, store)
        self.changes = MembershipChanges(cluster)
        self.joins = JoinRequests(cluster, self.changes)
        self.mover = Rebalancer(cluster, self.roster, self.forks)
        self.detours, self._unpacking = Detours(cluster), False
        self._parts: dict[type[wire.Record], Callable[[RemoteNode, Any], None]] = {
            wire.Groups: self.mover.handle_groups,
            wire.Change: self.changes.handle_request,
            wire.PullBodies: self.sender.pull_bodies,
            wire.PullState: self.sender.pull_state,
            wire.Bodies: partial(cluster.between_writes, self.receiver.handle_bodies),
            wire.State: partial(cluster.between_writes, self.receiver.handle_state),
            wire.StateHash: self.auditor.handle_state_hash,
            wire.EntryPull: RepairSource(cluster).handle_pull,
            wire.Question: self._questions.on_peer_query,
        }
        """Handlers for the record types that need no preprocessing."""

    def take(self, data: bytes, *, detoured: bool = False) -> None:
        """Decode and process a peer's frame. `detoured` is true if a third node relayed it."""
        try:
            frame = wire.decode_peer_frame(data)
        except wire.PeerProtocolError as error:
            self._cluster.report_malformed(f"dropped a malformed peer frame: {error}")
            return
        peer = self.roster.admit(frame)
        if peer is not None:
            self._dispatch_frame(peer, frame, detoured=detoured)

    def _detour(self, frame: wire.PeerFrame, record: wire.Detour) -> None:
        if record.target != self._cluster.node:
            self.detours.relay_frame(frame, record)
        elif not self._unpacking:
            # A frame is relayed at most once, so relayed frames inside it are ignored.
            self._unpacking = True
            self.take(record.frame, detoured=True)
            self._unpacking = False

    def _dispatch_frame(self, peer: RemoteNode, frame: wire.PeerFrame, *, detoured: bool) -> None:
        """Process a frame's records, unless it arrived out of order and already counts as lost."""
        if not detoured:
            peer.linked_ms = self._cluster.now_ms
        if not self._track_sequence(peer, frame):
            return
        cluster = self._cluster
        for record in frame.records:
            if type(record) is not wire.RaftRecord:
                cluster.idle = False
            self._dispatch_record(peer, frame, record)

    def _track_sequence(self, peer: RemoteNode, frame: wire.PeerFrame) -> bool:
        """Track sequence numbers to detect lost frames. Return False if the frame is out of order.

        After a reconnect, the remainder of the old connection may be read after the first frame of
        the new one, and a delivery in such a late frame may already have been settled. Frames with
        a different boot ID are always accepted: boot IDs have no order, and deliveries from the
        older process carry an older term anyway.
        """
        peer.heard_ms, peer.features = self._cluster.now_ms, frame.features
        peer.holds_upgrade, peer.no_auto_repair = frame.holds_upgrade, frame.no_auto_repair
        if frame.number == 0:
            return True  # a snapshot part, sent over a separate link
        if frame.is_reached is not False:  # otherwise these may be the settings of a clone
            peer.address, peer.page, peer.zone = frame.address, frame.page, frame.zone
        expected = peer.number_in + 1 if frame.boot == peer.boot else 1
        known = peer.boot != 0
        if frame.boot != peer.boot:
            peer.boot = frame.boot
            peer.leaving, peer.unheard, peer.busy_until_ms = False, None, 0
        elif frame.number < expected:
            return False
        peer.number_in = frame.number
        if frame.number != expected or (known and expected == 1):
            self._resync_with(peer)
            self._cluster.idle = False
            peer.records.append(wire.Lost())
        return True

    def _resync_with(self, peer: RemoteNode) -> None:
        rafts = ((number, shard.raft) for number, shard in self._cluster.shards.items())
        terms = [(number, raft.term) for number, raft in rafts if raft.leader == peer.raft_id]
        self._cluster.leaders.resync_led_by(peer.node, terms)

    def _dispatch_record(
        self, peer: RemoteNode, frame: wire.PeerFrame, record: wire.AnyRecord
    ) -> None:
        match record:
            case wire.RaftRecord(group=group, incarnation=incarnation, message=message):
                self._step(peer, group, incarnation, message, record.terms)
            case wire.Forward(shard=number, commands=commands):
                self._handle_forward(peer, number, commands, frame.topology)
            case wire.Relay(session=session, answers=answers, epoch=epoch):
                local = self._sessions.by_session.get(session)
                # Dropping responses is safe: a client that reconnects reports the deliveries it
                # holds, and the shard resends the rest.
                if local is not None and local.link is not None and not 0 < epoch < local.since:
                    local.respond_encoded(answers)
            case wire.ConfirmRecord():
                self._answers.on_confirms(peer.node, record)
            case wire.ReplyRecord() | wire.RefuseRecord():
                self._answers.on_result(peer.node, record)
            case wire.MisroutedRecord(shard=number, session=session, seq=seq):
                self._operations.on_misrouted(session, seq, place_of(number, peer.node))
            case wire.Leads(shards=shards, leaving=leaving, unix_ms=unix_ms):
                peer.leaving = leaving
                peer.unheard = record.unheard
                peer.stopped, peer.is_stalled = record.stopped, record.is_stalled
                peer.crowded, peer.plans_rebuild = record.crowded, record.plans_rebuild
                self._cluster.pressure.record_report(peer.node, record.pressure)
                peer.write_us, peer.is_slow = record.write_us, record.is_slow
                busy_ms = min(record.busy_ms, self._cluster.config.link_lost_ms)
                peer.busy_until_ms = max(peer.busy_until_ms, self._cluster.now_ms + busy_ms)
                peer.clock_ms, peer.clock_received_ms = unix_ms, self._cluster.now_ms
                self._cluster.clock_reports.append(peer)
                for number, term in shards:
                    self._cluster.leaders.record_leader(number, term, peer.node)
                    self._cluster.claimed_ms[number] = self._cluster.now_ms
                if peer.trusted and not (peer.is_stalled or self._cluster.is_out):
                    terms = dict(shards)
                    for number, shard in self._cluster.shards.items():
                        shard.raft.on_liveness_signal(peer.raft_id, leads_in=terms.get(number, 0))
            case wire.Lost():
                self._resync_with(peer)
            case wire.PeerRequest():
                self._inspector.reply(peer.node, record)
            case wire.Changed():
                self.changes.handle_response(record)
            case wire.Dismissed():
                self.roster.own.handle_dismissal(peer.node, record)
            case wire.PeerResponse(number=number, value=value):
                self._inspector.on_reply(number, peer.node, value)
            case wire.TransferAnswers(source=source, shard=number, seqs=seqs, misrouted=misrouted):
                place = place_of(number, peer.node)
                for handler in self._services.transferred:
                    handler(source, place, seqs)
                for handler in self._services.misrouted:
                    handler(source, place, misrouted)
            case wire.Answered():
                self._questions.on_response(record)
            case wire.Detour():
                self._detour(frame, record)
            case wire.EntryPart():
                pass  # only used by a stopped node that is repairing its data directory
            case _:
                self._parts[type(record)](peer, record)

    def _step(
        self,
        peer: RemoteNode,
        group: int,
        incarnation: int,
        message: bytes | memoryview,
        terms: tuple[wire.TermStart, ...],
    ) -> None:
        cluster = self._cluster
        if cluster.head.fork or cluster.data.verdict is not None:
            return  # detected earlier in this frame
        if cluster.is_out:
            return  # Don't respond, because leaders retain their logs for every follower that does.
        try:
            opened = decode_message(message)
        except MessageInvalid as error:
            cluster.report_malformed(
                f"dropped a malformed Raft message from node {peer.node}: {error}"
            )
            return
        if opened.sender != peer.raft_id or opened.target != cluster.shard_zero.raft.id:
            return
        if not peer.trusted and not isinstance(opened, RAFT_REQUESTS):
            return
        shard = cluster.shards.get(group)
        opens = (
            shard is None and isinstance(opened, LEADER_MESSAGES) and self.mover.should_hold(group)
        )
        if cluster.disk_speed.is_writing and (opens or isinstance(opened, SnapshotRequest)):
            cluster.between_writes(self._step, peer, group, incarnation, bytes(message), terms)
            return
        if opens:
            shard = self._open_group(group)
        if shard is None:
            return
        if incarnation != shard.storage.incarnation:
            cluster.counters.other_incarnation += 1
        elif (
            isinstance(opened, LEADER_MESSAGES) and not self.forks.accepts(shard, opened, terms)
        ) or (type(opened) is AppendReply and not self.forks.accepts_reply(shard, opened)):
            cluster.idle = False
        elif isinstance(opened, SnapshotRequest):
            cluster.idle = False
            self.receiver.handle_offer(peer, shard, opened)
        else:
            if type(opened) is AppendRequest and opened.entries:
                prefix = cluster.pressure.budget.take_prefix(
                    group, opened, shard.storage.page_bytes
                )
                if prefix is None:
                    return
                opened = prefix
            shard.raft.step(opened)
            if type(opened) in _REPLICATION and FollowerFastPath.is_eligible(shard):
                cluster.appended[group] = shard
            else:
                cluster.idle = False

    def _handle_forward(
        self, peer: RemoteNode, number: int, commands: list[tuple[int, bytes]], topology: int
    ) -> None:
        cluster = self._cluster
        if number == MEMORY_SHARD:
            for session, data in commands:
                if cluster.is_open(session) and (command := self._decode_command(number, data)):
                    cluster.memory.submit(command)
            return
        shard = cluster.shards.get(number)
        if shard is None or shard.raft.role is not Role.LEADER:
            return
        for session, data in commands:
            command = self._decode_command(number, data)
            if command is None:
                continue
            if (
                isinstance(command, ClientCommand)
                and command.carries
                and cluster.is_full(number, session)
            ):
                code = Code.RESOURCE_EXHAUSTED
                peer.records.append(wire.RefuseRecord(number, 0, session, command.seq, code, FULL))
            else:
                self._operations.submit_to_shard(shard, session, data, topology)

    def _decode_command(self, number: int, data: bytes) -> AnyCommand | None:
        """Decode a forwarded command. Return None if this shard cannot apply it.

        If such a command reached the log, every replica would crash, and crash again on each
        restart. A node that runs a different version may legitimately send one.
        """
        try:
            command = decode(data)
        except (ValueError, RecursionError) as error:
            text = str(error)
        else:
            if number == TOPOLOGY or type(command) not in TOPOLOGY_ONLY:
                return command
            text = f"{type(command).__name__} is not valid for shard {number}"
        self._cluster.report_malformed(f"dropped a forwarded command: {text}")
        return None
