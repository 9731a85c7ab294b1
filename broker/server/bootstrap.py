"""Bootstraps a new cluster from its founders, the nodes listed in `--cluster-nodes`.

Each founder contacts the others before it stores anything. `FounderAgreement` uses their responses
to decide whether to create the cluster, join an existing one or wait.
"""

import asyncio
import logging
import time
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

import msgspec
from msgspec.structs import replace as replace_fields

from broker.config import Config, single_node_members, split_address
from broker.core.cluster.founders import FounderAgreement, NextStep
from broker.core.cluster.members.identity import (
    JOIN_BYTE,
    ClusterIdentity,
    JoinAnswer,
    JoinAsk,
    decode_join_request,
    decode_join_response,
    encode_join,
    founding_identity,
)
from broker.core.shard.limits import limits_as_dict
from broker.core.shard.opening import initial_limits
from broker.server.exposure import check_exposure
from broker.server.joining import (
    SILENT_MAX,
    connect_to_peer,
    proofs_of,
    through_peers,
)
from broker.server.net.certificates import Certificates, log_incoming_tls_failure
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher
from broker.wire.peers import PeerProtocolError, decode_peer_frame
from broker.wire.zmtp import UNKNOWN_SENDER_BYTES_MAX

REQUEST_INTERVAL_S = 0.25
ABSENT_S = 5.0
"""Seconds that a node creating a new cluster waits for the other initial nodes to respond.

The wait costs nothing, because the node could not serve clients alone.
"""
CALLERS_S = 3.0
"""Seconds that a node which lists no peers listens for any. They reconnect twice per second."""
ANSWERS_MAX = 100
"""Maximum number of unsent responses per connection. Beyond it, the connection is closed."""
log = logging.getLogger("raftmq.node")


async def bootstrap_cluster(config: Config) -> tuple[Config, ClusterIdentity] | None:
    """Agree on a new cluster with the other founders and return the settings and cluster identity.

    Return None if the cluster already exists, so that the node must join it. Raise `ConfigError` if
    this node's settings differ from those of the other founders.
    """
    charter = founding_identity(config)
    others = [peer for peer in config.cluster_nodes if peer.id != config.node_id]
    if not others:
        return config, charter
    with closing(SocketWatcher(asyncio.get_running_loop())) as watch:
        limits = limits_as_dict(initial_limits(config))
        first_nodes = FounderAgreement(config.node_id, charter, limits)
        meeting = _FounderExchange(
            watch, config, first_nodes, JoinAsk(config.node_id, charter, limits)
        )
        try:
            step = await meeting.negotiate()
        finally:
            meeting.close()
            await asyncio.sleep(0)  # let the canceled tasks finish
    if step is NextStep.JOIN:
        log.info("the other nodes in --cluster-nodes have already created a cluster")
        return None
    check_exposure(config)  # only now is it known that the cluster may have no users
    config = replace(config, replication_factor=first_nodes.founding_factor())
    return config, founding_identity(config)


async def with_callers(config: Config) -> Config:
    """Return the settings, with `join` set if they list no peers but a peer contacts this node.

    The first node of a cluster that grew from one may still list only itself. Without its data, it
    would create a second cluster. A node at the default address is spared the wait.
    """
    is_local = config.cluster_nodes == single_node_members(config.node_id, config.peer_port)
    if is_local or through_peers(config).join:
        return config
    proofs = proofs_of(config)
    if config.tls_cert and proofs.own:
        proofs.asked = lambda: True  # the caller decides which cluster this node joins
    port = _open_peer_port(config, proofs)
    if port is None:
        return config
    with closing(SocketWatcher(asyncio.get_running_loop())) as watch, closing(port):
        port.listen(watch, lambda: None)
        for _ in range(int(CALLERS_S / REQUEST_INTERVAL_S)):
            await asyncio.sleep(REQUEST_INTERVAL_S)
            for _, data in port.take():
                with suppress(PeerProtocolError):
                    frame = decode_peer_frame(data)
                    is_member = frame.target == config.node_id and frame.target_disk
                    if is_member and all(split_address(frame.endpoint)):
                        return replace(config, join=frame.endpoint)
    return config


def _open_peer_port(config: Config, proofs: PeerAuthenticator) -> Port | None:
    certificates = Certificates(config) if config.tls_cert else None
    try:
        return Port(
            config.peer_host,
            config.peer_port,
            frames_max=ANSWERS_MAX,
            message_bytes_max=UNKNOWN_SENDER_BYTES_MAX,
            tls=certificates.server if certificates is not None else lambda: None,
            on_fault=log_incoming_tls_failure,
            proofs=proofs,
        )
    except OSError:
        return None  # `Node` reports the error when it binds the same address


class _FounderExchange:
    """Exchanges join requests with the other founders over the regular peer ports."""

    def __init__(
        self, watch: SocketWatcher, config: Config, first_nodes: FounderAgreement, own: JoinAsk
    ) -> None:
        """Connect to the other founders. `own` is the request that describes this node."""
        self._first_nodes, self._own = first_nodes, own
        self._ask = encode_join(own)
        self._node, self._came = config.node_id, asyncio.Event()
        self._proofs = proofs = proofs_of(config)
        self._links = [
            connect_to_peer(peer, watch, config, proofs, partial(self._handle_response, peer.id))
            for peer in config.cluster_nodes
            if peer.id != config.node_id
        ]
        self._port = _open_peer_port(config, proofs)
        if self._port is not None:
            self._port.listen(watch, self._came.set)

    async def negotiate(self) -> NextStep:
        """Poll the other founders until the next step is decided, and return that step."""
        began, said = time.monotonic(), ""
        while True:
            self._proofs.reload_if_changed()
            for link in self._links:
                link.heartbeat(SILENT_MAX)
                link.send(self._ask)
            ask_at = time.monotonic() + REQUEST_INTERVAL_S
            while (left_s := ask_at - time.monotonic()) > 0:
                is_late = self._port is None or time.monotonic() - began > ABSENT_S
                step = self._first_nodes.next_step(is_late=is_late)
                if (text := self._first_nodes.differences()) and text != said:
                    log.warning("%s", text)
                    said = text
                if step is not NextStep.WAIT:
                    return step
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._came.wait(), left_s)
                self._came.clear()
                self._serve()

    def close(self) -> None:
        """Close the links and release the peer port for the node."""
        for link in self._links:
            link.close()
        if self._port is not None:
            self._port.close()

    def _serve(self) -> None:
        """Respond to the join requests that have arrived."""
        if self._port is None:
            return
        for identity, frame in self._port.take():
            if frame[:1] != JOIN_BYTE:
                continue  # the sender is already running and will resend the frame
            try:
                ask = decode_join_request(frame)
            except msgspec.DecodeError:
                continue
            self._first_nodes.record_request(ask)
            answer = JoinAnswer(f"node {self._node} is about to create a cluster")
            if ask.founds is not None:
                answer = replace_fields(answer, founds=self._own.founds, limits=self._own.limits)
            self._port.send(identity, encode_join(answer), frames_max=ANSWERS_MAX)

    def _handle_response(self, node: str, frame: bytes) -> None:
        try:
            answer = decode_join_response(frame)
        except msgspec.DecodeError:
            return
        self._first_nodes.record_response(node, answer)
        self._came.set()
