"""Protocol for the metadata shard: sessions, exchanges, queues, policies and membership.

Each operation is defined next to its command.
"""

from collections.abc import Mapping
from enum import IntFlag
from typing import Any, Final

from broker.wire.arguments import ApplyArguments as ApplyArguments
from broker.wire.arguments import ArgumentsApply as ArgumentsApply
from broker.wire.base import Answer, Arguments, ClientCommand, ClientOperation, Command, Operation

# --- sessions -----------------------------------------------------------------------------


class Hello(Operation, frozen=True, tag=1):
    """Open a new session (session 0), or resume a session with its token.

    This is the first operation on every connection. Answer: `Welcome` or `Denied`.
    """

    version: int
    session: int
    token: bytes
    vhost: str
    user: str
    credentials: dict[str, bytes]  #: reserved for authentication
    grace_ms: int  #: requested grace period, capped by the node; 0: the node's `grace_ms`
    client: dict[str, str]  #: hostname, pid, product, version; see `outdated_client_error`
    seq: int = 0  #: the session's next seq; lower seqs belong to other connections; 0: not sent
    turn: int = 0  #: the client's connection count, used to detect a stale `Hello`


SILENCE_GRACE: Final = "silence_grace_ms"
"""The key in `Hello.client` that requests a longer grace period for a client that has gone silent.

It applies unless a node saw the client close its connection.
"""


class Welcome(Answer, frozen=True, tag=1):
    """Confirms that the session is established on this connection.

    After resuming, the client resends its pending operations and then sends `AttachSession` for
    each shard that it consumes from. If (node, boot, arrival) has changed, its consumers on memory
    queues no longer exist and it must subscribe again.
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
    shards: int = 0  #: number of shards in the cluster, for `placement.cache_shard`
    feature: int = 0  #: this node's feature level; see `Release`
    #: epoch since which this node has hosted the session; 0: not sent. An attempt that the client
    #: abandoned may have moved the session away in between.
    arrival: int = 0
    enabled: int = 0  #: the feature level that the cluster has enabled; 0: not sent
    cluster: str = ""  #: the cluster's ID, which a restore changes; "": not sent


class Denied(Answer, frozen=True, tag=2):
    """Rejects the connection with SESSION_EXPIRED, ACCESS_REFUSED or NOT_ALLOWED (wrong version).

    A node immediately rejects a `Hello` with a different protocol version. No client uses version
    0, so a `Hello` with that version serves to look up the address of the node's HTTP server. The
    lookup needs no session and works even while the cluster has no leader.
    """

    code: int
    text: str
    http_address: str = ""  #: configured host:port, possibly a wildcard; "": not sent
    boot: int = 0  #: the node's boot id, as in its status; 0: not sent


class SessionOpen(Command, frozen=True, tag=40):
    """Open a session served by `node`.

    The proposing node generates all random values and names, so that every replica gets the same
    ones.
    """

    node: str
    boot: int  #: the node's boot id, because a node loses its connections on restart
    link: int  #: the node's id for the client connection that receives the response
    token: bytes  #: secret with which the client resumes the session
    vhost: str
    user: str
    grace_ms: int
    client: dict[str, str]  #: informational: hostname, pid, product, ...
    turn: int = 0  #: see `Hello`


class SessionResume(Command, frozen=True, tag=41):
    """Resume a session after its client reconnects to any node, and increment its epoch."""

    session: int
    token: bytes
    node: str
    boot: int
    link: int
    turn: int = 0


class Goodbye(Operation, frozen=True, tag=2):
    """Close the session cleanly. Its in-flight messages are requeued immediately."""


CLOSED_BY_RESTORE: Final = "the cluster was restored from a backup"
SAID_GOODBYE: Final = "closed by the client"
"""Close reason of a session whose client sent `Goodbye`."""


class SessionClose(Command, frozen=True, tag=42):
    """Close a session, either cleanly (epoch 0) or because it expired.

    An expiry is ignored if the session's epoch has increased in the meantime.
    """

    session: int
    epoch: int
    reason: str


class SessionDisconnect(Command, frozen=True, tag=43):
    """Record that a client has closed its connection, so that this outlasts its node.

    It is ignored if the session's epoch has increased in the meantime.
    """

    session: int
    epoch: int


class Beat(Answer, frozen=True, tag=10):
    """The heartbeat sent to every client. A client that misses three fails over to another node.

    Attributes:
        serving: Whether the node can reach a metadata shard leader. A client should fail over
            if this stays false.
        nearer: host:port of the node that leads most of the shards that the client uses, or ""
            if this node is equally good.
        why: Why the node is not serving, or why a serving node makes the client wait. Clients
            whose session is not open yet also receive a `Beat` in these cases.
        nodes: host:port of every node, if the list has changed since the client last received
            it in a `Welcome` or `Beat`.
        draining: Whether the node is moving its clients to other nodes. It cannot move a client
            whose exclusive queues have unacknowledged messages.
        enabled: As in `Welcome`, because an upgrade can be finalized during a session.
    """

    serving: bool
    nearer: str = ""
    why: str = ""
    nodes: tuple[str, ...] = ()
    draining: bool = False
    enabled: int = 0


class Describe(ClientOperation, frozen=True, tag=28):
    """Replace the client-supplied session information that `Inspect` shows. Confirmed.

    The information is kept only in the memory of the session's node.
    """

    info: dict[str, Any]


class Inspect(ClientOperation, frozen=True, tag=17):
    """Inspect the cluster. Reply: plain data.

    `what` is "queues", "sessions", "status", "exchanges", "bindings", "policies", "arguments" or
    "paused_tasks".
    The last four are read from the latest topology. `arguments` can filter them by `vhost`, and can
    filter bindings by `exchange` or `queue`. It can filter queues by `vhost`,
    `name` and `having` (a `QueueContent`).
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
    may_differ: bool = False  #: accept an existing exchange of this kind; needs `Release.V0_6`


class DeleteExchange(ClientOperation, frozen=True, tag=11):
    """Delete an exchange. Confirmed, even if the exchange does not exist."""

    name: str
    if_unused: bool = False


class ExchangeDelete(ClientCommand, frozen=True, tag=51):
    """Delete an exchange and its bindings."""

    name: str
    if_unused: bool


class BindExchange(ClientOperation, frozen=True, tag=18):
    """Bind an exchange to another exchange. Confirmed.

    Messages that reach `source` and match the binding are also routed to `destination`.
    """

    destination: str
    source: str
    routing_key: str
    arguments: Arguments | None = None


class ExchangeBind(ClientCommand, frozen=True, tag=58):
    """Bind two exchanges, so that matching messages are routed from `source` to `destination`."""

    destination: str
    source: str
    routing_key: str
    arguments: Arguments | None


class UnbindExchange(ClientOperation, frozen=True, tag=19):
    """Remove a binding between two exchanges. Confirmed, even if the binding does not exist."""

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
    """Bit flags from a queue's declaration."""

    DURABLE = 1
    EXCLUSIVE = 2
    AUTO_DELETE = 4


def is_temporary_queue(*, durable: bool, exclusive: bool, auto_delete: bool) -> bool:
    """Return whether a queue with these flags is deleted when its client disconnects.

    Such a queue usually has a unique name. Celery's event and control queues are exclusive since
    Celery 5.7, and were auto-delete before that.
    """
    return exclusive or (auto_delete and not durable)


class DeclareQueue(ClientOperation, frozen=True, tag=12):
    """Declare a queue. Reply: (name, ready messages, consumers).

    For an unnamed queue, the client generates a name.
    """

    name: str
    passive: bool = False
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    arguments: Arguments | None = None


class QueueDeclare(ClientCommand, frozen=True, tag=52):
    """Declare a queue. Returns the `QueueRecord` of the new or existing queue.

    If an earlier attempt returned a queue that no longer existed on its shard, `gone` is that
    queue's id. Once that queue is removed from the topology too, it is declared again.
    """

    name: str
    flags: int
    passive: bool
    arguments: Arguments | None
    gone: int = 0
    #: the arguments set limits from `key_limits.py`, and all nodes support them
    has_limits: bool = False
    #: accept an existing queue unless only one of the two is exclusive; needs `Release.V0_6`
    may_differ: bool = False


class DeleteQueue(ClientOperation, frozen=True, tag=13):
    """Delete a queue. Reply: the number of ready messages deleted; 0 if the queue did not exist."""

    name: str
    if_unused: bool = False
    if_empty: bool = False


class QueueRemove(ClientCommand, frozen=True, tag=53):
    """Remove a queue and its bindings from the topology, after its messages were dropped."""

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
    """Remove a queue binding. Confirmed, even if the binding does not exist."""

    queue: str
    exchange: str
    routing_key: str
    arguments: Arguments | None = None


class Unbind(ClientCommand, frozen=True, tag=55):
    """Remove a queue binding."""

    queue: str
    exchange: str
    routing_key: str
    arguments: Arguments | None


# --- policies -----------------------------------------------------------------------------


class SetPolicy(ClientOperation, frozen=True, tag=24):
    """Add or replace a policy in the session's virtual host. Confirmed."""

    name: str
    pattern: str
    apply_to: str  #: queues, exchanges, all
    priority: int
    settings: dict[str, Any]  #: keyed by argument name without `x-`


class PolicySet(ClientCommand, frozen=True, tag=56):
    """Add or replace a policy in the session's virtual host."""

    name: str
    pattern: str  #: matches the names of the queues and exchanges that the policy applies to
    apply_to: str  #: queues, exchanges, all
    priority: int  #: the matching policy with the highest priority applies
    settings: dict[str, Any]  #: keyed by argument name without `x-`
    #: the policy sets limits from `key_limits.py`, and all nodes support them
    has_limits: bool = False


class DeletePolicy(ClientOperation, frozen=True, tag=25):
    """Delete a policy. Confirmed; NOT_FOUND if the policy does not exist."""

    name: str


class PolicyDelete(ClientCommand, frozen=True, tag=57):
    """Delete a policy in the session's virtual host."""

    name: str


class PauseQueue(ClientOperation, frozen=True, tag=29):
    """Pause or resume delivery from a queue. Confirmed shortly before it takes effect."""

    name: str
    paused: bool = True


class ResumeDelivery(ClientOperation, frozen=True, tag=172):
    """End the pause after a restore. Confirmed; NOT_FOUND if there is no such pause."""


class QueuePause(ClientCommand, frozen=True, tag=125):
    """Pause or resume a queue in the session's virtual host."""

    name: str
    paused: bool


# --- cluster membership -------------------------------------------------------------------

# `version` is the membership version that the proposer saw. A command is ignored if the version has
# changed since.


class ClusterFound(Command, frozen=True, tag=60):
    """Create the membership list from the initial nodes, unless the list already exists."""

    nodes: tuple[tuple[str, str, int], ...]  #: (name, host, peer port)


class NodeAdd(Command, frozen=True, tag=61):
    """Add a node as a non-voting replica of the metadata shard."""

    version: int
    name: str
    host: str
    port: int
    promote: bool = False  #: promote the node as soon as it has caught up


class NodePromote(Command, frozen=True, tag=62):
    """Promote a joining node to a voting member that hosts its share of the shards."""

    version: int
    name: str
    even: bool = False  #: also apply `CopiesSpread`


class NodeRemove(Command, frozen=True, tag=63):
    """Remove a node, which hands over its replicas and can never rejoin under the same name."""

    version: int
    name: str


class NodeSeen(Command, frozen=True, tag=64):
    """Record a node's disk id and peer address after contact with the node.

    It never changes a recorded disk id. An empty host or port 0 leaves that field unchanged.
    """

    name: str
    disk: bytes
    host: str
    port: int


class NodeReplace(Command, frozen=True, tag=152):
    """Give a node a new incarnation, which will use the disk id `disk`."""

    version: int
    name: str
    disk: bytes
    at_ms: int = 0  #: the time, if this counts toward the limit on automatic rebuilds


class NodeReturn(NodeAdd, frozen=True, tag=153):
    """Add a removed name again. Its earlier data directory cannot be used."""


class ClusterSettle(Command, frozen=True, tag=65):
    """Record that all Raft groups have reached this membership version."""

    version: int


class NodeDrain(Command, frozen=True, tag=66):
    """Drain a node so that it leads no shards, or undo the drain."""

    name: str
    drained: bool


class LeadersChoose(Command, frozen=True, tag=67):
    """Make a node the preferred leader of these shards. An empty name clears the preference."""

    name: str
    shards: tuple[int, ...]


class ZonesSet(Command, frozen=True, tag=68):
    """Record the zones of nodes. This is a membership change, because replicas move."""

    version: int
    zones: tuple[tuple[str, str], ...]  #: (node, zone)


class CopiesSpread(Command, frozen=True, tag=69):
    """Enable even distribution of replicas across nodes.

    This is a membership change, but it does not have to wait for the initial membership to settle,
    because a new cluster has no data to move.
    """

    version: int


class ReplicasSet(Command, frozen=True, tag=154):
    """Change the replication factor."""

    version: int
    factor: int


class StandInsSet(Command, frozen=True, tag=155):
    """Replace the table of spare nodes that hold the replicas of absent nodes."""

    version: int
    stand_ins: tuple[tuple[int, str, str], ...]  #: (shard, absent node, spare node)


_SessionOperation = Hello | Goodbye | Describe | Inspect
_ExchangeOperation = DeclareExchange | DeleteExchange | BindExchange | UnbindExchange
_QueueOperation = DeclareQueue | DeleteQueue | BindQueue | UnbindQueue | PauseQueue
_DeclareOperation = _ExchangeOperation | _QueueOperation
_SettingsOperation = SetPolicy | DeletePolicy | ResumeDelivery | ApplyArguments
MetadataOperation = _SessionOperation | _DeclareOperation | _SettingsOperation

SessionCommand = SessionOpen | SessionResume | SessionDisconnect | SessionClose
_ExchangeCommand = ExchangeDeclare | ExchangeDelete | ExchangeBind | ExchangeUnbind
_QueueCommand = QueueDeclare | QueueRemove | QueuePause | Bind | Unbind
TopologyCommand = _ExchangeCommand | _QueueCommand | PolicySet | PolicyDelete | ArgumentsApply
_ListCommand = ClusterFound | NodeAdd | NodePromote | NodeRemove | NodeSeen | ClusterSettle
_RepairCommand = NodeReplace | NodeReturn | ReplicasSet | StandInsSet
ClusterCommand = _ListCommand | _RepairCommand | NodeDrain | LeadersChoose | ZonesSet | CopiesSpread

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
    ApplyArguments: ArgumentsApply,
}
"""Maps each metadata operation to its command; see `base.convert_struct`."""
