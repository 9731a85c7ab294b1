"""Joins a new node to a cluster by repeating the join request until the node is a member.

The final response contains everything the node needs to start. If the name has had a data
directory, the node asks to be rebuilt; see `broker.core.cluster.members.rebuilds`.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Collection
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from broker.config import Config, Peer, join_address, parse_addresses
from broker.core.cluster.members.data_state import Contents
from broker.core.cluster.members.identity import (
    ClusterIdentity,
    decode_identity,
    decode_join_response,
    encode_join,
)
from broker.core.cluster.members.membership import NAME
from broker.core.cluster.members.own_request import JoinRequest, config_from_identity
from broker.security.credentials import Secret
from broker.server.exposure import is_local
from broker.server.net.certificates import peer_context
from broker.server.net.dealer_socket import PeerLink
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.socket_watcher import SocketWatcher
from broker.wire.peers import Cause
from raftlog.store.opening import create_and_lock
from raftlog.store.peek import peek
from raftlog.store.store import DISK_ID_BYTES

ASK_S = 1.0
LOOK_S = 0.05
REBUILD_ASK_STEPS = 2
SILENT_MAX = 5
"""Number of join requests after which a link that has received nothing is reconnected."""
LOG_EVERY = 15
"""Number of identical responses to join requests after which the response is logged again."""
log = logging.getLogger("raftmq.node")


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
    config: Config, given: Collection[str], found: Contents, cause: Cause
) -> tuple[Config, ClusterIdentity]:
    """Wait until the cluster admits this node, and return its settings and the cluster identity.

    `cause` explains why the directory, which has `found`, may need a rebuild. Raise `ConfigError`
    if the cluster permanently rejects these settings.
    """
    request = JoinRequest(config, given, found, cause, os.urandom(DISK_ID_BYTES))
    with closing(SocketWatcher(asyncio.get_running_loop())) as watch:
        charter = await _request_join(watch, config, request)
    return config_from_identity(config, charter, given), charter


def proofs_of(config: Config) -> PeerAuthenticator:
    """Return the peer authenticator for a node that is not running yet."""
    is_required = not (config.allow_anonymous or is_local(config.peer_host))
    return PeerAuthenticator(Secret(config, "cluster_secret"), lambda: is_required)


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
    watch: SocketWatcher, config: Config, request: JoinRequest
) -> ClusterIdentity:
    answers: list[bytes] = []
    proofs = proofs_of(config)
    peers = parse_addresses(config.join)
    links = [connect_to_peer(peer, watch, config, proofs, answers.append) for peer in peers]
    said, count = "", 0
    log.info("node %s is joining the cluster through %s", config.node_id, config.join)
    try:
        while True:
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
                    answer = _handle_response(config, request, answers.pop(0))
                    if isinstance(answer, ClusterIdentity):
                        return answer
                    texts.append(answer)
            faults = dict.fromkeys(link.fault for link in links if link.fault)
            text = max(texts, default="") or "; ".join(["no node is responding", *faults])
            if text != said or count % LOG_EVERY == 0:
                level = logging.WARNING if request.ask.rebuild else logging.INFO
                log.log(level, "node %s cannot join yet: %s", config.node_id, text)
            said, count = text, count + 1 if text == said else 1
    finally:
        for link in links:
            link.close()
        await asyncio.sleep(0)  # let the canceled tasks finish


def _handle_response(config: Config, request: JoinRequest, frame: bytes) -> ClusterIdentity | str:
    try:
        answer = decode_join_response(frame)
    except msgspec.DecodeError:
        return ""
    needed_rebuild = request.needs_rebuild
    outcome = request.handle_response(answer)
    if request.needs_rebuild and not needed_rebuild:
        os.close(create_and_lock(Path(config.data_dir)))  # fail before any grant
    return outcome
