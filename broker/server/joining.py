"""Joins a new node to a cluster by repeating the join request until the node is a member.

The final response contains everything the node needs to start. If the name has had a data
directory, the node asks to be rebuilt; see `broker.cluster.members.rebuilds`.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from broker.cluster.members.identity import (
    ClusterIdentity,
    JoinAsk,
    decode_identity,
    decode_join_response,
    encode_join,
)
from broker.cluster.members.membership import NAME
from broker.config import Config, Peer, join_address, parse_addresses
from broker.errors import ConfigError
from broker.security.credentials import Secret
from broker.server.exposure import forbids_anonymous
from broker.server.markers import Marker
from broker.server.net.certificates import peer_context
from broker.server.net.dealer_socket import PeerLink
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.socket_watcher import SocketWatcher
from broker.server.replaced_data import set_aside
from broker.server.signals import STOP_SIGNALS, handling
from broker.wire.peers import Cause, RebuildRequest
from raftlog.store.opening import create_and_lock
from raftlog.store.peek import is_new, peek, peek_disk_id
from raftlog.store.store import DISK_ID_BYTES

ASK_S = 1.0
LOOK_S = 0.05
REBUILD_ASK_STEPS = 2
SILENT_MAX = 5
"""Number of join requests after which a link that has received nothing is reconnected."""
LOG_EVERY = 15
"""Number of identical responses to join requests after which the response is logged again."""
log = logging.getLogger("raftmq.node")


class NotRebuilt(Exception):
    """A rebuild was canceled or not granted in time, so the node keeps its data directory."""


class Owner(NamedTuple):
    """The node and cluster that a data directory belongs to.

    `charter` is None if the directory was created by a version that didn't store it.
    """

    node: str
    cluster: str
    charter: ClusterIdentity | None


def stored_owner(path: Path) -> Owner | None:
    """Return the node and cluster that a data directory belongs to.

    Return None if the directory is new or the store would refuse to open it.
    """
    found = peek(path, NAME)
    if found is None:
        return None
    identity, value = found
    charter = decode_identity(value) if value is not None else None
    return Owner(identity.node, identity.cluster, charter)


def through_peers(config: Config) -> Config:
    """Return the settings with which a node joins through the other nodes that they list."""
    others = [peer for peer in config.cluster_nodes if peer.id != config.node_id]
    places = ",".join(join_address(peer.host, peer.peer_port) for peer in others)
    return replace(config, join=config.join or places)


async def join(
    config: Config,
    given: Collection[str] = (),
    cause: Cause = Cause.EMPTY,
    timeout_s: float | None = None,
) -> tuple[Config, ClusterIdentity] | None:
    """Wait until the cluster admits this node, and return its settings and the cluster identity.

    Return None if the process was signaled to stop. Raise `ConfigError` if the cluster permanently
    rejects these settings. If the node is rebuilt, which `cause` explains, its data is set aside.
    Raise `NotRebuilt` after `timeout_s`, or if the operator cancels the request.
    """
    charter = None
    with startup_context() as (watch, stopped), suppress(asyncio.TimeoutError):
        asking = _request_join(watch, config, given, cause, stopped)
        charter = await asyncio.wait_for(asking, timeout_s)
    if stopped.is_set():
        return None
    if charter is None:
        raise NotRebuilt
    config = config_from_identity(config, charter, given)
    if charter.incarnation:
        log.warning("node %s is being rebuilt from the other nodes", config.node_id)
        set_aside(Path(config.data_dir), config.spare_bytes)
    return config, charter


@contextmanager
def startup_context() -> Iterator[tuple[SocketWatcher, asyncio.Event]]:
    """Yield a socket watcher and a stop event for use before the node is running.

    The event is set on SIGTERM or SIGINT.
    """
    stopped = asyncio.Event()
    watch = SocketWatcher(asyncio.get_running_loop())
    with closing(watch), handling(STOP_SIGNALS, stopped.set) as received:
        yield watch, stopped
    if received:
        stopped.set()


def config_from_identity(
    config: Config, charter: ClusterIdentity, given: Collection[str] = ()
) -> Config:
    """Return the node's settings, completed with the values from the cluster identity.

    `given` names the settings that the operator set explicitly.
    """
    charter.check_given({name: getattr(config, name) for name in given})
    own = next((peer for peer in charter.peers() if peer.id == config.node_id), None)
    if own is None:
        raise ConfigError(
            f"node {config.node_id} is not in the cluster's node list: restart this node"
        )
    if own.peer_port != config.peer_port:
        raise ConfigError(
            f"{own.id} was added with peer port {own.peer_port}, but --peer-port is "
            f"{config.peer_port}: set --peer-port {own.peer_port}"
        )
    return replace(
        config,
        cluster_nodes=charter.peers(),
        cluster_name=charter.name,
        shards=charter.shards,
        replication_factor=charter.replication_factor,
        join="",
    )


def proofs_of(config: Config) -> PeerAuthenticator:
    """Return the peer authenticator for a node that is not running yet."""
    return PeerAuthenticator(Secret(config, "cluster_secret"), lambda: forbids_anonymous(config))


def connect_to_peer(
    peer: Peer,
    watch: SocketWatcher,
    config: Config,
    proofs: PeerAuthenticator,
    on_answer: Callable[[bytes], None] = lambda _: None,
) -> PeerLink:
    """Open a link to a peer for join or repair requests, while the node is not running."""
    context = peer_context(config) if config.tls_cert else None
    return PeerLink(
        watch,
        peer.host,
        peer.peer_port,
        on_reset=lambda: None,
        keeps=1,
        tls=(lambda: context) if context is not None else None,
        proofs=proofs,
        on_answer=on_answer,
    )


async def _request_join(
    watch: SocketWatcher,
    config: Config,
    given: Collection[str],
    cause: Cause,
    stopped: asyncio.Event,
) -> ClusterIdentity | None:
    answers: list[bytes] = []
    proofs = proofs_of(config)
    peers = parse_addresses(config.join)
    links = [connect_to_peer(peer, watch, config, proofs, answers.append) for peer in peers]
    request, said, count = _JoinRequest(config, given, cause), "", 0
    log.info("node %s is joining the cluster through %s", config.node_id, config.join)
    try:
        while not stopped.is_set() and request.update():
            texts = []
            proofs.reload_if_changed()
            for link in links:
                link.heartbeat(SILENT_MAX)
            for step in range(int(ASK_S / LOOK_S)):
                # A rebuild takes several exchanges, during which the cluster has a copy too few.
                if step == 0 or (request.ask.rebuild and step % REBUILD_ASK_STEPS == 0):
                    for link in links:
                        link.send(encode_join(request.ask))
                await asyncio.sleep(LOOK_S)
                while answers:
                    answer = request.handle_response(answers.pop(0))
                    if isinstance(answer, ClusterIdentity):
                        return answer
                    texts.append(answer)
            faults = dict.fromkeys(link.fault for link in links if link.fault)
            text = max(texts, default="") or "; ".join(["no node is responding", *faults])
            if text != said or count % LOG_EVERY == 0:
                level = logging.WARNING if request.ask.rebuild else logging.INFO
                log.log(level, "node %s cannot join yet: %s", config.node_id, text)
            said, count = text, count + 1 if text == said else 1
        return None
    finally:
        for link in links:
            link.close()
        await asyncio.sleep(0)  # let the canceled tasks finish


class _JoinRequest:
    """A request to join, which becomes a request to be rebuilt if the cluster knows the name."""

    def __init__(self, config: Config, given: Collection[str], cause: Cause) -> None:
        self._config, self._given, self._cause = config, given, cause
        self._first_cause = cause
        self.ask = JoinAsk(config.node_id)

    def update(self) -> bool:
        """Apply a `raftmq node rebuild` or its cancellation. Return whether to keep asking."""
        is_requested = Marker.REQUESTED.is_in(Path(self._config.data_dir))
        cause = Cause.REQUESTED if is_requested else self._first_cause
        if cause is not self._cause:
            self._cause, self.ask = cause, JoinAsk(self.ask.node)
        return is_requested or cause is not Cause.REQUESTED

    def handle_response(self, frame: bytes) -> ClusterIdentity | str:
        """Return the cluster identity if the node was admitted, or else why it must wait.

        Return "" if the response is malformed. Raise `ConfigError` if the rejection is final.
        """
        try:
            answer = decode_join_response(frame)
        except msgspec.DecodeError:
            return ""
        charter, rebuild = answer.charter, self.ask.rebuild
        if charter is not None and rebuild is not None:
            return self._with_own_addresses(charter) if charter.disk == rebuild.disk else ""
        if charter is not None and is_new(Path(self._config.data_dir)):
            return charter
        charter = charter or (answer.founds if answer.is_known and answer.final else None)
        if charter is not None:
            os.close(create_and_lock(Path(self._config.data_dir)))  # fail before any grant
            fork = Marker.KEEP.read(Path(self._config.data_dir))
            if fork and self._cause not in (Cause.REQUESTED, Cause.EMPTY):
                return (
                    f"it may have the only copy of confirmed tasks ({fork}): save them with "
                    "`raftmq node recover`, or discard them with `raftmq node rebuild`"
                )
            if self._config.no_auto_repair and self._cause is not Cause.REQUESTED:
                return (
                    "it must be rebuilt, but has --no-auto-repair: start it with its current data "
                    "directory, or run `raftmq node rebuild`"
                )
            if rebuild is None:
                self.ask = JoinAsk(self.ask.node, rebuild=self._rebuild_request(charter))
            return "it must be rebuilt from the other nodes first"
        if answer.final:
            raise ConfigError(answer.text)
        return answer.text

    def _rebuild_request(self, charter: ClusterIdentity) -> RebuildRequest:
        """Check that the node could start, because a grant retires its previous directory."""
        config, cause, path = self._config, self._cause, Path(self._config.data_dir)
        config_from_identity(config, self._with_own_addresses(charter), self._given)
        old_disk = b"" if cause is Cause.EMPTY else peek_disk_id(path)
        return RebuildRequest(cause, os.urandom(DISK_ID_BYTES), old_disk)

    def _with_own_addresses(self, charter: ClusterIdentity) -> ClusterIdentity:
        """Prefer the addresses in `--cluster-nodes`, because the node may be on a new machine."""
        if len(self._config.cluster_nodes) == 1:
            return charter
        peers = charter.first_nodes(self._config)
        nodes = tuple((peer.id, peer.host, peer.peer_port) for peer in peers)
        return msgspec.structs.replace(charter, nodes=nodes)
