"""The other nodes, as this node knows them, and the records that wait to be sent to each.

A node gathers the records for a peer during a phase of a turn, and sends them in one frame. If the
frame cannot be sent, the node drops it and never keeps it. The number of the frame is used up, so
the receiver notices the gap.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from broker.wire.features import NEWEST
from broker.wire.peers import (
    Answered,
    AnyRecord,
    Bodies,
    ConfirmRecord,
    Detour,
    Forward,
    PeerFrame,
    Relay,
    State,
    TransferAnswers,
    encode_peer_frame,
)


@dataclass(frozen=True, slots=True)
class Head:
    """The fields at the beginning of every frame from this node."""

    cluster: bytes
    node: str
    boot: int
    address: str  #: host:port at which this node serves clients
    disk: bytes
    endpoint: str  #: host:port at which the other nodes reach this node
    page: str = ""  #: host:port at which browsers reach this node
    zone: str = ""  #: `Config.zone`
    holds_upgrade: bool = False

    def frame(
        self,
        number: int,
        topology: int,
        records: list[AnyRecord],
        target_disk: bytes = b"",
        target: str = "",
    ) -> PeerFrame:
        """Return a frame of this node. number 0: the frame is not counted."""
        return PeerFrame(
            self.cluster,
            self.node,
            self.boot,
            number,
            topology,
            self.address,
            records,
            self.disk,
            self.endpoint,
            target_disk,
            target,
            NEWEST,
            self.page,
            self.zone,
            self.holds_upgrade,
        )


CLOCKS_KEPT = 32
"""Reports of a peer's time. The one that was on its way for the shortest time counts."""


@dataclass(slots=True)
class RemoteNode:
    """One other node: what it has said about itself, and what waits to be sent to it."""

    node: str
    raft_id: int
    features: int = 0  #: see `PeerFrame.features`
    holds_upgrade: bool = False
    boot: int = 0  #: boot that sent the last frame; 0: this node has never heard the peer
    number_in: int = 0
    number_out: int = 0
    heard_ms: int = -1_000_000_000
    reset_ms: int = -1_000_000_001
    """When this node's link to the peer was last reset: perhaps the process has died."""
    linked_ms: int = -1_000_000_000  #: when a frame last came by the peer's own link; see `Detours`
    unheard: list[str] | None = None
    """Nodes that the peer does not hear; None: the peer passes on no frames."""
    clock_ms: int = 0  #: the peer's last reported time of day; 0: not known
    clock_told_ms: int = 0  #: when that report came
    clocks_ahead_ms: deque[int] = field(default_factory=lambda: deque(maxlen=CLOCKS_KEPT))
    """The peer's time of day in its last reports, minus this node's when they came."""
    stopped: str = ""
    """Why the process ended, as the peer said itself; "": it runs, or did not say."""
    busy_until_ms: int = 0
    """Until then the peer works on something large, and its silence is no failure."""
    leaving: bool = False  #: the peer has stopped or is about to, and must not lead any shard
    is_stalled: bool = False  #: a write to its disk does not end, so it answers no leader
    write_us: int = 0  #: this and the next two as in its last `Leads`
    is_slow: bool = False
    crowded: bool = False
    address: str = ""  #: host:port at which the peer serves clients
    page: str = ""  #: host:port at which browsers reach the peer; "": it has not said
    zone: str = ""  #: the peer's zone, as it says itself
    host: str = ""
    port: int = 0  #: with `host`: the address to which frames are sent now
    listed: tuple[str, int] = ("", 0)  #: (host, port) in the list of nodes
    disk: bytes = b""  #: id of the disk in the peer's first frame
    known_disk: bytes = b""  #: id of the peer's disk on shard 0
    endpoint: str = ""  #: host:port for peers, as the peer says itself
    unlisted: bool = False  #: the peer is not in the list of nodes
    trusted: bool = True  #: votes and acknowledgements count, because the peer has its known disk
    told_ms: int = -1_000_000_000  #: when this node last told the peer that it is dismissed
    records: list[AnyRecord] = field(default_factory=list)
    parts: list[Bodies | State | Detour | Answered] = field(default_factory=list)
    """Parts of snapshots and other large records, which are sent on a link of their own."""
    forwards: dict[int, list[tuple[int, bytes]]] = field(default_factory=dict)
    relays: dict[tuple[int, int], list[bytes]] = field(default_factory=dict)
    done: dict[tuple[int, int], dict[int, list[int]]] = field(default_factory=dict)
    transfer_answers: dict[tuple[int, int], TransferAnswers] = field(default_factory=dict)

    def confirm(self, shard: int, index: int, session: int, seq: int) -> None:
        """Confirm an operation of a session that the peer serves."""
        sessions = self.done.get((shard, index))
        if sessions is None:
            sessions = self.done[shard, index] = {}
        seqs = sessions.get(session)
        if seqs is None:
            sessions[session] = [seq]
        else:
            seqs.append(seq)

    def answer_transfer(self, source: int, shard: int, number: int, *, misrouted: bool) -> None:
        """Report that a transfer from a shard led by the peer has come to a shard here."""
        record = self.transfer_answers.get((source, shard))
        if record is None:
            record = self.transfer_answers[source, shard] = TransferAnswers(source, shard, [], [])
        (record.misrouted if misrouted else record.seqs).append(number)

    def relay(self, session: int, epoch: int, answer: bytes) -> None:
        """Send an encoded answer to a session that the peer serves since `epoch`, or before."""
        answers = self.relays.get((session, epoch))
        if answers is None:
            self.relays[session, epoch] = [answer]
        else:
            answers.append(answer)

    def forward(self, shard: int, session: int, command: bytes) -> None:
        """Send a session's command to a shard that the peer leads or keeps."""
        commands = self.forwards.get(shard)
        if commands is None:
            self.forwards[shard] = [(session, command)]
        else:
            commands.append((session, command))

    def frame(self, head: Head, topology: int) -> bytes:
        """Return all waiting records in one frame, in a sensible order; b"" if there are none.

        Deliveries come before confirms, because a cancel is confirmed after the last delivery.
        """
        records = self.records
        if self.relays:
            records += [
                Relay(session, answers, epoch) for (session, epoch), answers in self.relays.items()
            ]
            self.relays = {}
        if self.forwards:
            records += [Forward(shard, commands) for shard, commands in self.forwards.items()]
            self.forwards = {}
        if self.done:
            for (shard, index), sessions in self.done.items():
                records.append(ConfirmRecord(shard, index, list(sessions.items())))
            self.done = {}
        if self.transfer_answers:
            records += self.transfer_answers.values()
            self.transfer_answers = {}
        if not records:
            return b""
        self.records = []
        self.number_out += 1
        return self._encoded(head, self.number_out, topology, records)

    def part_frames(self, head: Head, topology: int) -> list[bytes]:
        """Return the waiting parts of snapshots, each in a frame of its own that is not counted."""
        parts, self.parts = self.parts, []
        return [self._encoded(head, 0, topology, [part]) for part in parts]

    def apart(self, head: Head, topology: int, *records: AnyRecord) -> bytes:
        """Return a frame with these records alone, which is not counted.

        Without records, the frame only shows that this node is alive.
        """
        return self._encoded(head, 0, topology, list(records))

    def _encoded(self, head: Head, number: int, topology: int, records: list[AnyRecord]) -> bytes:
        return encode_peer_frame(
            head.frame(number, topology, records, self.known_disk, target=self.node)
        )
