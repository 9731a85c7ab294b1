"""The state that this node tracks for each peer, including the records waiting to be sent.

Records for a peer are collected during one phase of a loop iteration and sent as a single frame. A
frame that cannot be sent is dropped, not retried. Its sequence number is consumed, so the receiver
detects the gap.
"""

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


@dataclass(slots=True)
class FrameHeader:
    """The header fields of every frame that this node sends."""

    cluster: bytes
    node: str
    boot: int
    address: str  #: host:port at which this node serves clients
    disk: bytes
    endpoint: str  #: host:port at which peers reach this node
    page: str = ""  #: host:port of this node's dashboard
    zone: str = ""  #: this node's failure domain (`Config.zone`)
    holds_upgrade: bool = False
    incarnation: int = 0
    no_auto_repair: bool = False
    writes: int | None = None
    fork: str = ""
    founding_factor: int = 0
    is_reached: bool | None = None

    def frame(
        self,
        number: int,
        topology: int,
        records: list[AnyRecord],
        target_disk: bytes = b"",
        target: str = "",
        *,
        target_writes: int = 0,
        dialed: tuple[str, int] | None = None,
    ) -> PeerFrame:
        """Build a frame with this header. A `number` of 0 marks the frame as unsequenced."""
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
            self.incarnation,
            self.no_auto_repair,
            self.writes,
            target_writes,
            self.fork,
            self.founding_factor,
            dialed,
            self.is_reached,
        )


CLOCKS_KEPT = 32
"""Number of clock reports kept per peer. The one with the shortest transit time is used."""


@dataclass(slots=True)
class RemoteNode:
    """A peer: its last reported state and the records waiting to be sent to it."""

    node: str
    raft_id: int
    features: int = 0  #: the feature level that the peer supports; see `PeerFrame.features`
    holds_upgrade: bool = False
    no_auto_repair: bool = False
    incarnation: int = 0  #: the highest one in the node list or in the peer's frames
    known_since_ms: int = 0  #: when this node learned of that incarnation
    writes: int = 0  #: the highest write count that this incarnation has reported
    plans_rebuild: bool = False
    boot: int = 0  #: boot ID in the peer's last frame, or 0 if none has arrived
    accepted_boot: int = 0  #: the same, but including unsequenced frames; see `CloneCheck`
    is_reached: bool | None = None  #: see `PeerFrame.is_reached`
    is_expected: bool = True  #: the node list or this node's settings have its `endpoint`
    number_in: int = 0
    number_out: int = 0
    heard_ms: int = -1_000_000_000
    reset_ms: int = -1_000_000_001
    """When the link to the peer was last reset, which may mean that its process died."""
    linked_ms: int = -1_000_000_000  #: when a frame last arrived directly; see `Detours`
    unheard: list[str] | None = None
    """Nodes from which the peer receives nothing directly, or None until it reports them."""
    clock_ms: int = 0  #: the peer's last reported wall-clock time, or 0 if unknown
    clock_received_ms: int = 0  #: when that report arrived
    clocks_ahead_ms: deque[int] = field(default_factory=lambda: deque(maxlen=CLOCKS_KEPT))
    """For each recent report, the peer's wall-clock time minus this node's time on arrival."""
    stopped: str = ""
    """The reason that the peer gave for stopping, or "" if it is running or gave none."""
    busy_until_ms: int = 0
    """Time until which the peer has announced that it is busy and may not respond."""
    leaving: bool = False  #: the peer has stopped or is stopping, and must not become a leader
    is_stalled: bool = False  #: a disk write is stuck, so the peer doesn't respond to leaders
    write_us: int = 0  #: this and the next two fields are from the peer's last `Leads`
    is_slow: bool = False
    crowded: bool = False
    address: str = ""  #: host:port at which the peer serves clients
    page: str = ""  #: host:port of the peer's dashboard, or "" if unknown
    zone: str = ""  #: the zone that the peer reports
    host: str = ""
    port: int = 0  #: `host` and `port` are where frames are currently sent
    listed: tuple[str, int] = ("", 0)  #: (host, port) in the node list
    disk: bytes = b""  #: disk ID from the peer's first frame
    known_disk: bytes = b""  #: disk ID recorded in shard 0
    endpoint: str = ""  #: the host:port that the peer advertises to other nodes
    unlisted: bool = False  #: the peer is not in the node list
    trusted: bool = True  #: the peer has the expected disk ID, so its votes and acks count
    dismissed_ms: int = -1_000_000_000  #: when the peer was last sent `Dismissed`
    records: list[AnyRecord] = field(default_factory=list)
    parts: list[Bodies | State | Detour | Answered] = field(default_factory=list)
    """Snapshot parts and other large records, which are sent over a separate link."""
    forwards: dict[int, list[tuple[int, bytes]]] = field(default_factory=dict)
    relays: dict[tuple[int, int], list[bytes]] = field(default_factory=dict)
    done: dict[tuple[int, int], dict[int, list[int]]] = field(default_factory=dict)
    transfer_answers: dict[tuple[int, int], TransferAnswers] = field(default_factory=dict)

    def confirm(self, shard: int, index: int, session: int, seq: int) -> None:
        """Queue a confirmation, which this peer forwards to the client that sent the operation."""
        sessions = self.done.get((shard, index))
        if sessions is None:
            sessions = self.done[shard, index] = {}
        seqs = sessions.get(session)
        if seqs is None:
            sessions[session] = [seq]
        else:
            seqs.append(seq)

    def answer_transfer(self, source: int, shard: int, number: int, *, misrouted: bool) -> None:
        """Queue an acknowledgement for messages transferred from a shard that the peer leads."""
        record = self.transfer_answers.get((source, shard))
        if record is None:
            record = self.transfer_answers[source, shard] = TransferAnswers(source, shard, [], [])
        (record.misrouted if misrouted else record.seqs).append(number)

    def relay(self, session: int, epoch: int, answer: bytes) -> None:
        """Queue an encoded response for the peer to pass on to one of its sessions.

        The peer must have been serving the session since `epoch` or earlier.
        """
        answers = self.relays.get((session, epoch))
        if answers is None:
            self.relays[session, epoch] = [answer]
        else:
            answers.append(answer)

    def forward(self, shard: int, session: int, command: bytes) -> None:
        """Queue a session's command for a shard that the peer leads or holds in memory."""
        commands = self.forwards.get(shard)
        if commands is None:
            self.forwards[shard] = [(session, command)]
        else:
            commands.append((session, command))

    def frame(self, head: FrameHeader, topology: int) -> bytes:
        """Encode all pending records as one frame. Return b"" if there are none.

        Deliveries precede confirms, because a client must receive a consumer's last delivery before
        the confirmation that the consumer was canceled.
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

    def part_frames(self, head: FrameHeader, topology: int) -> list[bytes]:
        """Encode each pending snapshot part as its own unsequenced frame."""
        parts, self.parts = self.parts, []
        return [self._encoded(head, 0, topology, [part]) for part in parts]

    def unsequenced_frame(self, head: FrameHeader, topology: int, *records: AnyRecord) -> bytes:
        """Encode only the given records as an unsequenced frame.

        A frame without records serves as a heartbeat.
        """
        return self._encoded(head, 0, topology, list(records))

    def _encoded(
        self, head: FrameHeader, number: int, topology: int, records: list[AnyRecord]
    ) -> bytes:
        return encode_peer_frame(
            head.frame(
                number,
                topology,
                records,
                self.known_disk,
                target=self.node,
                target_writes=self.writes,
                dialed=(self.host, self.port),
            )
        )
