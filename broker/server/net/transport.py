"""The network connections of a node that speak ZeroMQ: two ports, and a link to each peer.

    clients  Port                        identity, frame      the port numbers its connections
    peers    Port                        identity, frame      received from; who asks to join is
                                                              answered
             Outgoing x n                frame       only sent to
             Outgoing, when needed       frame       ... with parts of snapshots alone

All of them use ZeroMQ's protocol (`zmtp.py`) within the node's own event loop, without libzmq.
libzmq has an I/O thread that would have to be woken for each frame, at both ends. Both ends of a
link ask for signs of life. They close a link that shows none for `link_lost_ms`.

With a certificate, links between nodes use TLS. A peer that speaks clear text alone, such as one of
an older version, is connected to again in clear text, unless security is on. Within TLS a node says
its proof (`certificates.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from broker.config import Config, join_address
from broker.errors import ConfigError
from broker.server.net.certificates import Certificates, report_node
from broker.server.net.connection import STALLED_BEATS
from broker.server.net.dealer_socket import Outgoing
from broker.server.net.proofs import Proofs
from broker.server.net.router_socket import Port
from broker.server.net.watch import Watch

BEAT_MS = 1000
CLIENT_FRAMES_MAX = 1000
"""Limit for one client's frames that wait to be handled. Above it the node stops reading the link,
and TCP makes the client wait. Clients limit their unanswered operations; this is for a client that
does not."""

PARTS_MAX = 4
"""Limit for parts of snapshots that wait for the link to one peer. Further parts are dropped, and
the peer asks for them again."""

UNREAD_FRAMES_MAX = 10_000
"""Limit for frames to one client that does not read. Above it the link counts as lost."""

PEER_STRANGERS_MAX = 200
"""Links to the port for nodes whose senders have not shown that they belong to the cluster."""

PEER_BYTES_MAX = 1 << 31
"""Peers batch: one frame has all deliveries of an entry to the clients of one node."""


class Transport:
    """All network connections of a node. The event loop owns them."""

    def __init__(
        self, config: Config, certificates: Certificates | None = None, proofs: Proofs | None = None
    ) -> None:
        """Bind the ports. Raise `ConfigError` if an address is not available.

        certificates: None: clear text alone. proofs: None: all nodes are believed.
        """
        self._certificates, self._proofs = certificates, proofs
        self._said = proofs.own if proofs is not None else b""
        self._silent_max = -(-config.link_lost_ms // BEAT_MS)
        self._places: dict[str, tuple[str, int]] = {}
        self._links: dict[str, Outgoing] = {}
        self._part_links: dict[str, Outgoing] = {}
        self._watch: Watch | None = None
        tls = certificates.server if certificates is not None else lambda: None
        self.clients = _bound(
            config.host,
            config.port,
            "port",
            frames_max=CLIENT_FRAMES_MAX,
            message_bytes_max=config.frame_bytes_max,
            large_bytes_per_s=config.large_bytes_per_s,
            tls=tls,
        )
        try:
            self.peers = _bound(
                config.peer_host,
                config.peer_port,
                "peer-port",
                frames_max=0,
                message_bytes_max=PEER_BYTES_MAX,
                tls=tls,
                on_fault=report_node,
                strangers_max=PEER_STRANGERS_MAX,
                proofs=proofs,
            )
        except BaseException:
            self.clients.close()
            raise

    def serve(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        on_frames: Callable[[], None],
        on_reset: Callable[[str], None],
        serves: Callable[[bytes], bool],
        cluster: bytes,
    ) -> None:
        """Accept connections.

        on_frames: called when a frame has come. on_reset: called with the peer whose link was
        reset.

        Only known senders may send large frames. Those are clients that this node `serves`, by
        identity, and peers, whose frames begin with the id of their `cluster`.
        """
        self._watch = watch = Watch(loop)
        self._on_reset = on_reset
        self.clients.listen(watch, on_frames, lambda identity, _: serves(identity))
        self.peers.listen(watch, on_frames, lambda _, beginning: cluster in beginning)
        self._beating = loop.call_later(BEAT_MS / 1000, self._beat, loop)

    def follow(self, endpoints: dict[str, tuple[str, int]]) -> None:
        """Connect to these nodes, and disconnect from all others."""
        for node in [node for node in self._links if endpoints.get(node) != self._places[node]]:
            self._links.pop(node).close()
            del self._places[node]
            if node in self._part_links:
                self._part_links.pop(node).close()
        for node, place in endpoints.items():
            if node not in self._links:
                self._places[node] = place
                self._links[node] = self._link(place, on_reset=partial(self._on_reset, node))

    def _link(
        self, place: tuple[str, int], *, on_reset: Callable[[], None], keeps: int = 0
    ) -> Outgoing:
        assert self._watch is not None
        tls = self._certificates.peer if self._certificates is not None else None
        return Outgoing(
            self._watch, *place, on_reset=on_reset, keeps=keeps, tls=tls, proofs=self._proofs
        )

    def send_peer(self, node: str, frame: bytes) -> None:
        """Send a frame. Drop it if the peer is not connected, or not listed any more."""
        link = self._links.get(node)
        if link is not None:
            link.send(frame)

    def answer_stranger(self, identity: bytes, frame: bytes) -> None:
        """Send an answer over the link by which a frame came, or drop it."""
        self.peers.send(identity, frame, frames_max=UNREAD_FRAMES_MAX)

    def send_part(self, node: str, frame: bytes) -> None:
        """Send a part of a snapshot. Drop it if `PARTS_MAX` parts are waiting."""
        link = self._part_links.get(node)
        if link is None:
            if node not in self._places:
                return
            link = self._link(self._places[node], on_reset=lambda: None, keeps=PARTS_MAX)
            self._part_links[node] = link
        if link.backlog < PARTS_MAX:
            link.send(frame)  # otherwise the peer asks for the part again

    def send_client(self, identity: bytes, frame: bytes) -> bool:
        """Send a frame. Return False if this client cannot be reached any more."""
        return self.clients.send(identity, frame, frames_max=UNREAD_FRAMES_MAX)

    def unsent_bytes(self) -> dict[bytes | str, int]:
        """Return what the kernel has not taken yet, by client identity or peer name."""
        peers = [(node, link.unsent_bytes) for node, link in self._links.items() if link.backlog]
        return dict([*peers, *self.clients.unsent_bytes()])

    def close(self) -> None:
        """Close all connections at once, without waiting for unsent data."""
        for link in (*self._links.values(), *self._part_links.values()):
            link.close()
        self.clients.close()
        self.peers.close()
        if self._watch is not None:
            self._beating.cancel()
            self._watch.close()

    def _beat(self, loop: asyncio.AbstractEventLoop) -> None:
        self._beating = loop.call_later(BEAT_MS / 1000, self._beat, loop)
        self.clients.beat(self._silent_max, STALLED_BEATS)
        links = (*self._links.values(), *self._part_links.values())
        if self._proofs is not None:
            self._proofs.look()
            if self._proofs.own != self._said:
                self._said = self._proofs.own
                for link in links:
                    link.prove(self._said)
        self.peers.beat(self._silent_max)
        for link in links:
            link.beat(self._silent_max)


def _bound(host: str, port: int, option: str, **how: Any) -> Port:
    """Return a port; how: the other arguments of `Port`."""
    try:
        return Port(host, port, **how)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {join_address(host, port)} ({error.strerror or error}): choose "
            f"another --{option}, or stop the process that uses it"
        ) from error
