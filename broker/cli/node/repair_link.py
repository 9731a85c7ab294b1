"""Peer connections for repairing a stopped node's data directory.

The link listens on the node's own peer port and uses its name, because that is where peers send
their responses. It only requests copies and ignores all Raft messages, so it acknowledges nothing,
never votes, and does not count toward a quorum.
"""

import asyncio
import time
from types import TracebackType

from broker.config import Config, join_address
from broker.core.cluster.peers import FrameHeader
from broker.errors import ConfigError
from broker.server.joining import connect_to_peer, proofs_of
from broker.server.net.certificates import Certificates, log_incoming_tls_failure
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher
from broker.server.net.transport import PEER_BYTES_MAX
from broker.wire.peers import (
    EntryPart,
    EntryPull,
    PeerProtocolError,
    decode_peer_frame,
    encode_peer_frame,
)

RETRY_INTERVAL_S = 1.0
"""Interval for repeating a request. A peer's response is lost until it has connected to this
node.
"""
TIMEOUT_S = 8.0
"""Timeout after which a peer is considered unreachable."""


class RepairLink:
    """A context manager that holds connections to all peers.

    The event loop runs only during `fetch`. With a certificate the connections use TLS, like those
    of a running node.
    """

    def __init__(
        self, config: Config, *, cluster: bytes, disk: bytes, incarnation: int = 0
    ) -> None:
        """Open the peer port, using the cluster and disk IDs stored in the data directory.

        Raises:
            ConfigError: If the port cannot be opened, for example because the node is running.
        """
        own = config.peer(config.node_id)
        # Advertise no client address, so that no client is redirected here.
        self._head = FrameHeader(
            cluster,
            config.node_id,
            time.time_ns(),
            "",
            disk,
            join_address(own.host, own.peer_port),
            incarnation=incarnation,
        )
        self._number = 0
        self._frames = 0
        certificates = Certificates(config) if config.tls_cert else None
        proofs = proofs_of(config)
        try:
            self._port = Port(
                config.peer_host,
                config.peer_port,
                frames_max=0,
                message_bytes_max=PEER_BYTES_MAX,
                tls=certificates.server if certificates is not None else lambda: None,
                on_fault=log_incoming_tls_failure,
                proofs=proofs,
            )
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {join_address(config.peer_host or '*', config.peer_port)} "
                f"({error.strerror or error}): stop node {config.node_id} first"
            ) from error
        self._loop = asyncio.new_event_loop()
        self._watch = SocketWatcher(self._loop)
        self._came = asyncio.Event()
        self._port.listen(self._watch, self._came.set)
        self._links = {
            peer.id: connect_to_peer(peer, self._watch, config, proofs)
            for peer in config.cluster_nodes
            if peer.id != config.node_id
        }

    def __enter__(self) -> RepairLink:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for link in self._links.values():
            link.close()
        self._port.close()
        self._loop.run_until_complete(asyncio.sleep(0))  # let the links' tasks finish
        self._watch.close()
        self._loop.close()

    @property
    def nodes(self) -> list[str]:
        """The names of the peers."""
        return list(self._links)

    def fetch(
        self, node: str, group: int, incarnation: int, *, entries: list[int], bodies: list[int]
    ) -> EntryPart | None:
        """Fetch a peer's copies of the given entries and bodies.

        The peer may send only some of them. Return None if it does not respond.
        """
        self._number += 1
        pull = EntryPull(self._number, group, incarnation, entries, bodies)
        return self._loop.run_until_complete(self._ask(node, pull))

    async def _ask(self, node: str, pull: EntryPull) -> EntryPart | None:
        end = time.monotonic() + TIMEOUT_S
        while time.monotonic() < end:
            self._frames += 1
            frame = self._head.frame(self._frames, 0, [pull])
            self._links[node].send(encode_peer_frame(frame))
            part = await self._answer(pull.number, node, time.monotonic() + RETRY_INTERVAL_S)
            if part is not None:
                return part
        return None

    async def _answer(self, number: int, node: str, end: float) -> EntryPart | None:
        while True:
            for _, message in self._port.take():
                part = self._part_of(message, number, node)
                if part is not None:
                    return part
            self._came.clear()
            try:
                await asyncio.wait_for(self._came.wait(), end - time.monotonic())
            except TimeoutError:
                return None

    def _part_of(self, message: bytes, number: int, node: str) -> EntryPart | None:
        try:
            frame = decode_peer_frame(message)
        except PeerProtocolError:
            return None
        if frame.sender != node or frame.cluster != self._head.cluster:
            return None
        found = (each for each in frame.records if isinstance(each, EntryPart))
        return next((part for part in found if part.number == number), None)
