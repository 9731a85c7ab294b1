"""The status of the cluster as one node sees it, for /status and for the command line.

This is plain data: the engine fills it, and JSON carries it. Every node knows all sessions and
queues, because shard 0 is on every node. The counts of a queue are those of the node's own replica
of the queue's shard. So the leader of this shard has the newest counts.
"""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Any, Final

import msgspec

from broker.wire.cache import DirectoryView
from broker.wire.keys import KeyCount
from broker.wire.pressure import Gauge, Usage
from broker.wire.tasks import Deploy, GoneWorker

LATELY_MS: Final = 300_000
"""What `TaskStatus` calls lately, to a minute."""
FAILING_SHARE: Final = 10
"""A task is failing if one in so many of its runs fails."""
GONE_MS: Final = 3_600_000


class PeerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Another node of the cluster, as this one sees it."""

    node: str
    connected: bool
    last_heard_ms: int | None = None  #: since its last frame; None: never heard of
    client_address: str = ""  #: host:port for clients; "" until known
    clock_ahead_ms: int | None = None
    """Its time of day minus this node's, less the time that its report was on its way."""


class ShardStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One Raft group, as this node's replica sees it."""

    shard: int
    role: str  #: leader, follower, candidate, pre-candidate, learner
    leader: str  #: node id; "" while there is none
    term: int
    commit: int
    applied: int
    last: int  #: index of the last entry of this node's log
    first: int = 1  #: index of the first entry that the log still has, or would have
    receiving: str = ""  #: the node that sends a snapshot of it, while it comes
    departures: int = 0  #: messages on their way to other queues
    results: int = 0  #: values, counters, chords and their parts: `results_per_shard_max` of them
    in_service: bool = False  #: this node leads it, and has applied all that came before its term
    locks: int = 0  #: held, waited for, or not granted again yet
    lock_waiters: int = 0
    lock_leases: int = 0
    cached: int = 0  #: keys of caches
    results_archived: int = 0  #: older results, which are only on disk
    results_evicted: int = 0  #: because the shard was full, since this node started


class SessionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A client's session."""

    id: int
    vhost: str
    user: str
    node: str  #: that serves its client
    epoch: int  #: 1 + how often it was resumed
    client: dict[str, str]  #: what it said of itself: hostname, pid, product, ...
    connected: bool  #: false: lost, and in its grace
    info: dict[str, Any] = {}
    """What the client says of itself while it runs. /status knows this of the node's own clients
    alone."""


class QueueStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A queue and how many messages are in which state."""

    vhost: str
    name: str
    shard: int
    durable: bool
    exclusive: bool
    auto_delete: bool
    ready: int
    checked_out: int
    consumers: int
    scheduled: int = 0  #: wait for their time
    parked: int = 0  #: dead, and kept here until somebody decides
    departing: int = 0  #: on their way to another queue
    oldest_age_s: float | None = None  #: of the message that is ready for longest; None: none is
    ready_bytes: int | None = None  #: None: not counted, as the queue has no limit in bytes
    publish_rate: float = 0.0  #: messages per second, over the last 5; where the queue is led
    deliver_rate: float = 0.0
    ack_rate: float = 0.0
    arguments: dict[str, Any] = {}  #: as it was declared
    policy: str = ""  #: the name of the one that applies; "" for none
    settings: dict[str, Any] = {}
    """The result of arguments and policy, by argument name without `x-` and without the
    defaults."""
    paused_since_ms: int | None = None  #: None: it is not paused, or nobody knows
    paused_by: str = ""  #: the user; "": the same, or there are no users
    keys: int | None = None  #: that the queue knows; None: it has neither keys nor limits
    largest_keys: list[KeyCount] = []  #: those with the most ready messages, 20 at most
    demand: int | None = None
    """How many more worker slots would get work, given pauses, holds and limits. None: the node
    that counts does not report it."""
    unfinalized: int = 0  #: removed or lost tasks whose final state a worker has yet to store

    @property
    def is_paused(self) -> bool:
        """Whether the queue delivers nothing, by its name or by a policy."""
        return bool(self.settings.get("paused"))

    @property
    def pause_text(self) -> str:
        """Since when it is paused, and by whom, as far as that is known."""
        since = (
            "" if self.paused_since_ms is None else f" since {moment_text(self.paused_since_ms)}"
        )
        return since + (f" by {self.paused_by}" if self.paused_by else "")


class ExchangeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """An exchange, declared or predeclared."""

    vhost: str
    name: str
    kind: str
    durable: bool
    auto_delete: bool
    internal: bool
    arguments: dict[str, Any]
    policy: str  #: the name of the one that applies; "" for none


class BindingStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A binding. Bindings of the default exchange are not listed."""

    vhost: str
    exchange: str  #: where it leads from
    routing_key: str
    queue: str  #: where it leads; "": to an exchange
    destination: str  #: the name of that exchange
    arguments: dict[str, Any]


class WholeArguments(msgspec.Struct, frozen=True, kw_only=True):
    """Arguments that are too long, too deep or too odd for the other lists."""

    vhost: str
    kind: str  #: exchange, queue or binding
    names: tuple[str, ...]  #: its name; of a binding: exchange, routing key, queue, destination
    shown: dict[str, Any]  #: what the other lists have
    packed: bytes  #: the arguments in MessagePack


class PolicyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A policy. Of those that match a name, the one with the highest priority applies."""

    vhost: str
    name: str
    pattern: str
    apply_to: str  #: queues, exchanges, all
    priority: int
    settings: dict[str, Any]  #: by the names of arguments, without `x-`


class MemberStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A node in the list of the cluster's nodes."""

    node: str
    address: str  #: host:port for peers
    state: str  #: joining, member, leaving, removed
    known: bool  #: it has been in contact: its disk is registered
    connected: bool  #: the node that is asked hears it, or is it
    votes: list[int]  #: shards
    learns: list[int]  #: shards it has a copy of without a vote
    page: str = ""  #: host:port of its web page; "": not known
    leads: list[int] = []  #: shards
    drained: bool = False  #: it leads no shards while others can
    zone: str = ""  #: what may fail together with it


class ShardMove(msgspec.Struct, frozen=True, kw_only=True):
    """A shard whose copies move if the cluster is rebalanced."""

    shard: int
    comes: list[str]  #: nodes that get a copy
    goes: list[str]  #: nodes that have one, and delete it when the others have theirs
    bytes: int | None = None  #: about the size of one copy; null: its leader has not said it


class ClusterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The list of nodes, and how far the Raft groups have followed it."""

    version: int
    settled: bool  #: every shard is where this version wants it
    moving: list[int]  #: shards that are not, as far as this node has heard
    nodes: list[MemberStatus]
    cluster: str = ""  #: its name
    chosen: dict[int, str] = {}  #: shard -> the node that `raftmq cluster transfer` let lead it
    uneven: list[ShardMove] = []  #: what `raftmq cluster rebalance` would move, without sizes


class LostWorker(msgspec.Struct, frozen=True, kw_only=True):
    """A worker that went away without a goodbye."""

    worker: str  #: its name, such as w1@web1
    program: str
    pid: str
    host: str
    at_ms: int  #: when the cluster noticed it, in Unix time
    returned: int | None = None  #: messages that went back; None: not known
    lost: int | None = None  #: tasks that it ran and that failed with it


class Signs(msgspec.Struct, frozen=True, kw_only=True):
    """What a node has noticed about itself: see `broker.findings`."""

    commit_ms: float = 0.0  #: mean time to write a turn to disk, in the last 5 minutes
    elections: int = 0
    """Times that it became the leader of a shard that was not handed over, in 5 minutes."""
    cache_lapses: int = 0  #: leases that delayed writes to caches, in the last 5 minutes
    snapshots_failed: int = 0  #: in the last hour
    lock_waiters_more: int = 0  #: more waits for locks that it leads than 5 minutes ago
    damaged_records: int = 0  #: since its start, as all that follows
    audits_different: int = 0
    certificate_left_s: float | None = None  #: until it expires; None: there is none
    disk_free: float | None = None  #: share of the data directory's disk, 0 to 1; None: not known
    version: str = ""  #: of the node; "": of a version that does not say
    behind: dict[int, dict[str, int]] = {}
    """By shard that it leads: which nodes lack entries, and how many."""
    files_open: int = 0  #: files and connections; 0: not known
    files_max: int = 0  #: so many may be; 0: not known, or there is no limit
    tasks_lost: int = 0  #: running tasks whose worker went away, in the last hour
    lost_workers: list[LostWorker] = []  #: of the last day, the newest first
    slow_write_ms: float = 0.0  #: what a write takes, while the disk counts as slow; else 0
    stalled_s: int = 0  #: how long a write has hung, if that keeps the node out of service; else 0
    write_ms: float = 0.0  #: median of the last writes, or the longer one under way; 0: not known
    no_room: str = ""  #: why the node rejects new messages, and what to do; "": it accepts them
    store_free: float | None = None  #: share of `store_bytes_max`, 0 to 1; None: not known
    awaits_finalization: bool = False  #: all nodes are upgraded, but new features are held back
    throttled: float = 0.0  #: share of the last minute for which a CPU limit suspended the node
    resources: list[Gauge] = []
    usage: list[Usage] = []  #: the largest queues and all other owners, the largest first
    full_in_s: float | None = None
    """When the disk or the data file will reach its reserve, at the rate of the last hour."""


class Hour(msgspec.Struct, frozen=True, array_like=True):
    """What a node has counted as a leader in the last hour, in rows of 10 s, the oldest first.

    Messages in memory queues, such as events and replies, do not count.
    """

    newest: int = 0  #: Unix time at the end of the newest row, in units of 10 s
    published: list[int] = []
    delivered: list[int] = []
    acked: list[int] = []
    ready: list[int] = []  #: at the end of each row
    boot: int = 0  #: of the process that has counted; 0: a node of an older version


class TaskStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How one task name does in one shard."""

    vhost: str
    task: str
    states: dict[str, int] = {}  #: all runs so far, by how they ended
    ran_total_s: float = 0.0
    ended: int = 0  #: runs that succeeded or failed for good lately, or since it began to fail
    failed: int = 0
    failing_since_ms: int | None = None  #: None: it is well
    failed_in_a_row: int = 0
    failed_ms: int | None = None  #: of the last failure, as the next two
    error: str = ""
    message: str = ""
    timed: int = 0  #: runs with a duration, lately
    ran_s: float = 0.0  #: these together
    usual_timed: int = 0  #: the same of earlier runs, which count half each day
    usual_ran_s: float = 0.0
    retried: int = 0  #: runs in the last minutes that asked for a retry
    crashed: int = 0  #: runs in the last minutes whose process died, and whose task ran again


class ShardTasks(msgspec.Struct, frozen=True, kw_only=True):
    """What one shard knows of tasks: see `broker.findings.task_checks`."""

    now_ms: int
    tasks: list[TaskStatus] = []
    workers: list[GoneWorker] = []  #: that died, or lost tasks, in the last hour
    deploys: list[Deploy] = []  #: the last ones, on shard 0
    history_tasks: int = 0
    history_bytes: int = 0


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The complete status, as one node sees it."""

    version: str
    node: str
    boot: int  #: differs from one start of this node to the next
    cluster: str
    ready: bool  #: serves clients now
    reason: str  #: why it is not ready; "" when it is
    peers: list[PeerStatus]
    shards: list[ShardStatus]
    sessions: list[SessionStatus]
    queues: list[QueueStatus]
    cache: DirectoryView = DirectoryView()
    client_address: str = ""  #: host:port where clients are to connect; "": untold
    pid: int = 0  #: of its process; 0: of a version that does not say
    tls: bool = False  #: all of its ports speak TLS too
    open_to_everybody: str = ""
    """Why everybody who reaches the node can use it, and what to do; "" if it is not so."""
    signs: Signs = Signs()
    limits: dict[str, int] = {}  #: of the cluster; {}: of a version that does not say
    tasks: dict[int, ShardTasks] = {}  #: by shard that this node keeps


_decoder = msgspec.json.Decoder(NodeStatus)


def encode_status(status: NodeStatus) -> bytes:
    """Return the status as JSON, as /status serves it."""
    return msgspec.json.encode(status)


def decode_status(body: bytes) -> NodeStatus:
    """Raise `msgspec.DecodeError` when `body` is not the JSON of a status."""
    return _decoder.decode(body)


_cluster_decoder = msgspec.json.Decoder(ClusterStatus)


def encode_cluster(status: ClusterStatus) -> bytes:
    """Return the list of nodes as JSON, as /cluster/members serves it."""
    return msgspec.json.encode(status)


def decode_cluster(body: bytes) -> ClusterStatus:
    """Raise `msgspec.DecodeError` when `body` is not the JSON of a cluster's status."""
    return _cluster_decoder.decode(body)


# --- texts --------------------------------------------------------------------------------


def printable(text: str) -> str:
    """Replace what is not printable: a name from an application must not move the cursor."""
    return "".join(c if c.isprintable() else "?" for c in text)


def excerpt(text: str, most: int = 64) -> str:
    """Return the beginning of an unknown sender's text in one line, with escapes if not
    printable."""
    short = "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text[:most])
    return short if len(text) <= most else f"{short}..."


def process_text(pid: str, host: str) -> str:
    """Return in which process a client runs, as far as it has said; "" if it has not."""
    if not (pid or host):
        return ""
    return f" (process {printable(pid) or '?'} on {printable(host) or '?'})"


def age_text(seconds: float | None) -> str:
    """Return an age in the largest unit that fits about twice: 3s, 12m, 5h, 2d."""
    if seconds is None:
        return "-"
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * size:
            return f"{int(seconds // size)}{unit}"
    return f"{int(seconds)}s"


def moment_text(unix_ms: int) -> str:
    """Return a time for people. A time that no calendar has is returned as a number."""
    try:
        time = datetime.fromtimestamp(unix_ms / 1000, timezone.utc)
    except (ValueError, OverflowError, OSError):
        return f"{unix_ms} ms"
    return time.strftime("%Y-%m-%d %H:%M:%S UTC")
