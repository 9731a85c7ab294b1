"""Node settings and limits, validated once at startup.

A setting's unit is part of its name. The help text of a limit describes what happens when the limit
is reached.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, fields
from hashlib import blake2b
from ipaddress import ip_address
from itertools import combinations
from typing import TypeVar

from broker.errors import ConfigError

PORT = 7650
PEER_PORT = 7651
HTTP_PORT = 7652
PORT_MAX = 65_535
PORTS = ("port", "peer_port", "http_port")
NODE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
HOST_NAME = re.compile(r"[A-Za-z0-9._-]{1,253}|[0-9A-Fa-f:.]{2,45}(%[A-Za-z0-9._-]{1,15})?")
"""Matches a host name or an IPv4 or IPv6 address. Anything else cannot be connected to."""
FRAME_OVERHEAD_BYTES = 64 << 10
"""Allowance for the fields of a frame other than a message's body and headers."""
MAY_BE_ZERO = (
    "grace_ms",
    "grace_pause_ms_max",
    "audit_ms",
    "move_client_uses_min",
    "scrub_bytes_per_s",
    "lock_delay_ms_max",
    "journal_bytes",
    "write_thread_us",
    "spare_bytes",
    "memory_bytes_max",
    "batch_delay_ms",
)
WILDCARDS = ("0.0.0.0", "::", "*", "")
T = TypeVar("T")


def setting(default: T, help: str, *, is_common: bool = False) -> T:
    """Define a `Config` field with its help text for `raftmq node --help-all`."""
    return field(default=default, metadata={"help": help, "is_common": is_common})


def common(default: T, help: str) -> T:
    """Define a commonly used setting, which also appears in `raftmq node --help`."""
    return setting(default, help, is_common=True)


def founding(default: int, what: str, more: str = "") -> int:
    """Define a replicated limit. The setting supplies only a new cluster's initial value."""
    return setting(default, f"{what} a new cluster; later: raftmq cluster limits.{more}")


def secret(help: str) -> str:
    """Define a setting that is never displayed. It needs a companion `NAME_file` setting."""
    metadata = {"help": help, "is_common": False, "is_secret": True}
    return field(default="", repr=False, metadata=metadata)


@dataclass(frozen=True, slots=True)
class Peer:
    """A cluster member, as listed in `--cluster-nodes`."""

    id: str
    host: str
    peer_port: int


def alone(node_id: str = "n1", peer_port: int = PEER_PORT) -> tuple[Peer, ...]:
    """Return the default member list: a single-node cluster on localhost."""
    return (Peer(node_id, "127.0.0.1", peer_port),)


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of a node. An invalid value raises a `ConfigError` that names the option."""

    node_id: str = common("n1", "This node's name, one of --cluster-nodes.")
    cluster_nodes: tuple[Peer, ...] = common(
        alone(),
        "All nodes, as n1:host:peer-port,n2:host:peer-port,... Without it, this is the only one.",
    )
    cluster_name: str = common("raftmq", "Name of the cluster. It must be the same on all nodes.")
    join: str = common(
        "",
        "Peer addresses of nodes in an existing cluster that this new node will join, as "
        "host:port,... Used only at its first start.",
    )
    zone: str = common(
        "",
        "What may fail together with this node: its machine, rack or data centre, as a name. A "
        "shard has at most one copy in each zone if there are enough zones.",
    )
    data_dir: str = common("raftmq-data", "Directory for this node's data.")

    host: str = common("127.0.0.1", "Address to listen on for clients.")
    port: int = common(PORT, "The port for clients.")
    peer_host: str = common("127.0.0.1", "Address to listen on for the other nodes.")
    peer_port: int = common(PEER_PORT, "The port for the other nodes.")
    http_host: str = common("127.0.0.1", "Address to listen on for HTTP.")
    http_port: int = common(HTTP_PORT, "The port for HTTP.")
    http_names: str = setting(
        "", "More host names that browsers may use, for example of a proxy, as name,name,..."
    )
    advertise_host: str = common("", "Address that clients should use, if it is not --host.")

    tls_cert: str = common(
        "", "Certificate of this node with its chain, a PEM file: all ports then speak TLS too."
    )
    tls_key: str = common("", "Its key, a PEM file without a password.")
    tls_ca: str = common(
        "", "CA of all nodes' certificates, a PEM file; without it the CAs of the system count."
    )

    cluster_secret: str = secret(
        "A secret of 16 characters or more by which the nodes know one another. It must be the "
        "same on all nodes. Set it as a variable, not as an option."
    )
    cluster_secret_file: str = common(
        "", "File with this secret. Of several lines the first is said, and all are believed."
    )
    admin_password: str = secret(
        "Password of the user admin in a new cluster. Set it as a variable, not as an option."
    )
    admin_password_file: str = common("", "File with this password.")
    require_security: bool = common(
        False,
        "Do not start while everybody who reaches this node could use it. It is always allowed "
        "to listen on 127.0.0.1 alone.",
    )
    hold_upgrades: bool = setting(
        False,
        "After an upgrade, use no new features until `raftmq cluster finalize`, so that the nodes "
        "can still return to the earlier version.",
    )
    reset_admin: bool = setting(
        False, "Give the user admin the password of --admin-password-file again, at this start."
    )

    # --- shards and timing -------------------------------------------------------------

    shards: int = common(
        8, "Number of shards over which queues are spread. It can never be changed."
    )
    replication_factor: int = setting(
        3, "Number of nodes that store each shard. It can never be changed."
    )
    tick_ms: int = setting(50, "Length of a tick; the two settings below count in ticks.")
    heartbeat_ticks: int = setting(4, "Ticks between heartbeats of a shard's leader.")
    election_ticks: int = setting(
        20, "Ticks without a heartbeat until a follower asks for an election."
    )
    batch_delay_ms: int = setting(
        10, "Longest delay for batching acknowledgements and third copies; 0 turns batching off."
    )
    beat_ms: int = setting(1000, "Time between heartbeats to each client.")
    grace_ms: int = setting(
        5000,
        "How long a disconnected client keeps its session, unless the client asks for "
        "another time.",
    )
    grace_ms_max: int = setting(600_000, "Longest such time that a client can ask for.")
    grace_pause_ms_max: int = setting(
        10_000,
        "How much longer a disconnected client keeps its session while the cluster is too busy "
        "to let it in, or has no leader.",
    )
    link_lost_ms: int = setting(3000, "Time without a heartbeat until a connection counts as lost.")
    leave_ms: int = setting(2000, "How long a stopping node may take to hand over its shards.")
    hello_ms_max: int = setting(
        10_000, "How long a new client may wait until shard 0 has a leader."
    )
    move_client_uses_min: int = setting(
        20,
        "Operations between two heartbeats from which a client moves to the node that leads its "
        "queues; 0: clients never move.",
    )
    move_client_uses_max: int = setting(
        2000, "A client with more operations between two heartbeats does not move."
    )
    audit_ms: int = setting(
        60_000, "Time between comparisons of a shard's copies; 0 turns them off."
    )

    # --- limits on client requests ---------------------------------------------------------
    # Exceeding one rejects the request but keeps the connection. The `founding` limits affect the
    # outcome of `apply`, so they are stored in the replicated log.

    frame_bytes_max: int = setting(
        64 << 20, "Largest frame; a connection that sends a larger one is closed."
    )
    body_bytes_max: int = setting(16 << 20, "Largest body of a message.")
    header_bytes_max: int = setting(
        1 << 20, "Most bytes of properties, options or arguments in one operation."
    )
    name_bytes_max: int = setting(255, "Longest name or routing key.")
    key_bytes_max: int = setting(512, "Longest key of a result, a chord or a cached value.")
    window_max: int = setting(65_535, "Messages that one consumer may have.")
    queues_max: int = founding(10_000, "Queues of")
    exchanges_max: int = founding(10_000, "Exchanges of")
    bindings_max: int = founding(100_000, "Bindings of")
    sessions_max: int = founding(
        10_000,
        "Sessions of",
        " With security on, one user alone can open nine tenths of them: if all programs share a "
        "user, that is the limit.",
    )
    consumers_per_session_max: int = founding(1000, "Consumers of one session in")
    results_per_shard_max: int = founding(
        1_000_000, "Results, counters, chords and their parts in one shard of"
    )
    parts_per_chord_max: int = founding(100_000, "Parts of one chord in")
    watched_per_session_max: int = setting(
        100_000, "Results for which one client may wait at this node."
    )
    watched_max: int = setting(1_000_000, "Results for which all clients may wait at this node.")
    lease_ttl_ms_min: int = setting(500, "Shortest ttl of a lock.")
    lease_ttl_ms_max: int = setting(3_600_000, "Longest ttl of a lock.")
    lock_delay_ms_max: int = setting(60_000, "Longest delay of a lock.")
    lock_name_bytes_max: int = setting(256, "Longest name of a lock, or of a domain.")
    lock_note_bytes_max: int = setting(256, "Longest note of a lock.")
    cache_lease_ms_min: int = setting(500, "Shortest lease for cached keys.")
    cache_lease_ms_max: int = setting(
        60_000,
        "Longest lease for cached keys. A write may have to wait that long for a client that "
        "does not answer.",
    )
    cache_value_bytes_max: int = setting(
        1 << 20, "Largest value in a cache; at most --body-bytes-max."
    )
    cached_per_session_max: int = setting(
        100_000, "Keys of one shard that a client can keep copies of."
    )
    cached_max: int = setting(
        1_000_000,
        "Copies of one shard's keys in all clients together. Above this limit clients keep "
        "no new copies.",
    )
    volatile_messages_max: int = setting(
        10_000, "Ready messages in one exclusive queue; more are dropped."
    )

    # --- node resource limits -------------------------------------------------------------

    unconfirmed_bytes_max: int = setting(
        256 << 20, "Bytes that wait to enter one shard's log; more are refused."
    )
    session_bytes_max: int = setting(
        128 << 20, "Bytes of one client that wait to enter a shard's log; more are refused."
    )
    large_bytes_per_s: int = setting(
        20 << 20, "Rate at which a node reads messages over 2 MiB while other clients are active."
    )
    questions_max: int = setting(
        10_000, "Requests for views of queues that wait at this node; more are refused."
    )
    questions_bytes_max: int = setting(16 << 20, "Bytes of such requests; more are refused.")
    unread_bytes_max: int = setting(
        256 << 20, "Bytes that wait until a client reads them; a client with more is disconnected."
    )
    proposed_bytes_max: int = setting(
        2 << 20, "Bytes of one shard that can wait for a majority at the same time."
    )
    entry_bytes_max: int = setting(
        1 << 20, "Bytes of commands in one log entry; a single command can be larger."
    )
    entry_commands_max: int = setting(10_000, "Commands in one log entry.")
    replay_commands_max: int = setting(
        200_000, "Commands of all shards that a restart has to repeat; more cause a checkpoint."
    )
    log_bytes_max: int = setting(
        64 << 20, "Log of one shard since its last checkpoint; more causes the next checkpoint."
    )
    sweep_entries_max: int = setting(
        512, "Records of one shard that are searched in a tick for space to free."
    )
    store_bytes_max: int = setting(
        64 << 30, "Limit for the data file. Near it, the cluster rejects new messages."
    )
    spare_bytes: int = setting(
        64 << 20,
        "Reserve on the disk and in the data file, at most a tenth of each. With less free, the "
        "cluster rejects new messages, and workers use the rest to drain the backlog. 0: the node "
        "rejects nothing, and stops when it cannot write.",
    )
    memory_bytes_max: int = setting(
        0,
        "Memory that the node may use. At three quarters, the cluster rejects new messages. 0: the "
        "limit of its container or systemd unit, or else the machine's memory.",
    )
    journal_bytes: int = setting(
        1 << 20, "Size of the journal, which makes small writes fast; 0 turns it off."
    )
    write_thread_us: int = setting(
        5000,
        "If writes to the disk take so long, a thread waits for them and the node goes on; 0: "
        "always.",
    )
    scrub_bytes_per_s: int = setting(
        4 << 20, "Old records that are checked for damage in a second; 0 turns the checks off."
    )
    scrub_pass_ms: int = setting(3_600_000, "Shortest time between two checks of all old records.")
    mapped_bytes_max: int = setting(
        96 << 20, "Pages of the data file in the node's memory; more are released."
    )
    recent_results: int = setting(
        4096,
        "Results of one shard that stay in memory; older ones are only on disk. Values below 2048 "
        "make smaller blocks, whose index needs more memory.",
    )
    cache_bytes_max: int = setting(64 << 20, "Recent messages of all shards in memory.")
    snapshot_bytes_per_s: int = setting(
        64 << 20, "Limit for the copy of the data that a new or late node receives."
    )
    snapshot_part_bytes: int = setting(
        512 << 10, "Size of one part of this copy; a single message can be larger."
    )

    def __post_init__(self) -> None:
        if not self.tls_cert and (self.tls_key or self.tls_ca):
            given = "--tls-key" if self.tls_key else "--tls-ca"
            raise ConfigError(f"{given} is set without --tls-cert: name the certificate's file too")
        self._check_numbers()
        self._check_cluster()
        self._check_fit()
        if self.zone and not NODE_NAME.fullmatch(self.zone):
            raise ConfigError(
                f"--zone {self.zone!r} is not a valid name: use 1 to 64 letters, digits, dots, "
                "dashes and underscores, a letter or digit first"
            )

        for name in SECRETS:
            if getattr(self, name) and getattr(self, f"{name}_file"):
                raise ConfigError(
                    f"{variable(name)} and {option(name)}-file are both set: remove one of them"
                )

    def _check_numbers(self) -> None:
        """Check that each numeric setting is within its range."""
        for name in (one.name for one in fields(self) if one.type == "int"):
            value = getattr(self, name)
            least = 0 if name in MAY_BE_ZERO else 1
            if value < least:
                raise ConfigError(f"{option(name)} {value} must be at least {least}")
            if name in PORTS and value > PORT_MAX:
                raise ConfigError(f"{option(name)} {value} is not between 1 and {PORT_MAX}")
        if not 2 <= self.shards < 0xFFFF:
            raise ConfigError(f"--shards {self.shards} is not between 2 and 65534")

    def _check_cluster(self) -> None:
        """Validate the member list and this node's entry in it."""
        if not self.cluster_name:
            raise ConfigError(
                "--cluster-name is empty: set the same name on every node of the cluster"
            )
        if not self.data_dir:
            raise ConfigError("--data-dir is empty: set a directory that only this node uses")
        for name in split_names(self.http_names):
            if not HOST_NAME.fullmatch(name):
                raise ConfigError(
                    f"--http-names: {name!r} is not a host name: write only names, without "
                    "http:// and port, as in mq.example.com,queues.example.com"
                )
        if self.join:
            self._check_join()
            return
        ids = [peer.id for peer in self.cluster_nodes]
        for id in ids:
            _check_name(f"--cluster-nodes: {id!r}", id)
        for peer in self.cluster_nodes:
            if peer.host in WILDCARDS or not HOST_NAME.fullmatch(peer.host):
                # This includes the node's own address, which its peers connect to.
                raise ConfigError(
                    f"--cluster-nodes: {peer.host!r} of {peer.id} is not a host that other nodes "
                    "can connect to: use its host name or address. (--peer-host sets the address "
                    "to listen on)"
                )
        if self.node_id not in ids:
            raise ConfigError(
                f"--node-id {self.node_id!r} is not one of --cluster-nodes ({', '.join(ids)}): "
                "use one of these names. To add a node to a cluster that exists, run "
                "`raftmq cluster add`, and start the node with --join instead"
            )
        if len(set(ids)) != len(ids):
            raise ConfigError(f"--cluster-nodes names a node twice: {', '.join(ids)}")
        addresses = {(peer.host, peer.peer_port) for peer in self.cluster_nodes}
        if len(addresses) != len(ids):
            raise ConfigError(
                "two nodes in --cluster-nodes have the same address: correct one of them"
            )
        if len({raft_id(id) for id in ids}) != len(ids):
            raise ConfigError(
                f"--cluster-nodes: rename one of {', '.join(ids)}, because their internal ids are "
                "equal"
            )
        own = self.peer(self.node_id)
        if own.peer_port != self.peer_port:
            raise ConfigError(
                f"--peer-port {self.peer_port} is not the port {own.peer_port} that "
                f"--cluster-nodes gives for {self.node_id}: make them equal"
            )
        self._check_own_ports()

    def _check_join(self) -> None:
        """Validate a joining node's settings. It receives the member list from the cluster."""
        parse_addresses(self.join)
        _check_name(f"--node-id {self.node_id!r}", self.node_id)
        self._check_own_ports()

    def _check_own_ports(self) -> None:
        """Check that no two listeners of this node use the same address and port."""
        taken = {"port": self.host, "peer_port": self.peer_host, "http_port": self.http_host}
        for one, other in combinations(PORTS, 2):
            shared = {taken[one], taken[other]}
            if getattr(self, one) == getattr(self, other) and (
                len(shared) == 1 or not shared.isdisjoint(WILDCARDS)
            ):
                raise ConfigError(
                    f"{option(one)} and {option(other)} are both {getattr(self, one)}: use "
                    "different ports"
                )

    def _check_fit(self) -> None:
        """Check pairs of related settings, where the first sets a lower bound on the second."""
        # A frame must hold the largest body plus its headers and routing fields.
        message_bytes = self.body_bytes_max + self.header_bytes_max + FRAME_OVERHEAD_BYTES
        bounds = "they are the lowest and the highest value allowed"
        ticks = "a follower must receive a heartbeat before it asks for an election"
        slow = "a leader cancels a snapshot after 5 seconds without a request"
        part, log = self.snapshot_part_bytes // 4, "the log must accept the largest message"
        for low, high, least, why in (
            ("heartbeat_ticks", "election_ticks", self.heartbeat_ticks + 1, ticks),
            ("grace_ms", "grace_ms_max", None, "the second setting is the limit for the first"),
            ("lease_ttl_ms_min", "lease_ttl_ms_max", None, bounds),
            ("cache_lease_ms_min", "cache_lease_ms_max", None, bounds),
            ("snapshot_part_bytes", "snapshot_bytes_per_s", part, slow),
            ("body_bytes_max", "frame_bytes_max", message_bytes, "a message must fit into a frame"),
            ("body_bytes_max", "unconfirmed_bytes_max", message_bytes, log),
        ):
            least = getattr(self, low) if least is None else least
            if getattr(self, high) < least:
                raise ConfigError(
                    f"{option(high)} {getattr(self, high)} is too small for {option(low)} "
                    f"{getattr(self, low)}: make it {least} or more; {why}"
                )

    def text_fault(self, field: str, text: str, limit: str) -> str:
        """Return an error message if `text` exceeds the byte limit named `limit`, otherwise ""."""
        most: int = getattr(self, limit)
        # A character takes at most 4 bytes, so most strings need not be encoded.
        if len(text) * 4 <= most or len(text.encode()) <= most:
            return ""
        return f"{field} has {len(text.encode())} bytes; the limit is {most} ({limit})"

    def peer(self, node: str) -> Peer:
        """Return the entry for `node` in the member list."""
        return next(peer for peer in self.cluster_nodes if peer.id == node)

    def has_secret(self, name: str) -> bool:
        """Return whether the named secret is set, either directly or through a file."""
        return bool(getattr(self, name) or getattr(self, f"{name}_file"))

    @property
    def missing_security(self) -> tuple[str, ...]:
        """The unset options that a new cluster needs in order to start with security enabled."""
        secrets = (f"{option(name)}-file" for name in SECRETS if not self.has_secret(name))
        return (*([] if self.tls_cert else ["--tls-cert"]), *secrets)

    @property
    def client_address(self) -> str:
        """The host:port that this node advertises to clients."""
        host = self.advertise_host or self.host
        if host in WILDCARDS:
            host = self.peer(self.node_id).host
        return join_address(host, self.port)

    @property
    def http_address(self) -> str:
        """The host:port that the HTTP server listens on."""
        return join_address(self.http_host, self.http_port)

    @property
    def page_address(self) -> str:
        """The host:port at which a browser can reach the dashboard."""
        if self.http_host not in WILDCARDS:
            return self.http_address
        return join_address(split_address(self.client_address)[0], self.http_port)

    @property
    def cluster_id(self) -> bytes:
        """An 8-byte id derived from the cluster name and the names of the founding nodes."""
        names = ",".join(sorted(peer.id for peer in self.cluster_nodes))
        return blake2b(f"{self.cluster_name}/{names}".encode(), digest_size=8).digest()


SECRETS = tuple(field.name for field in fields(Config) if "is_secret" in field.metadata)
"""Fields of `Config` whose values are never displayed."""


OLD_NAMES = {
    "batch_delay_ms": "patience_ms",
    "move_client_uses_min": "near_uses_min",
    "move_client_uses_max": "near_uses_max",
}
"""Former names of renamed `Config` fields, still accepted as options and environment variables."""


def option(field: str) -> str:
    """Return the command-line option for a `Config` field."""
    return "--" + field.replace("_", "-")


def options(field: str) -> list[str]:
    """Return all command-line options for a `Config` field, the current name first."""
    return [option(name) for name in _names(field)]


def variable(field: str) -> str:
    """Return the environment variable for a `Config` field."""
    return f"RAFTMQ_{field.upper()}"


def variables(field: str) -> list[str]:
    """Return all environment variables for a `Config` field, in order of precedence."""
    return [variable(name) for name in _names(field)]


def _names(field: str) -> tuple[str, ...]:
    return (field, OLD_NAMES[field]) if field in OLD_NAMES else (field,)


def raft_id(node: str) -> int:
    """Return a node's Raft id, a 48-bit hash of its name.

    The id is permanent, so a replacement node must have a new name.
    """
    return int.from_bytes(blake2b(node.encode(), digest_size=6).digest(), "big") or 1


def parse_cluster_nodes(text: str) -> tuple[Peer, ...]:
    """Parse `n1:host:port,n2:host:port,...`. Raise `ConfigError` for an invalid entry."""
    if ";" in text:
        raise ConfigError(
            "--cluster-nodes: separate the nodes by commas, not by semicolons: "
            "name:host:peer-port,name:host:peer-port"
        )
    _refuse_login("--cluster-nodes", text)
    peers = []
    for part in filter(None, re.split(r"[,\s]+", text)):  # YAML may list one node per line
        id, _, address = part.partition(":")
        host, _, port = address.rpartition(":")
        number = _port(port)
        if not id or not host or not number:
            raise ConfigError(
                f"--cluster-nodes: {part!r} is not valid; write name:host:peer-port, as in "
                "n1:192.0.2.1:7651"
            )
        peers.append(Peer(id, host.strip("[]"), number))
    if not peers:
        raise ConfigError("--cluster-nodes is empty: write each node as name:host:peer-port")
    return tuple(peers)


def parse_addresses(text: str) -> tuple[Peer, ...]:
    """Parse `host:port,...` into unnamed peers. Raise `ConfigError` for an invalid entry."""
    _refuse_login("--join", text)
    peers = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        host, port = split_address(part)
        if not host:
            raise ConfigError(
                f"--join: {part!r} is not valid; write host:peer-port, as in 192.0.2.1:7651"
            )
        peers.append(Peer("", host, port))
    if not peers:
        raise ConfigError("--join is empty: write a node of the cluster as host:peer-port")
    return tuple(peers)


def _check_name(said: str, name: str) -> None:
    if not NODE_NAME.fullmatch(name):
        raise ConfigError(
            f"{said} is not a valid node name: use 1 to 64 letters, digits, dots, dashes and "
            "underscores"
        )


def _refuse_login(option: str, text: str) -> None:
    """Reject credentials in an address list, before an error message can quote a password."""
    if "@" in text:
        raise ConfigError(
            f"{option}: remove the user and the password, because nodes do not use them"
        )


def split_names(text: str) -> list[str]:
    """Split a comma-separated list of names, dropping empty entries."""
    return [name for name in (part.strip() for part in text.split(",")) if name]


def is_loopback(host: str) -> bool:
    """Return whether `host` looks like a loopback address. No DNS lookup is made."""
    return host in ("localhost", "::1") or host.startswith("127.")


def join_address(host: str, port: int) -> str:
    """Format `host:port`, enclosing an IPv6 address in brackets if necessary."""
    return f"[{host}]:{port}" if ":" in host and host[0] != "[" else f"{host}:{port}"


def split_address(text: str) -> tuple[str, int]:
    """Split `host:port` into host and port. Return ("", 0) if it is invalid."""
    host, _, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    number = _port(port)
    return (host, number) if number and HOST_NAME.fullmatch(host) else ("", 0)


def is_here(host: str) -> bool:
    """Return whether `host` is "localhost" or parses as a loopback IP address."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _port(text: str) -> int:
    """Parse a port number, or return 0 if it is invalid.

    The length is checked first because `int` raises an error for thousands of digits.
    """
    number = int(text) if text.isdecimal() and len(text) <= len(str(PORT_MAX)) else 0
    return number if number <= PORT_MAX else 0
