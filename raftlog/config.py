"""Configuration of a Raft node: timeouts, election options and flow control limits."""

from dataclasses import dataclass

from raftlog.errors import ConfigError
from raftlog.randomness import RandomSource


@dataclass(slots=True, frozen=True)
class Config:
    """The configuration of a Raft node. Invalid values raise `ConfigError`."""

    #: ID of this node. Must be positive, and must never be reused after a node loses its disk.
    id: int

    # --- timeouts, in ticks --------------------------------------------------------------

    #: Election timeout. A follower that receives nothing from a leader starts an election after
    #: between one and two times this many ticks. It is also the time after which a leader without a
    #: responsive quorum steps down, and after which a leadership transfer is canceled.
    election_tick: int = 10
    #: Interval between a leader's heartbeats.
    heartbeat_tick: int = 2
    #: Snapshot timeout. If the application reports no progress on a snapshot transfer for this
    #: long, the leader resumes probing the follower.
    snapshot_tick: int = 600

    # --- elections -----------------------------------------------------------------------

    #: Run a pre-vote before each election, so that a rejoining node does not disrupt the leader.
    pre_vote: bool = True
    #: Make a leader step down when it loses its quorum, and make followers ignore vote requests
    #: while they have a live leader.
    check_quorum: bool = True
    #: Make a leader step down when it is no longer a voter.
    step_down_on_removal: bool = True

    # --- limits --------------------------------------------------------------------------

    #: Maximum entry bytes per append message. A single larger entry is still sent.
    max_entry_bytes_per_message: int = 1 << 20
    #: Maximum number of unacknowledged appends per follower. At the limit, only empty appends are
    #: sent.
    max_inflight_messages: int = 256
    #: Maximum unacknowledged entry bytes per follower. One append is always allowed.
    max_inflight_bytes: int = 16 << 20
    #: Maximum total size of uncommitted proposals. Beyond it, proposing raises `ProposalDropped`.
    #: One proposal is always allowed.
    max_uncommitted_bytes: int = 64 << 20
    #: Maximum bytes of committed entries in one `Ready`. A `Ready` can always hold one entry, and
    #: the remainder follows in the next one.
    max_committed_bytes_per_ready: int = 4 << 20
    #: Maximum bytes of already durable entries to keep in memory at the tail of the log.
    max_cached_bytes: int = 1 << 20
    #: Maximum number of pending ReadIndex requests. At the limit, a leader raises `ReadRefused` and
    #: a follower discards its oldest forwarded read.
    max_pending_reads: int = 4096

    # --- latency -------------------------------------------------------------------------

    #: Broadcast a new commit index immediately, in an empty append if necessary. If false, it is
    #: piggybacked on the next append or heartbeat.
    eager_commit: bool = True
    #: Send entries immediately only to as many followers as a quorum requires (the "thrifty"
    #: optimization of Paxos). The remaining, low-priority followers receive entries when the
    #: application calls `flush`, and at each heartbeat.
    low_priority_followers: bool = False
    #: Reserved for writing several `Ready` batches to disk concurrently. Not supported.
    async_storage_writes: bool = False

    # --- startup -------------------------------------------------------------------------

    #: Index of the last entry that the state machine has applied. The storage must report the
    #: membership as of this entry.
    applied: int = 0
    #: Random number generator; if None, one is created from `seed`. It must produce a different
    #: sequence after each restart, because it also numbers the reads forwarded to the leader.
    rng: RandomSource | None = None
    seed: int = 0

    def __post_init__(self) -> None:
        if self.async_storage_writes:
            raise ConfigError("async_storage_writes is not supported")
        if self.id <= 0:
            raise ConfigError(f"id must be positive, not {self.id}")
        if not 0 < self.heartbeat_tick < self.election_tick:
            raise ConfigError("heartbeat_tick must be positive and below election_tick")
        for name in _POSITIVE:
            if getattr(self, name) <= 0:
                raise ConfigError(f"{name} must be positive")
        if self.applied < 0 or self.max_cached_bytes < 0:
            raise ConfigError("applied and max_cached_bytes must not be negative")


_POSITIVE = (
    "snapshot_tick",
    "max_entry_bytes_per_message",
    "max_inflight_messages",
    "max_inflight_bytes",
    "max_uncommitted_bytes",
    "max_committed_bytes_per_ready",
    "max_pending_reads",
)
