"""A node's ZeroMQ connections: a client port, a peer port and an outgoing link to each peer.

- The client port receives requests and sends responses.
- The peer port only receives frames, except that it responds to join requests.
- One `PeerLink` per peer sends frames. A second is opened on demand to send snapshot parts.

All connections implement ZeroMQ's wire protocol (`zmtp.py`) in the node's event loop. libzmq is not
used because its I/O thread would have to be woken for every frame, at both ends. Both ends of a
link send heartbeats and close the link after `link_lost_ms` of silence.

If the node has a certificate, peer links use TLS and carry the node's proof of membership
(`peer_auth.py`). Unless security is on, they fall back to plaintext for peers without TLS.
"""

import asyncio
import errno
from collections.abc import Callable
from functools import partial
from typing import Any

from broker.config import Config, join_address
from broker.errors import ResourceUnusable
from broker.server.net.certificates import Certificates, log_incoming_tls_failure
from broker.server.net.connection import STALLED_BEATS
from broker.server.net.dealer_socket import PeerLink
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher

BEAT_MS = 1000
CLIENT_FRAMES_MAX = 1000
"""Maximum number of unprocessed frames per client.

Beyond it, the node stops reading and TCP applies backpressure. Well-behaved clients limit their
outstanding operations and never reach it.
"""

PARTS_MAX = 4
"""Maximum number of unsent snapshot parts per peer.

Further parts are dropped, and the peer requests them again.
"""

UNREAD_FRAMES_MAX = 10_000
"""Maximum number of unsent frames per client. Beyond it, the link is treated as lost."""

PEER_STRANGERS_MAX = 200
"""Maximum number of peer port connections that have not yet shown cluster membership."""

PEER_BYTES_MAX = 1 << 31
"""Maximum size of a frame from a peer.

It is large because one frame carries all the deliveries that a log entry causes for a node's
clients.
"""


class Transport:
    """A node's client and peer connections. Use only from the event loop."""

    def __init__(
        self,
        config: Config,
        certificates: Certificates | None = None,
        proofs: PeerAuthenticator | None = None,
    ) -> None:
        """Bind the ports. Raise `ConfigError` if an address is not available.

        Without `certificates`, only plaintext is used. Without `proofs`, all peers are trusted.
        """
        self._certificates, self._proofs = certificates, proofs
        self._sent_proof = proofs.own if proofs is not None else b""
        self._silent_max = -(-config.link_lost_ms // BEAT_MS)
        self._places: dict[str, tuple[str, int]] = {}
        self._links: dict[str, PeerLink] = {}
        self._part_links: dict[str, PeerLink] = {}
        self._watch: SocketWatcher | None = None
        tls = certificates.server if certificates is not None else lambda: None
        self.clients = _bind_port(
            config.host,
            config.port,
            "port",
            frames_max=CLIENT_FRAMES_MAX,
            message_bytes_max=config.frame_bytes_max,
            large_bytes_per_s=config.large_bytes_per_s,
            tls=tls,
        )
        try:
            self.peers = _bind_port(
                config.peer_host,
                config.peer_port,
                "peer-port",
                frames_max=0,
                message_bytes_max=PEER_BYTES_MAX,
                tls=tls,
                on_fault=log_incoming_tls_failure,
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
        """Start accepting connections.

        `on_frames` is called when a frame arrives, and `on_reset` with the name of a peer whose
        link was reset.

        Only trusted senders may send large frames: clients for whose identity `serves` returns
        True, and peers whose frames start with the `cluster` ID.
        """
        self._watch = watch = SocketWatcher(loop)
        self._on_reset = on_reset
        self.clients.listen(watch, on_frames, lambda identity, _: serves(identity))
        self.peers.listen(watch, on_frames, lambda _, beginning: cluster in beginning)
        self._beating = loop.call_later(BEAT_MS / 1000, self._heartbeat, loop)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the sockets that are ready have been read."""
        assert self._watch is not None
        self._watch.call_soon(callback)

    def update_peers(self, endpoints: dict[str, tuple[str, int]]) -> None:
        """Connect to the given nodes and disconnect from all others."""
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
    ) -> PeerLink:
        assert self._watch is not None
        tls = self._certificates.peer if self._certificates is not None else None
        return PeerLink(
            self._watch, *place, on_reset=on_reset, keeps=keeps, tls=tls, proofs=self._proofs
        )

    def send_peer(self, node: str, frame: bytes) -> None:
        """Send a frame to a peer. Drop it if the peer is disconnected or no longer a member."""
        link = self._links.get(node)
        if link is not None:
            link.send(frame)

    def send_join_response(self, identity: bytes, frame: bytes) -> None:
        """Send the response to a join request, if the requesting connection is still open."""
        self.peers.send(identity, frame, frames_max=UNREAD_FRAMES_MAX)

    def send_part(self, node: str, frame: bytes) -> None:
        """Send a snapshot part. Drop it if `PARTS_MAX` parts are still unsent."""
        link = self._part_links.get(node)
        if link is None:
            if node not in self._places:
                return
            link = self._link(self._places[node], on_reset=lambda: None, keeps=PARTS_MAX)
            self._part_links[node] = link
        if link.backlog < PARTS_MAX:
            link.send(frame)  # otherwise the peer requests the part again

    def send_client(self, identity: bytes, frame: bytes) -> bool:
        """Send a frame to a client. Return False if the client is no longer reachable."""
        return self.clients.send(identity, frame, frames_max=UNREAD_FRAMES_MAX)

    def unsent_bytes(self) -> dict[bytes | str, int]:
        """Return the size of each send buffer, keyed by client identity or peer name."""
        peers = [(node, link.unsent_bytes) for node, link in self._links.items() if link.backlog]
        return dict([*peers, *self.clients.unsent_bytes()])

    def close(self) -> None:
        """Close all connections immediately, discarding unsent data."""
        for link in (*self._links.values(), *self._part_links.values()):
            link.close()
        self.clients.close()
        self.peers.close()
        if self._watch is not None:
            self._beating.cancel()
            self._watch.close()

    def _heartbeat(self, loop: asyncio.AbstractEventLoop) -> None:
        self._beating = loop.call_later(BEAT_MS / 1000, self._heartbeat, loop)
        self.clients.heartbeat(self._silent_max, STALLED_BEATS)
        links = (*self._links.values(), *self._part_links.values())
        if self._proofs is not None:
            self._proofs.reload_if_changed()
            if self._proofs.own != self._sent_proof:
                self._sent_proof = self._proofs.own
                for link in links:
                    link.send_proof(self._sent_proof)
        self.peers.heartbeat(self._silent_max)
        for link in links:
            link.heartbeat(self._silent_max)


def _bind_port(host: str, port: int, option: str, **how: Any) -> Port:
    """Create a `Port` with the arguments in `how`. Raise `ConfigError` if binding fails."""
    try:
        return Port(host, port, **how)
    except OSError as error:
        advice = "choose another address"
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            advice = f"choose another --{option}, or stop the process that is using the port"
        raise ResourceUnusable(
            f"cannot listen on {join_address(host, port)} ({error.strerror or error}): {advice}"
        ) from error
