"""The cluster identity (charter) stored in each data directory, and the join protocol.

A new node sends a `JoinAsk` to any node of the cluster. If its name is in the node list, the
`JoinAnswer` contains the cluster identity. The new node stores the identity and no longer needs
`--join`. Otherwise the response gives the reason for the rejection, and the new node retries.

A node whose name has had a data directory is told so, and repeats its request with a
`RebuildRequest`; see `broker.core.cluster.members.rebuilds`.

Founding nodes write the identity when they first start. The settings that a cluster was created
with never change, and the stored ID applies even if `--cluster-nodes` is changed later.
"""

from collections.abc import Mapping

import msgspec

from broker.config import Config, Peer
from broker.errors import ConfigError
from broker.wire.peers import RebuildRequest

JOIN_BYTE = b"J"
"""First byte of a join frame. All other frames start with their protocol version."""


class ClusterIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The cluster that a data directory belongs to, and the nodes to contact first."""

    cluster: bytes  #: the cluster ID, which is included in every peer frame
    name: str  #: the `cluster_name` setting
    shards: int
    replication_factor: int  #: the one that the cluster was created with
    #: (name, host, peer port) of each node at the time the identity was stored
    nodes: tuple[tuple[str, str, int], ...]
    secured: bool = False  #: security was on when the identity was stored
    incarnation: int = 0  #: of the node that owns the directory
    disk: bytes = b""  #: the disk ID that a later incarnation was granted
    cause: str = ""  #: why it was needed; see `Cause`
    #: the factors set by `raftmq cluster replicas` until then, ending with the current one
    later_factors: tuple[int, ...] = ()
    repaired_ms: int = 0  #: when the incarnation was granted, unless an operator asked for it

    def peers(self) -> tuple[Peer, ...]:
        """Return the nodes in the form that `Config` uses."""
        return tuple(Peer(*node) for node in self.nodes)

    def first_nodes(self, config: Config) -> tuple[Peer, ...]:
        """Return the stored nodes, with their addresses updated from the settings.

        Additional names in the settings don't add nodes; see `raftmq cluster add`.
        """
        now = {peer.id: peer for peer in config.cluster_nodes}
        return tuple(now.get(peer.id, peer) for peer in self.peers())

    def fixed_settings(self) -> dict[str, str | int]:
        """Return the settings that the cluster was created with."""
        return {
            "cluster_name": self.name,
            "shards": self.shards,
            "replication_factor": self.replication_factor,
        }

    def check(self, config: Config) -> None:
        """Raise `ConfigError` if `config` has the wrong shard count."""
        self.check_given({"shards": config.shards})

    def check_given(self, given: Mapping[str, object]) -> None:
        """Raise `ConfigError` if any of the given settings differs from the cluster's."""
        founding, later = self.replication_factor, self.later_factors
        factor = given.get("replication_factor", founding)
        if not is_accepted_factor(factor, founding, later):
            raise ConfigError(wrong_factor_message(factor, later[-1] if later else founding))
        for field, own in (("cluster_name", self.name), ("shards", self.shards)):
            if given.get(field, own) != own:
                option = "--" + field.replace("_", "-")
                raise ConfigError(
                    f"{option} is {given[field]}, but the cluster was created with {own}, which "
                    f"cannot be changed: set {option} {own}"
                )


class JoinAsk(msgspec.Struct, frozen=True, array_like=True):
    """A request to join the cluster under the given node name."""

    node: str
    founds: ClusterIdentity | None = None  #: the cluster that a founding node proposes
    limits: dict[str, int] = {}  #: the limits that a founding node proposes
    exists: bool = False  #: the sender already belongs to the cluster in `founds`
    rebuild: RebuildRequest | None = None
    is_outdated: bool = False  #: the sender has an old copy of its data directory


class JoinAnswer(msgspec.Struct, frozen=True, array_like=True):
    """The response to a join request: the cluster identity, or the reason for the rejection."""

    text: str = ""
    charter: ClusterIdentity | None = None
    final: bool = False  #: retrying will not help
    founds: ClusterIdentity | None = None
    """In a response to a founding node: the cluster that the sender proposes or belongs to."""
    exists: bool = False  #: the cluster in `founds` has already been created
    limits: dict[str, int] = {}  #: the limits that a founding node proposes
    is_known: bool = False  #: the name has had a data directory in the cluster in `founds`
    is_replaying: bool = False  #: the sender cannot report `is_known` yet


_ask = msgspec.msgpack.Decoder(JoinAsk)
_answer = msgspec.msgpack.Decoder(JoinAnswer)
_charter = msgspec.msgpack.Decoder(ClusterIdentity)


def founding_identity(config: Config) -> ClusterIdentity:
    """Build the cluster identity from a founding node's settings."""
    nodes = tuple((peer.id, peer.host, peer.peer_port) for peer in config.cluster_nodes)
    return ClusterIdentity(
        config.cluster_id,
        config.cluster_name,
        config.shards,
        config.replication_factor,
        nodes,
        not config.missing_security,
    )


def is_accepted_factor(given: object, founding: int, later: tuple[int, ...]) -> bool:
    """Return whether a `--replication-factor` is valid: the cluster has it, or has had it."""
    return given == founding or given in later


def wrong_factor_message(given: object, current: int) -> str:
    """Return the message for a `--replication-factor` that the cluster has never had."""
    return (
        f"--replication-factor is {given}, but the cluster's is {current}, and only `raftmq "
        f"cluster replicas {given}` changes it: set --replication-factor {current}"
    )


def encode_identity(charter: ClusterIdentity) -> bytes:
    """Encode a cluster identity for storage."""
    return msgspec.msgpack.encode(charter)


def decode_identity(data: bytes) -> ClusterIdentity:
    """Decode a stored cluster identity. Raise `msgspec.DecodeError` if the data is invalid."""
    return _charter.decode(data)


def encode_join(message: JoinAsk | JoinAnswer) -> bytes:
    """Encode a join request or response as a frame."""
    return JOIN_BYTE + msgspec.msgpack.encode(message)


def decode_join_request(frame: bytes) -> JoinAsk:
    """Decode a `JoinAsk` frame. Raise `msgspec.DecodeError` if it is invalid."""
    return _ask.decode(memoryview(frame)[1:])


def decode_join_response(frame: bytes) -> JoinAnswer:
    """Decode a `JoinAnswer` frame. Raise `msgspec.DecodeError` if it is invalid."""
    return _answer.decode(memoryview(frame)[1:])
