"""How the repair of a stopped node's directory talks to the other nodes.

It listens on the node's own peer port and speaks in its name, for that is where the others send
their answers. It asks for copies and does nothing else: what they say of Raft is passed over, so
it promises nothing, votes for nobody, and counts for no majority.
"""

from __future__ import annotations

import asyncio
import time
from types import TracebackType

from broker.cluster.peers import Head
from broker.config import Config, join_address
from broker.errors import ConfigError
from broker.security.credentials import Secret
from broker.server.net.certificates import Certificates, report_node
from broker.server.net.dealer_socket import Outgoing
from broker.server.net.proofs import Proofs
from broker.server.net.router_socket import Port
from broker.server.net.transport import PEER_BYTES_MAX
from broker.server.net.watch import Watch
from broker.wire.peers import (
    EntryPart,
    EntryPull,
    PeerProtocolError,
    decode_peer_frame,
    encode_peer_frame,
)

ASK_AGAIN_S = 1.0
"""An answer is lost when the other node has not connected yet."""
PATIENCE_S = 8.0
"""Then a node that has not answered counts as away."""


class RepairLink:
    """Connections with all other nodes, for as long as a `with` lasts.

    Their loop runs while `ask` waits. With a certificate they use TLS, as those of a node do.
    """

    def __init__(self, config: Config, *, cluster: bytes, disk: bytes) -> None:
        """`cluster` and `disk` as the directory has them. Raise `ConfigError`."""
        own = config.peer(config.node_id)
        # Without an address for clients: none of them is to be sent here.
        self._head = Head(
            cluster, config.node_id, time.time_ns(), "", disk, join_address(own.host, own.peer_port)
        )
        self._number = 0
        self._frames = 0
        certificates = Certificates(config) if config.tls_cert else None
        try:
            self._port = Port(
                config.peer_host,
                config.peer_port,
                frames_max=0,
                message_bytes_max=PEER_BYTES_MAX,
                tls=certificates.server if certificates is not None else lambda: None,
                on_fault=report_node,
            )
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {join_address(config.peer_host or '*', config.peer_port)} "
                f"({error.strerror or error}): stop node {config.node_id} first"
            ) from error
        self._loop = asyncio.new_event_loop()
        self._watch = Watch(self._loop)
        self._came = asyncio.Event()
        self._port.listen(self._watch, self._came.set)
        proofs = Proofs(Secret(config, "cluster_secret"), lambda: config.require_security)
        self._links = {
            peer.id: Outgoing(
                self._watch,
                peer.host,
                peer.peer_port,
                on_reset=lambda: None,
                keeps=1,
                tls=certificates.peer if certificates is not None else None,
                proofs=proofs,
            )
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
        self._loop.run_until_complete(asyncio.sleep(0))  # the links' tasks end
        self._watch.close()
        self._loop.close()

    @property
    def nodes(self) -> list[str]:
        """The names of the other nodes."""
        return list(self._links)

    def ask(
        self, node: str, group: int, incarnation: int, *, entries: list[int], bodies: list[int]
    ) -> EntryPart | None:
        """What a node has of these, in part when it is much; None when it does not answer."""
        self._number += 1
        pull = EntryPull(self._number, group, incarnation, entries, bodies)
        return self._loop.run_until_complete(self._ask(node, pull))

    async def _ask(self, node: str, pull: EntryPull) -> EntryPart | None:
        end = time.monotonic() + PATIENCE_S
        while time.monotonic() < end:
            self._frames += 1
            frame = self._head.frame(self._frames, 0, [pull])
            self._links[node].send(encode_peer_frame(frame))
            part = await self._answer(pull.number, node, time.monotonic() + ASK_AGAIN_S)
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
            except asyncio.TimeoutError:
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
