"""All of a node except its sockets, its disk and its clock.

The engine takes frames and ticks, and returns frames to send and data to write:

    peer_frame, client_frame, tick          take what has come
      begin()      propose, collect every group's Ready      -> writes
      peer_frames(), part_frames()                           -> may leave before the write
      apply_durable()  when there is something to write
      peer_frames(), client_frames()                         -> need not wait for the write
      (the shell writes all of it in one transaction; if a thread waits for that:
        wait_for_disk()
        peer_frame, client_frame, tick, meanwhile()          -> frames that need no write leave)
      promise()    messages that promise durability
      peer_frames()                                          -> leave at once: others wait for them
      end()        apply, effects
      peer_frames(), part_frames(), client_frames()          -> leave after that

If `is_short` is true after `begin`, nothing leaves before `promise`, and nothing after `end`.
`node.py` and the simulation call the engine in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from broker.cluster import election_order
from broker.cluster.clock import Clock
from broker.cluster.cluster import Cluster
from broker.cluster.handover import Leaving
from broker.cluster.leaders import Leaders
from broker.cluster.leadership import ShardLeadership
from broker.cluster.limits import LimitUpdates
from broker.cluster.members.changes import Changes
from broker.cluster.members.identity import ClusterIdentity, JoinAnswer, decode_ask, encode_join
from broker.config import Config, Peer
from broker.metadata.users import UserRecord
from broker.protocol import MEMORY_SHARD
from broker.queues.machine import QueueMachine
from broker.server.peer_frames import PeerRecords
from broker.server.services import MACHINES, OBSERVERS, SERVICES
from broker.server.short_turns import ShortTurns
from broker.server.upkeep import Upkeep
from broker.sessions.audit_log import AuditLog
from broker.sessions.clients import Clients
from broker.sessions.combined_status import GatheredStatus
from broker.sessions.logins import LOCAL, Check, ClientAuth, Logins
from broker.sessions.metadata_changes import MetadataChanges
from broker.sessions.queries import BackupQuestions
from broker.sessions.sessions import LocalSessions
from broker.shard.limits import values_of
from broker.shard.maintenance import Maintenance
from broker.shard.memory import MemoryShard
from broker.shard.opening import new_machine, open_shard, open_shards
from broker.shard.shard import Shard
from broker.wire.access import PasswordHash
from broker.wire.features import Feature
from broker.wire.peers import Leads, RaftRecord
from broker.wire.plans import TOPOLOGY
from broker.wire.status import ClusterStatus, NodeStatus
from raftlog.chance import Chance
from raftlog.messages import Entry, EntryKind, Membership, Snapshot, SnapshotRequest, encode_message
from raftlog.node import RawNode
from raftlog.ready import Ready, Role
from raftlog.storage import GroupStore
from raftlog.write import GroupWrite, Mark

IDLE_HEARTBEAT_TICKS = 16
"""How often, in ticks, leaders send a heartbeat for shards in which nothing happens."""
TICKS_AT_ONCE = 4
"""How many ticks an idle node may pass at once."""

AHEAD_ENTRIES = 32
"""During a write, a leader proposes nothing more while its own disk lacks so many entries."""

STOPPED_CHARACTERS_MAX = 300
LARGE_BYTES = 1 << 20
LARGE_BYTES_PER_MS = 8 << 10
"""How fast a node handles a large frame at least, even with only a quarter of a core."""


class Engine:
    """All shards, peers and clients of one node."""

    def __init__(
        self,
        config: Config,
        *,
        boot: int,
        now_ms: int,
        store: GroupStore,
        random: Chance,
        cluster_id: bytes = b"",
        first_nodes: Sequence[Peer] = (),
        log: Callable[[str], None] = lambda text: None,
        detail: Callable[[str], None] = lambda text: None,
        auth: ClientAuth = LOCAL,
        open_to_everybody: Callable[[], str] = lambda: "",
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        """boot: a number that differs at every start of the node.

        store: has the groups of this node.

        cluster_id: from the data directory; b"": the id that follows from the founding nodes in
        `config`.

        first_nodes: from there too; (): those in `config`.

        log, detail: write a line for operators, and one that they seldom want.

        auth: what the process knows about clients before they log in.

        open_to_everybody: see `NodeStatus`. The process knows, because it has the sockets.

        wake: has the process run a turn soon, because something waits to be sent.
        """
        self._open_to_everybody, self._wake = open_to_everybody, wake
        self._config, self._store, self._random = config, store, random
        if TOPOLOGY not in store.storages:
            store.add_group(TOPOLOGY, Membership())  # a joining node: the leader sends it the data
        self.shards = open_shards(config, MACHINES, store.storages, random)
        homes, memory = LocalSessions(), new_machine(config, MACHINES, MEMORY_SHARD)
        self._cluster = cluster = Cluster(
            config,
            boot=boot,
            now_ms=now_ms,
            shards=self.shards,
            memory=MemoryShard(memory, memory[QueueMachine], config.volatile_messages_max),
            leaders=Leaders(homes.tell_all),
            log=log,
            detail=detail,
            id=cluster_id,
            first_nodes=first_nodes,
            disk=store.disk_id,
        )
        self.counters = cluster.counters
        self.disk = cluster.disk_speed
        self.wrote = self.disk.wrote
        """Call this after each write, with the microseconds that it has taken."""
        self._clients = clients = Clients(cluster, homes, (*SERVICES, *OBSERVERS), auth)
        self._services, self._questions = clients.services, clients.questions
        self.backups = BackupQuestions(clients.questions, config.shards, wake)
        self._peers = peers = PeerRecords(cluster, clients, self._open_group)
        self._sender, self._receiver = peers.sender, peers.receiver
        self._limiter = limiter = LimitUpdates(cluster)
        handshake, expiry, services = clients.handshake, clients.expiry, clients.services
        self._metadata = MetadataChanges(handshake, expiry, limiter, services)
        lead = (clients.first_admin.lead, expiry.end_in, *services.lead)
        self._leadership = ShardLeadership(cluster, limiter, lead)
        self._leaving = Leaving(cluster, self._leadership)
        self._upkeep = Upkeep(cluster, clients, peers, self._leadership, limiter)
        self._housekeeping = Maintenance(config, self.shards)
        self._clock = Clock(cluster)
        self._readies: list[tuple[Shard, Ready]] = []
        self._short_turns = ShortTurns(cluster)
        self.is_short = False  #: the present turn has nothing to send before its write, or to apply
        self._keeps_house_later = False  #: a tick came during the write
        self._promised = False  #: the data of `_readies` is on disk; entries are applied only then
        self._metadata.restored()

    @property
    def node(self) -> str:
        """Return the name of this node."""
        return self._cluster.node

    @property
    def now_ms(self) -> int:
        """Return the time of the last tick."""
        return self._cluster.now_ms

    # --- what comes in --------------------------------------------------------------------

    def client_frame(self, identity: bytes, frame: bytes) -> None:
        """Take a frame from a client."""
        self._cluster.idle = False
        self._clients.take(identity, frame)

    def checks(self) -> list[Check]:
        """Return passwords to check outside of the engine. Report each with `checked`."""
        return self.logins.checks()

    def checked(self, number: int, right: PasswordHash | None) -> None:
        """Take the result of a check. right: the hash that the password matches, if any."""
        self._cluster.idle = False
        self.logins.checked(number, right)

    @property
    def logins(self) -> Logins:
        """Return what decides about users and passwords."""
        return self._clients.handshake.logins

    @property
    def audit(self) -> AuditLog:
        """Return what notes who has changed what."""
        return self._clients.audit

    def user(self, name: str) -> UserRecord | None:
        """Return a user of the cluster, as far as this node knows."""
        return self._cluster.access.get(name)

    @property
    def secured(self) -> bool:
        """Return whether clients must log in, and nodes must prove that they belong here."""
        return self._cluster.access.on

    def serves(self, identity: bytes) -> bool:
        """Return whether the client with this identity has a session here."""
        return self._clients.serves(identity)

    def client_lost(self, identity: bytes) -> None:
        """Forget the link of a client that the transport cannot reach any more."""
        self._clients.lost(identity)

    def peer_frame(self, data: bytes) -> None:
        """Take a frame from another node."""
        self.counters.peer_frames += 1
        self._peers.take(data)

    def peer_reset(self, node: str) -> None:
        """React to the reset of a peer's link: the peer's process may have died."""
        self._cluster.idle = False
        peer = self._cluster.peers.get(node)
        if peer is not None:
            peer.leaving = True  # until the peer says otherwise
            peer.reset_ms = self.now_ms
            peer.busy_until_ms = 0
            waits = election_order.waits(self._cluster, node)
            for number, shard in self.shards.items():
                shard.raft.peer_lost(peer.raft_id, waits.get(number))
            self._sender.lost(node)

    def expect(self, frame_bytes: int) -> bool:
        """Prepare for a frame of this size. Return whether to send frames to peers first.

        On a busy machine, the work on a large frame may take longer than followers wait for a
        silent leader. So this node first tells the others that it is alive.
        """
        if frame_bytes < LARGE_BYTES:
            return False
        self._leadership.announce(frame_bytes // LARGE_BYTES_PER_MS)
        return True

    def tick(self, now_ms: int, unix_ms: int | None = None, ticks: int = 1) -> None:
        """Do the work of one tick, which comes every `tick_ms`.

        now_ms: never goes back, because this node measures durations by it.

        unix_ms: the time of day. None: the last time of day plus the time since then.

        ticks: how many have passed since the last call; more than one if the node was idle.
        """
        if unix_ms is None:
            unix_ms = self._cluster.clock_ms + now_ms - self._cluster.now_ms
        self._cluster.now_ms = now_ms
        self.flush()
        self._clock.look(unix_ms)
        self.disk.tick(ticks * self._config.tick_ms)
        is_writing = self._keeps_house_later = self.disk.is_writing
        if not is_writing:
            self._drop_groups()
        self._leadership.excuse_busy_peers()
        may_be_idle = self._pass_ticks(ticks)
        for shard in self.shards.values():
            raft = shard.raft
            raft.allow_idle(may_be_idle)
            if raft.leader or not election_order.waits_for_disks(self._cluster, raft):
                for _ in range(ticks):
                    raft.tick()
            shard.full = False
        if not is_writing and not (ticks > 1 and self._housekeeping.can_wait(now_ms)):
            self._housekeeping.tick(now_ms)
        if self._peers.detours.tick():
            self._leadership.announce()
        self._upkeep.tick()
        self._leaving.tick()
        self._sender.tick()
        if not is_writing:
            self._receiver.tick()

    def due_in_ms(self) -> int | None:
        """Return after how long to call `pass_time`; None if nothing is due before the next tick.
        Call this after `tick`."""
        left_ms = self._upkeep.timekeeper.next_ms - self._cluster.unix_ms
        return left_ms if left_ms < self._config.tick_ms else None

    def pass_time(self, unix_ms: int) -> None:
        """Let the next turn do what has become due in a shard since the last tick."""
        self._cluster.idle = False
        self._clock.look(unix_ms)
        self._upkeep.timekeeper.tick()

    def _pass_ticks(self, ticks: int) -> bool:
        """Count ticks. Return whether leaders may be idle if nothing happens in their shard.

        `Leads` tells the other nodes that they lead. All of them send heartbeats in the same tick.
        """
        cluster = self._cluster
        cluster.ticks, cluster.passed = cluster.ticks + ticks, ticks
        heartbeat_due = cluster.is_turn_of(IDLE_HEARTBEAT_TICKS)
        return not heartbeat_due and not cluster.lacks(Feature.FEWER_HEARTBEATS)

    def idle_ticks(self) -> int:
        """Return how many ticks the node may pass at once now, if no frame comes."""
        cluster = self._cluster
        if cluster.low_priority or cluster.leaving or cluster.isolated:
            return 1
        if self.disk.is_writing or self.has_work():
            return 1
        shards = [shard.machine for shard in self.shards.values() if shard.in_service]
        due_ms = [due for machine in (*shards, cluster.memory.machine) if (due := machine.due_ms())]
        left_ms = min(due_ms, default=cluster.unix_ms + 1_000_000) - cluster.unix_ms
        return max(1, min(TICKS_AT_ONCE, left_ms // self._config.tick_ms))

    @property
    def low_priority(self) -> bool:
        """Return whether low-priority work waits. If so, call `flush` within `batch_delay_ms`."""
        return self._cluster.low_priority

    def flush(self) -> None:
        """Have the next turn do the low-priority work of all shards, see `Shard.flush`."""
        self._short_turns.flush()
        if self._cluster.low_priority:
            self._cluster.low_priority = False
            for shard in self.shards.values():
                shard.flush()

    @property
    def is_alone(self) -> bool:
        """Return whether this is the only node of its cluster."""
        return len(self._cluster.listed()) == 1

    def unwritten_bytes(self) -> int:
        """Return the size of the commands that wait to be committed in the shards led here."""
        return sum(
            shard.inbox.size + shard.raft.uncommitted_bytes for shard in self.shards.values()
        )

    def refuse_messages(self, why: str) -> None:
        """Refuse new messages from now on. why: what clients are told; "": take them again."""
        cluster = self._cluster
        if bool(why) != bool(cluster.no_room):
            cluster.log(why or f"node {cluster.node} has room for new messages again")
        cluster.no_room, self._housekeeping.makes_room = why, bool(why)

    def leave(self) -> None:
        """Begin to stop: hand over all shards led here. Continue to tick until `has_left`."""
        self._cluster.idle = False
        self._leaving.begin()

    def has_left(self) -> bool:
        """Return whether other nodes lead all shards, or no other node can take over."""
        return self._leaving.is_done()

    # --- groups that come and go ----------------------------------------------------------

    def _open_group(self, number: int) -> Shard:
        """Create a group that this node must keep. The group's leader sends the data."""
        self._cluster.log(f"node {self._cluster.node} starts a replica of shard {number}")
        storage = self._store.add_group(number, Membership())
        shard = open_shard(self._config, MACHINES, number, storage, self._random, "")
        self.shards[number] = shard
        return shard

    def _drop_groups(self) -> None:
        """Drop the groups that other nodes keep now.

        This happens between two turns, because then no work on these groups is under way.
        """
        assert not self._readies
        for number in sorted(self._peers.mover.given_up):
            self._cluster.log(f"node {self._cluster.node} removes its replica of shard {number}")
            del self.shards[number]
            for follow in self._services.follow:
                follow(number)
            self._store.drop_group(number)
        self._peers.mover.given_up.clear()

    # --- a turn ---------------------------------------------------------------------------

    def has_work(self) -> bool:
        """Return whether a turn would do anything. Do not ask during a write."""
        if self._housekeeping.due or self._receiver.has_work() or self._questions.has_work():
            return True
        cluster = self._cluster
        if cluster.deferred or cluster.memory.waiting or cluster.leaders.resynced:
            return True
        if self._keeps_house_later or cluster.after_write:
            return True
        topology = cluster.shard_zero.applied
        for shard in self.shards.values():
            raft = shard.raft
            if not raft.quiet and raft.has_ready():
                return True
            if shard.inbox.size and shard.can_propose(topology):
                return True
        cluster.idle = True
        return False

    @property
    def is_idle(self) -> bool:
        """Return whether the last turn was short and has left nothing to do."""
        return self._cluster.idle

    def begin(self, unix_ms: int) -> list[GroupWrite]:
        """Begin a turn: propose the waiting commands, and return what must be written.

        unix_ms: the time of day for the new entries.
        """
        if self._keeps_house_later or self._cluster.after_write:
            self._catch_up()
        if readies := self._short_turns.begin():
            self._readies, self.is_short = readies, True
            self.counters.turns += 1
            return [write for shard, ready in readies if (write := self._appends(shard, ready))]
        unix_ms = self._prepare(unix_ms)
        housekeeping, writes, lazy = self._housekeeping, [], []
        due = housekeeping.due
        for number, shard in self.shards.items():
            raft = shard.raft
            if shard.inbox.size or (shard.serving_term and not raft.quiet):
                self._propose(shard, unix_ms)
            news = not raft.quiet and raft.has_ready()
            if not (news or shard.receiving or number in due):
                continue  # true for nearly every shard in nearly every turn
            write, needed, ready = GroupWrite(number), False, None
            if news:
                ready = raft.ready()
                if raft.low_priority:
                    self._cluster.low_priority = True
                self._readies.append((shard, ready))
                self._post_first(shard, ready)
                write, needed = GroupWrite(number, ready.hard_state, ready.entries), ready.must_sync
                if ready.snapshot is not None:
                    write = self._install(shard, ready.snapshot, write)
            installs = ready is not None and ready.snapshot is not None
            if shard.receiving and (part := self._receiver.write(shard, installs=installs)):
                write, needed = write._replace(bodies=part.bodies, chunks=part.chunks), True
            elif number in due and (more := housekeeping.add_to(write)) is not None:
                write, needed = more, True
            if needed:
                writes.append(write)
            elif write.hard_state is not None:
                lazy.append(write)
        housekeeping.rest()
        self._receiver.pull()
        if self._readies:
            self.counters.turns += 1
        return writes + lazy if writes else writes

    def _prepare(self, unix_ms: int) -> int:
        """Do what comes before the proposals of a turn. Return the time for its entries."""
        unix_ms, memory = self._clock.look(unix_ms), self._cluster.memory
        self._questions.begin()
        if memory.waiting:
            self._apply_in_memory()
        if self._cluster.leaders.resynced:
            resynced = self._cluster.leaders.take_resynced()
            for repeat in self._services.resynced:
                for number in resynced:
                    repeat(number)
        if self._cluster.deferred:
            self._cluster.run_deferred()
        if memory.waiting:
            self._apply_in_memory()
        return unix_ms

    def _post_first(self, shard: Shard, ready: Ready) -> None:
        """Send the messages that promise nothing."""
        for message in ready.messages:
            if type(message) is SnapshotRequest:
                self._sender.offered(shard, message)
            self._post(shard.number, message.target, encode_message(message))

    def _appends(self, shard: Shard, ready: Ready) -> GroupWrite | None:
        """Return what a short turn writes for a shard."""
        self._post_first(shard, ready)
        if not ready.must_sync:
            return None
        return GroupWrite(shard.number, ready.hard_state, ready.entries)

    def apply_durable(self) -> bool:
        """Apply committed entries that are on this disk already, for shards that this node leads.

        Return whether there were any. This comes before the write, so that answers to earlier
        commands need not wait for later ones. In the other shards no client waits for this node's
        answer. Their leaders wait only for the acknowledgement after the write.
        """
        applied = False
        for shard, ready in self._readies:
            if not ready.committed or shard is self._cluster.shard_zero or not shard.in_service:
                continue
            stable = shard.raft.stable
            for entry in ready.committed:
                if entry.index > stable or entry.kind != EntryKind.NORMAL:
                    break
                self._apply(shard, entry)
                applied = True
        return applied

    def wait_for_disk(self) -> None:
        """Note that a thread waits for a write. Until `promise`, call `meanwhile` for each turn.

        It may be a write of the store itself, without `begin`.
        """
        assert not self.disk.is_writing, "two writes at once"
        self.disk.is_writing = True
        for _, ready in self._readies:
            self._grant(ready)
            ready.read_states.clear()

    def meanwhile(self, unix_ms: int) -> bool:
        """Do a turn during a write: all that promises nothing, and needs no entry that this disk
        lacks. Return whether another such turn should follow at once.

        Leaders propose and send the entries of the next write.
        """
        cluster = self._cluster
        if cluster.idle and cluster.appended:
            return False  # only entries have come, and they wait for the next write
        cluster.appended.clear()
        self._short_turns.flush()
        unix_ms, applied = self._prepare(unix_ms), False
        for shard in self.shards.values():
            raft = shard.raft
            if not (shard.in_service and _is_far_ahead(raft)):
                self._propose(shard, unix_ms)
            if raft.quiet:
                continue
            ready = raft.ready_without_write()
            if raft.low_priority:
                cluster.low_priority = True
            self._post_first(shard, ready)
            self._grant(ready)
            for entry in ready.committed:
                applied = True
                if entry.index > shard.applied:
                    self._apply(shard, entry)
        self._answer()
        return applied or self._has_work_meanwhile()

    def _has_work_meanwhile(self) -> bool:
        cluster = self._cluster
        if cluster.deferred or cluster.memory.waiting or cluster.leaders.resynced:
            return True
        topology = cluster.shard_zero.applied
        return self._questions.has_work() or any(
            shard.raft.has_messages()
            or (shard.inbox.size and shard.can_propose(topology) and not _is_far_ahead(shard.raft))
            for shard in self.shards.values()
        )

    def promise(self) -> bool:
        """Acknowledge the writes of `begin()`, which are on disk now.

        Return whether there is anything to send. This is a step of its own, because a leader waits
        for the acknowledgement. No node waits until a follower has applied the entries.
        """
        assert not self._promised
        self._promised, promised = True, False
        if self.disk.is_writing:
            if self.disk.is_stalled:
                self._cluster.log(f"the disk of node {self.node} has finished its write")
            self.disk.end_wait()
        for shard, ready in self._readies:
            for message in ready.messages_after:
                self._post(shard.number, message.target, encode_message(message))
                promised = True
        return promised

    def end(self) -> None:
        """End a turn: apply the committed entries, and carry out their effects."""
        assert self._promised
        self._promised = False
        readies, self._readies = self._readies, []
        if self.is_short:
            self.is_short = False
            self._short_turns.end(readies)
        else:
            self._end(readies)

    def _end(self, readies: list[tuple[Shard, Ready]]) -> None:
        for shard, ready in readies:
            if ready.read_states:
                self._grant(ready)
            if ready.snapshot is not None:
                self._restore(shard, ready.snapshot)
            for entry in ready.committed:
                if entry.index > shard.applied:
                    self._apply(shard, entry)
            shard.raft.advance(ready)
            if ready.snapshot is not None:
                self._receiver.installed(shard)
        self._receiver.written()
        self._answer()

    def _grant(self, ready: Ready) -> None:
        for read in ready.read_states:
            if isinstance(read.context, bytes):
                self._questions.grant(read.context, read.index)
            else:
                self._clients.reads.grant(read.context, read.index)

    def _answer(self) -> None:
        """Do what has waited for entries to be applied."""
        cluster = self._cluster
        self._clients.answers.release()
        if cluster.memory.waiting:
            self._apply_in_memory()
        self._questions.serve()
        if cluster.deferred:
            cluster.run_deferred()
        if self._clients.reads:
            self._clients.operations.read_topology()

    def _catch_up(self) -> None:
        """Do what could not be done during the last write: it builds on the data on disk."""
        cluster = self._cluster
        cluster.idle = False
        waited, cluster.after_write = cluster.after_write, []
        for work in waited:
            work()
        if self._keeps_house_later:
            self._keeps_house_later = False
            self._drop_groups()
            self._housekeeping.tick(cluster.now_ms)
            self._receiver.tick()

    def peer_frames(self) -> list[tuple[str, bytes]]:
        """Return one frame for each peer that has records waiting."""
        cluster, frames = self._cluster, []
        head, topology = cluster.head, cluster.shard_zero.applied
        if cluster.detours:
            frames += self._peers.detours.frames()
        for node, peer in cluster.peers.items():
            # The same is asked within `frame`. Here it saves several calls in each turn.
            if peer.records or peer.done or peer.relays or peer.forwards or peer.transfer_answers:
                frames.append((node, peer.frame(head, topology)))
        return frames

    def part_frames(self) -> list[tuple[str, bytes]]:
        """Return the parts of snapshots.

        They are sent on links of their own, so that no other frame waits behind them.
        """
        cluster, frames = self._cluster, []
        for node, peer in cluster.peers.items():
            if peer.parts:
                parts = peer.part_frames(cluster.head, cluster.shard_zero.applied)
                frames += [(node, frame) for frame in parts]
        return frames

    def last_frames(self, why: str) -> list[tuple[str, bytes]]:
        """Return the frames that tell the other nodes why this node stops for good."""
        cluster = self._cluster
        said = Leads([], leaving=True, passes_on=True, stopped=why[:STOPPED_CHARACTERS_MAX])
        topology = cluster.shard_zero.applied
        return [
            (node, peer.apart(cluster.head, topology, said)) for node, peer in cluster.peers.items()
        ]

    def client_frames(self) -> list[tuple[bytes, bytes]]:
        """Return (identity, frame) for each client that has answers waiting."""
        return self._clients.frames()

    def _propose(self, shard: Shard, unix_ms: int) -> None:
        cluster = self._cluster
        if shard.in_service:
            topology = cluster.shard_zero.applied
            if shard.can_propose(topology):
                shard.propose(unix_ms, topology, cluster.is_open)
        elif shard.serving_term:
            shard.retire()
            for follow in self._services.follow:
                follow(shard.number)
            cluster.log(f"node {cluster.node} no longer leads shard {shard.number}")
        elif shard.inbox and shard.raft.role is not Role.LEADER:
            shard.inbox.clear()

    def _apply(self, shard: Shard, entry: Entry) -> None:
        raft = shard.raft
        applied = shard.apply(entry)
        if shard is self._cluster.shard_zero:
            self._metadata.learn(applied)
        if applied.in_service:
            self._clients.effects.carry_out(applied)
        elif not entry.data and entry.term == raft.term and raft.role is Role.LEADER:
            self._leadership.enter_service(shard)  # the entry is this node's own no-op
        if shard.machine.audited == entry.index:
            self._peers.auditor.applied(shard)

    def _apply_in_memory(self) -> None:
        """Apply the commands for the memory queues, and carry out their effects."""
        cluster, memory = self._cluster, self._cluster.memory
        while memory.waiting:
            self._clients.effects.carry_out(memory.apply_next(cluster.unix_ms, cluster.boot))

    def _install(self, shard: Shard, snapshot: Snapshot, write: GroupWrite) -> GroupWrite:
        """Return a write that replaces all data of a group by a leader's snapshot.

        The chunks and bodies of the snapshot are on disk already. A snapshot with index 0 only says
        who founded the group, and has nothing to restore.
        """
        index, chunks = snapshot.index, shard.storage.chunks_of(snapshot.index)
        assert chunks or not index, f"a snapshot of shard {shard.number} without its chunks"
        self._housekeeping.installed(shard)
        mark = Mark(index, snapshot.term, snapshot.membership, chunks if index else 0)
        return write._replace(install=mark)

    def _restore(self, shard: Shard, snapshot: Snapshot) -> None:
        """Load the state of an installed snapshot, which is on disk now."""
        if not snapshot.index:
            return
        shard.restore(snapshot.index)
        self._cluster.log(
            f"node {self._cluster.node} has shard {shard.number} up to entry {snapshot.index} "
            f"from a snapshot"
        )
        if shard is self._cluster.shard_zero:
            self._metadata.restored()

    def _post(self, group: int, target: int, message: bytes) -> None:
        peer = self._cluster.peers.get(self._cluster.names.get(target, ""))
        if peer is not None:
            incarnation = self.shards[group].storage.incarnation
            peer.records.append(RaftRecord(group, incarnation, memoryview(message)))

    # --- the cluster's nodes --------------------------------------------------------------

    @property
    def dismissed(self) -> tuple[int, str] | None:
        """Return (exit code, reason) if this node must stop: the cluster has dismissed it."""
        return self._cluster.dismissed

    @property
    def changes(self) -> Changes:
        """Return the changes to the list of nodes that operators have requested."""
        return self._peers.changes

    def join_answer(self, frame: bytes, charter: ClusterIdentity) -> bytes:
        """Return the answer to a new node that asks whether it may join."""
        try:
            ask = decode_ask(frame)
        except msgspec.DecodeError as error:
            self.counters.malformed_frames += 1
            return encode_join(JoinAnswer(f"not a question: {error}"))
        return encode_join(self._peers.roster.answer(ask, charter))

    def cluster_exists(self) -> bool:
        """See `Cluster.exists`."""
        return self._cluster.exists()

    def decides_alone(self) -> bool:
        """See `Cluster.decides_alone`."""
        return self._cluster.decides_alone()

    def endpoints(self) -> dict[str, tuple[str, int]]:
        """Return (host, port) of all nodes to which this node may send frames."""
        return self._peers.roster.endpoints()

    # --- looking inside -------------------------------------------------------------------

    def serving(self) -> bool:
        """Return whether this node can serve clients: it must know a leader of shard 0."""
        return self._cluster.serving()

    def readiness(self) -> tuple[bool, str]:
        """Return (ready, reason if not)."""
        return self._clients.status.readiness()

    def limits(self) -> dict[str, int]:
        """Return the cluster's limits by name, as far as this node knows them."""
        return values_of(self._limiter.limits)

    def change_limits(self, changes: Mapping[str, int]) -> str:
        """Ask for other limits. Return the reason if they are refused, or "".

        The new limits are in force when `limits` returns them.
        """
        return self._limiter.change(changes)

    def members(self) -> ClusterStatus:
        """Return the list of nodes."""
        return self._clients.status.cluster()

    def status(self) -> NodeStatus:
        """Return this node's view of everything."""
        return self.look()()

    def gather(self, what: str, then: Callable[[GatheredStatus], None]) -> None:
        """Ask all nodes, and call `then` with what they have said, within about a second."""
        open_to = self._open_to_everybody()

        def told(gathered: GatheredStatus) -> None:
            make = gathered.look
            look = lambda: msgspec.structs.replace(make(), open_to_everybody=open_to)  # noqa: E731
            then(gathered._replace(look=look))

        self._clients.inspector.gather(what, told)
        self._wake()

    def look(self) -> Callable[[], NodeStatus]:
        """Return a function that makes the same status as `status`, in any thread."""
        make, open_to = self._clients.status.look(), self._open_to_everybody()
        return lambda: msgspec.structs.replace(make(), open_to_everybody=open_to)


def _is_far_ahead(raft: RawNode) -> bool:
    return raft.last_index - raft.stable >= AHEAD_ENTRIES
