"""The ports of a node that waits for its data, a rebuild or a recovery, and so has no engine.

    peer port      serves only `raftmq node recover --in-place`
    HTTP port      /health succeeds, and /ready and /status fail with the reason for the wait
    client port    reveals the HTTP port to `raftmq status`, and disconnects every other client

Logins cannot be checked without the store, so the reason is a fixed text without any names.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Final, cast

import msgspec

from broker.config import Config, join_address
from broker.core.sessions.handshake import ANY_HOST
from broker.errors import Code
from broker.protocol import (
    Denied,
    Hello,
    ProtocolError,
    decode_operations,
    encode_answer,
    join_answers,
)
from broker.server.exposure import ON, SECURED, is_local
from broker.server.joining import proofs_of
from broker.server.net.certificates import Certificates, log_incoming_tls_failure
from broker.server.net.http_port import HttpPort
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher
from broker.server.recovery.messages import (
    CHUNK_BYTES,
    Request,
    Response,
    decode_request,
    encode_recovery,
)
from broker.wire.zmtp import UNKNOWN_SENDER_BYTES_MAX
from raftlog.store.peek import peek

FRAMES_MAX: Final = 100
"""Maximum number of unread or unsent frames per connection."""

Handler = Callable[[Request, Callable[[Response], None]], None]
"""Receives a request, and the function that sends a response to it."""


@contextmanager
def standby_ports(config: Config, handle: Handler, reason: str) -> Iterator[None]:
    """Serve the ports during the block; without a `reason`, only the peer port.

    Raise `OSError` if a port cannot be opened.
    """
    tls = Certificates(config).server if config.tls_cert else None
    with ExitStack() as opened:
        watch = opened.enter_context(closing(SocketWatcher(asyncio.get_running_loop())))
        peers = Port(
            config.peer_host,
            config.peer_port,
            frames_max=FRAMES_MAX,
            message_bytes_max=2 * CHUNK_BYTES,
            tls=tls or (lambda: None),
            on_fault=log_incoming_tls_failure,
            proofs=standby_proofs(config),
        )
        opened.callback(peers.close)
        peers.listen(watch, lambda: _serve_peers(peers, handle))
        if reason:
            opened.enter_context(status_ports(config, reason))
        yield


@contextmanager
def status_ports(config: Config, reason: str) -> Iterator[None]:
    """Serve the client and HTTP ports during the block. Raise `OSError`."""
    tls = Certificates(config).server if config.tls_cert else None
    with ExitStack() as opened:
        watch = opened.enter_context(closing(SocketWatcher(asyncio.get_running_loop())))
        clients = Port(
            config.host,
            config.port,
            frames_max=FRAMES_MAX,
            message_bytes_max=UNKNOWN_SENDER_BYTES_MAX,
            tls=tls or (lambda: None),
        )
        opened.callback(clients.close)
        clients.listen(watch, lambda: _serve_clients(clients, config, reason))
        http = HttpPort(config.http_host, config.http_port, lambda: _Http(reason), tls)
        opened.callback(http.close)
        yield


def standby_proofs(config: Config) -> PeerAuthenticator:
    """Require the cluster secret if there is one, because the data may predate `security on`."""
    proofs, stored = proofs_of(config), peek(Path(config.data_dir), SECURED)
    is_secured = proofs.asked() or (stored is not None and stored[1] == ON)
    has_secret = bool(config.tls_cert and proofs.own)
    is_required = has_secret or (is_secured and not is_local(config.peer_host))
    proofs.asked = lambda: is_required
    return proofs


def _serve_peers(port: Port, handle: Handler) -> None:
    for identity, frame in port.take():

        def send(response: Response, identity: bytes = identity) -> None:
            port.send(identity, encode_recovery(response), frames_max=FRAMES_MAX)

        if (request := decode_request(frame)) is not None:
            handle(request, send)


def _serve_clients(port: Port, config: Config, reason: str) -> None:
    host = ANY_HOST if config.http_host == config.host else config.http_host
    denied = Denied(Code.NOT_ALLOWED, reason, join_address(host, config.http_port), 0)
    for identity, frame in port.take():
        # A denial would be final for a real client. A limit of 0 closes its connection instead.
        limit = FRAMES_MAX if _is_probe(frame) else 0
        port.send(identity, join_answers([encode_answer(denied)]), frames_max=limit)


def _is_probe(frame: bytes) -> bool:
    try:
        return any(
            type(each) is Hello and not each.version for each in decode_operations(frame).operations
        )
    except ProtocolError:
        return False


class _Http(asyncio.Protocol):
    """Serves one request. Other routes get no response, so that callers try the next node."""

    def __init__(self, reason: str) -> None:
        self._head = b""
        self._routes: dict[bytes, tuple[HTTPStatus, object]] = {
            b"GET /health": (HTTPStatus.OK, {"alive": True}),
            b"GET /ready": (HTTPStatus.SERVICE_UNAVAILABLE, {"ready": False, "reason": reason}),
            b"GET /status": (HTTPStatus.SERVICE_UNAVAILABLE, {"error": reason, "state": "waiting"}),
        }

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._head += data
        if b"\r\n\r\n" not in self._head and len(self._head) < UNKNOWN_SENDER_BYTES_MAX:
            return
        if found := self._routes.get(self._head.partition(b" HTTP/")[0]):
            status, body = found[0], msgspec.json.encode(found[1])
            self._transport.write(
                b"HTTP/1.1 %d %s\r\nConnection: close\r\nContent-Type: application/json\r\n"
                b"Content-Length: %d\r\n\r\n%s" % (status, status.phrase.encode(), len(body), body)
            )
        self._transport.close()
