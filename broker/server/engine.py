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
`turns.py` has these steps. `node.py` and the simulation call the engine in the same way.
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
from broker.server.pressure_updates import PressureUpdates
from broker.server.services import MACHINES, OBSERVERS, SERVICES
from broker.server.short_turns import ShortTurns
from broker.server.turns import Turns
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
from broker.wire.peers import Leads
from broker.wire.plans import TOPOLOGY
from broker.wire.status import ClusterStatus, NodeStatus
from raftlog.chance import Chance
from raftlog.messages import Membership
from raftlog.storage import GroupStore

IDLE_HEARTBEAT_TICKS = 16
"""How often, in ticks, leaders send a heartbeat for shards in which nothing happens."""
TICKS_AT_ONCE = 4
"""How many ticks an idle node may pass at once."""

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
        unsent_bytes: Callable[[], dict[bytes | str, int]] = dict,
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

        unsent_bytes: see `Cluster.unsent_bytes`.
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
        cluster.unsent_bytes = unsent_bytes
        self.counters = cluster.counters
        self.disk = cluster.disk_speed
        self.wrote = self.disk.wrote
        """Call this after each write, with the microseconds that it has taken."""
        self._clients = clients = Clients(cluster, homes, (*SERVICES, *OBSERVERS), auth)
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
        self.pressure = cluster.pressure
        self.note_resources = PressureUpdates(cluster, self._housekeeping, self._leadership).update
        self._clock = Clock(cluster)
        self._short_turns = ShortTurns(cluster)
        self._turns = turns = Turns(
            cluster,
            store,
            clients,
            peers,
            clock=self._clock,
            housekeeping=self._housekeeping,
            leadership=self._leadership,
            metadata=self._metadata,
            short_turns=self._short_turns,
        )
        # The steps of a turn. Methods that only passed them on would cost a call in every turn.
        self.has_work, self.begin = turns.has_work, turns.begin
        self.apply_durable = turns.apply_durable
        self.wait_for_disk, self.meanwhile = turns.wait_for_disk, turns.meanwhile
        self.promise, self.end = turns.promise, turns.end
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
        is_writing = self._turns.keeps_house_later = self.disk.is_writing
        if not is_writing:
            self._turns.drop_groups()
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

    def leave(self) -> None:
        """Begin to stop: hand over all shards led here. Continue to tick until `has_left`."""
        self._cluster.idle = False
        self._leaving.begin()

    def has_left(self) -> bool:
        """Return whether other nodes lead all shards, or no other node can take over."""
        return self._leaving.is_done()

    def _open_group(self, number: int) -> Shard:
        """Create a group that this node must keep. The group's leader sends the data."""
        self._cluster.log(f"node {self._cluster.node} starts a replica of shard {number}")
        storage = self._store.add_group(number, Membership())
        shard = open_shard(self._config, MACHINES, number, storage, self._random, "")
        self.shards[number] = shard
        return shard

    # --- what goes out --------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Return whether the last turn was short and has left nothing to do."""
        return self._cluster.idle

    @property
    def is_short(self) -> bool:
        """See `Turns.is_short`."""
        return self._turns.is_short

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
