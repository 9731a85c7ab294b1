"""The protocol for all that shard 0 keeps: sessions, exchanges, queues, policies and nodes.

An operation stands beside the command that it becomes.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntFlag
from typing import Any, Final, TypeAlias

from broker.wire.base import Answer, Arguments, ClientCommand, ClientOperation, Command, Operation

# --- sessions -----------------------------------------------------------------------------


class Hello(Operation, frozen=True, tag=1):
    """The first operation on every link: open a session (session 0), or resume one with its
    token. Answer: `Welcome` or `Denied`."""

    version: int
    session: int
    token: bytes
    vhost: str
    user: str
    credentials: dict[str, bytes]  #: reserved for authentication
    grace_ms: int  #: the client's wish; 0: the node's `grace_ms`; the node's limit applies
    client: dict[str, str]  #: hostname, pid, product, version: for people to read
    seq: int = 0  #: the session's next seq; lower ones belong to other links; 0: not told
    turn: int = 0  #: number of the client's links so far; a `Hello` of an older link is late


class Welcome(Answer, frozen=True, tag=1):
    """The link is in service.

    After a resume the client repeats the operations that have no answer. Then it sends
    `AttachSession` for each shard from which it consumes. If (node, boot) has changed, the client's
    consumers of its memory queues are gone, and it consumes again.
    """

    session: int
    token: bytes
    epoch: int
    node: str
    boot: int
    grace_ms: int
    body_bytes_max: int
    nodes: list[str]  #: host:port of every node, for reconnecting
    header_bytes_max: int = 1 << 20
    shards: int = 0  #: of the cluster, for `placement.cache_shard`
    feature: int = 0  #: the newest `Feature` of this node; 0: one before `TASK_RECORDS`


class Denied(Answer, frozen=True, tag=2):
    """The node refuses service on this link: SESSION_EXPIRED, ACCESS_REFUSED, NOT_ALLOWED
    (version).

    A node refuses a `Hello` of another version at once. No client speaks version 0. So a `Hello` of
    version 0 asks for the address of the node's HTTP server. It needs no session, and is answered
    even while the cluster has no leader.
    """

    code: int
    text: str
    http_address: str = ""  #: host:port as in the node's settings, perhaps a wildcard; "": not told
    boot: int = 0  #: of the node, as in its status; 0: not told


class SessionOpen(Command, frozen=True, tag=40):
    """Open a session that `node` serves. The proposer chose all random values and names."""

    node: str
    boot: int  #: of the node: a restarted node has forgotten its sessions
    link: int  #: the node's number for the client's link, to which the answer goes
    token: bytes  #: the secret by which the client resumes
    vhost: str
    user: str
    grace_ms: int
    client: dict[str, str]  #: hostname, pid, product, ...: for people to read
    turn: int = 0  #: see `Hello`


class SessionResume(Command, frozen=True, tag=41):
    """Resume a session, because its client is back, perhaps at another node. The epoch grows."""

    session: int
    token: bytes
    node: str
    boot: int
    link: int
    turn: int = 0


class Goodbye(Operation, frozen=True, tag=2):
    """End the session cleanly. Its messages return to their queues at once."""


SAID_GOODBYE: Final = "closed by the client"
"""The reason for the end of a session whose client has sent `Goodbye`."""


class SessionClose(Command, frozen=True, tag=42):
    """End a session: by a clean close (epoch 0), or by an expiry.

    An expiry is void if the epoch has grown.
    """

    session: int
    epoch: int
    reason: str


class Beat(Answer, frozen=True, tag=10):
    """Sent to every client at each beat interval. A client that misses three changes to another
    node.

    serving: whether the node reaches a leader of shard 0. If this is false for long, change to
    another node.

    nearer: host:port of the node that leads most of what the client uses. It is empty if this node
    is as good.

    why: the reason why the node does not serve. In this case clients whose session is not open yet
    get a `Beat` too. They also get one that says why they must wait at a node that serves.

    nodes: host:port of every node, if they have changed since the `Welcome`, or since the last
    `Beat` that had them.
    """

    serving: bool
    nearer: str = ""
    why: str = ""
    nodes: tuple[str, ...] = ()


class Describe(ClientOperation, frozen=True, tag=28):
    """Replace what the session's client says of itself, as `Inspect` shows it. Confirmed.

    The session's node keeps this in memory.
    """

    info: dict[str, Any]


class Inspect(ClientOperation, frozen=True, tag=17):
    """Look at the cluster. Reply: plain data.

    `what` is "queues", "sessions", "status", "exchanges", "bindings", "policies" or "arguments".
    The last four are of the newest topology. Of them `arguments` chooses those of this `vhost`, and
    of bindings those with this `exchange` or `queue`.
    """

    what: str
    arguments: Arguments | None = None


# --- exchanges ----------------------------------------------------------------------------


class DeclareExchange(ClientOperation, frozen=True, tag=10):
    """Declare an exchange. Confirmed."""

    name: str
    kind: str
    durable: bool = True
    auto_delete: bool = False
    internal: bool = False
    passive: bool = False
    arguments: Arguments | None = None


class ExchangeDeclare(ClientCommand, frozen=True, tag=50):
    """Declare an exchange."""

    name: str
    kind: str  #: direct, fanout, topic, headers
    durable: bool
    auto_delete: bool
    internal: bool
    passive: bool
    arguments: Arguments | None


class DeleteExchange(ClientOperation, frozen=True, tag=11):
    """Delete an exchange. Confirmed, even if there is none."""

    name: str
    if_unused: bool = False


class ExchangeDelete(ClientCommand, frozen=True, tag=51):
    """Delete an exchange and its bindings."""

    name: str
    if_unused: bool


class BindExchange(ClientOperation, frozen=True, tag=18):
    """Bind an exchange to another one. Confirmed.

    If the exchange `source` gets a message that matches the binding, `destination` gets it too.
    """

    destination: str
    source: str
    routing_key: str
    arguments: Arguments | None = None


class ExchangeBind(ClientCommand, frozen=True, tag=58):
    """Bind an exchange to another one: `destination` gets what `source` gets and the binding
    matches."""

    destination: str
    source: str
    routing_key: str
    arguments: Arguments | None


class UnbindExchange(ClientOperation, frozen=True, tag=19):
    """Remove a binding between two exchanges. Confirmed, even if there is none."""

    destination: str
    source: str
    routing_key: str
    arguments: Arguments | None = None


class ExchangeUnbind(ClientCommand, frozen=True, tag=59):
    """Remove a binding between two exchanges."""

    destination: str
    source: str
    routing_key: str
    arguments: Arguments | None


# --- queues -------------------------------------------------------------------------------


class QueueFlag(IntFlag):
    """How a queue was declared; the numbers are added."""

    DURABLE = 1
    EXCLUSIVE = 2
    AUTO_DELETE = 4


class DeclareQueue(ClientOperation, frozen=True, tag=12):
    """Declare a queue. Reply: (name, ready messages, consumers).

    If a queue has no name, the client makes one up.
    """

    name: str
    passive: bool = False
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    arguments: Arguments | None = None


class QueueDeclare(ClientCommand, frozen=True, tag=52):
    """Declare a queue. Replies a `QueueRecord` (see topology), also of an equivalent existing
    queue.

    gone: the id of the queue that a first attempt replied, but that did not exist any more. Once
    this queue is removed here too, it is declared anew.
    """

    name: str
    flags: int
    passive: bool
    arguments: Arguments | None
    gone: int = 0
    has_limits: bool = False  #: it has limits of `key_limits.py`, and all nodes know them


class DeleteQueue(ClientOperation, frozen=True, tag=13):
    """Delete a queue. Reply: how many ready messages were deleted with it; 0 if there was no
    queue."""

    name: str
    if_unused: bool = False
    if_empty: bool = False


class QueueRemove(ClientCommand, frozen=True, tag=53):
    """Remove a queue and its bindings from the topology. Its content was dropped before."""

    queue: int


class BindQueue(ClientOperation, frozen=True, tag=14):
    """Bind a queue to an exchange. Confirmed."""

    queue: str
    exchange: str
    routing_key: str
    arguments: Arguments | None = None


class Bind(ClientCommand, frozen=True, tag=54):
    """Bind a queue to an exchange."""

    queue: str
    exchange: str
    routing_key: str
    arguments: Arguments | None


class UnbindQueue(ClientOperation, frozen=True, tag=15):
    """Remove a binding of a queue. Confirmed, even if there is none."""

    queue: str
    exchange: str
    routing_key: str
    arguments: Arguments | None = None


class Unbind(ClientCommand, frozen=True, tag=55):
    """Remove a binding of a queue."""

    queue: str
    exchange: str
    routing_key: str
    arguments: Arguments | None


# --- policies -----------------------------------------------------------------------------


class SetPolicy(ClientOperation, frozen=True, tag=24):
    """Add or replace a policy of the session's virtual host. Confirmed."""

    name: str
    pattern: str
    apply_to: str  #: queues, exchanges, all
    priority: int
    settings: dict[str, Any]  #: by the names of arguments, without `x-`


class PolicySet(ClientCommand, frozen=True, tag=56):
    """Add or replace a policy of the session's virtual host."""

    name: str
    pattern: str  #: for the names of the queues and exchanges to which the policy applies
    apply_to: str  #: queues, exchanges, all
    priority: int  #: the matching policy with the highest priority applies
    settings: dict[str, Any]  #: by the names of arguments, without `x-`
    has_limits: bool = False  #: it has limits of `key_limits.py`, and all nodes know them


class DeletePolicy(ClientOperation, frozen=True, tag=25):
    """Delete a policy. Confirmed; NOT_FOUND if there is none of this name."""

    name: str


class PolicyDelete(ClientCommand, frozen=True, tag=57):
    """Delete a policy of the session's virtual host."""

    name: str


class PauseQueue(ClientOperation, frozen=True, tag=29):
    """Let a queue deliver nothing, or deliver again. Confirmed; the queue's shard follows soon."""

    name: str
    paused: bool = True


class QueuePause(ClientCommand, frozen=True, tag=125):
    """Pause a queue of the session's virtual host, or end its pause."""

    name: str
    paused: bool


# --- the cluster's nodes ------------------------------------------------------------------

# `version` is the version of the list that the proposer knew. If the list has another version by
# now, nothing happens.


class ClusterFound(Command, frozen=True, tag=60):
    """Begin the list with the cluster's first nodes. Nothing happens if there is a list already."""

    nodes: tuple[tuple[str, str, int], ...]  #: (name, host, peer port)


class NodeAdd(Command, frozen=True, tag=61):
    """Add a node. It gets a copy of shard 0, and has no vote yet."""

    version: int
    name: str
    host: str
    port: int


class NodePromote(Command, frozen=True, tag=62):
    """Make a node that has joined a member: it votes, and takes its share of the shards."""

    version: int
    name: str
    even: bool = False  #: do what `CopiesSpread` does, too


class NodeRemove(Command, frozen=True, tag=63):
    """Remove a node: it gives away what it has, and never comes back under this name."""

    version: int
    name: str


class NodeSeen(Command, frozen=True, tag=64):
    """Record a contact with a node: which disk it has, and where it listens to other nodes.

    A disk that is known already never changes. An empty host or a port 0 means: as it was.
    """

    name: str
    disk: bytes
    host: str
    port: int


class ClusterSettle(Command, frozen=True, tag=65):
    """All Raft groups have reached this version of the list."""

    version: int


class NodeDrain(Command, frozen=True, tag=66):
    """Let a node lead no shards, or let it lead its share again."""

    name: str
    drained: bool


class LeadersChoose(Command, frozen=True, tag=67):
    """Let a node lead these shards while it is well. An empty name ends earlier choices."""

    name: str
    shards: tuple[int, ...]


class ZonesSet(Command, frozen=True, tag=68):
    """Note in which zones nodes are. Copies of shards move, so this is a change of the list."""

    version: int
    zones: tuple[tuple[str, str], ...]  #: (node, zone)


class CopiesSpread(Command, frozen=True, tag=69):
    """Give all nodes about the same number of copies, from now on. This is a change of the list.

    It need not wait until the first list is settled: a new cluster has nothing to move yet.
    """

    version: int


_SessionOperation: TypeAlias = Hello | Goodbye | Describe | Inspect
_ExchangeOperation: TypeAlias = DeclareExchange | DeleteExchange | BindExchange | UnbindExchange
_QueueOperation: TypeAlias = DeclareQueue | DeleteQueue | BindQueue | UnbindQueue | PauseQueue
_DeclareOperation: TypeAlias = _ExchangeOperation | _QueueOperation
MetadataOperation: TypeAlias = _SessionOperation | _DeclareOperation | SetPolicy | DeletePolicy

SessionCommand: TypeAlias = SessionOpen | SessionResume | SessionClose
_ExchangeCommand: TypeAlias = ExchangeDeclare | ExchangeDelete | ExchangeBind | ExchangeUnbind
_QueueCommand: TypeAlias = QueueDeclare | QueueRemove | QueuePause | Bind | Unbind
TopologyCommand: TypeAlias = _ExchangeCommand | _QueueCommand | PolicySet | PolicyDelete
_ListCommand: TypeAlias = (
    ClusterFound | NodeAdd | NodePromote | NodeRemove | NodeSeen | ClusterSettle
)
ClusterCommand: TypeAlias = _ListCommand | NodeDrain | LeadersChoose | ZonesSet | CopiesSpread

METADATA_CHANGES: Final[Mapping[type[ClientOperation], type[TopologyCommand]]] = {
    DeclareExchange: ExchangeDeclare,
    DeleteExchange: ExchangeDelete,
    BindExchange: ExchangeBind,
    UnbindExchange: ExchangeUnbind,
    BindQueue: Bind,
    UnbindQueue: Unbind,
    SetPolicy: PolicySet,
    DeletePolicy: PolicyDelete,
    PauseQueue: QueuePause,
}
"""Operation on metadata -> its command: see `base.converted`."""
