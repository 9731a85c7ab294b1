"""Tests for peer authentication by shared secret, including rotation on a live link."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import uvloop

from broker.config import Config
from broker.security.credentials import Secret
from broker.security.tls import TlsFiles, client_context, server_context
from broker.server.net import certificates
from broker.server.net import peer_auth as net_proofs
from broker.server.net.certificates import log_incoming_tls_failure
from broker.server.net.dealer_socket import PeerLink
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher
from tests.broker.server.sockets import until
from tests.broker.server.tls import NAMES, authority, nothing_said, trust
from tests.support.ports import free_port

__all__ = ["authority", "nothing_said", "trust"]

A, B = "a-secret-of-the-cluster", "another-secret-of-the-cluster"


class Pair:
    """A peer port and a link to it, each with its own secret file."""

    def __init__(
        self, folder: Path, trust: TlsFiles, port: str, link: str, *, sealed: bool
    ) -> None:
        self.files = folder / "port", folder / "link"
        self.write(port, link)
        self.proofs = [
            PeerAuthenticator(
                Secret(Config(cluster_secret_file=str(path) if text else ""), "cluster_secret")
            )
            for path, text in zip(self.files, (port, link), strict=True)
        ]
        self.proofs[0].asked = lambda: True
        server, client = server_context(trust, NAMES), client_context(trust, NAMES)
        self.resets = 0
        self.watch = SocketWatcher(asyncio.get_running_loop())
        number = free_port()
        self.port = Port(
            *("127.0.0.1", number),
            frames_max=0,
            message_bytes_max=1 << 20,
            tls=lambda: server,
            on_fault=log_incoming_tls_failure,
            proofs=self.proofs[0],
        )
        self.port.listen(self.watch, lambda: None, lambda *_: False)
        self.link = PeerLink(
            *(self.watch, "127.0.0.1", number),
            on_reset=self.count,
            keeps=1,
            tls=(lambda: client) if sealed else None,
            proofs=self.proofs[1],
        )

    def count(self) -> None:
        self.resets += 1

    def write(self, *texts: str) -> None:
        for path, text in zip(self.files, texts, strict=True):
            path.write_text(text)

    async def says(self, message: bytes) -> bool:
        """Send a message and return whether it arrives; a rejection ends the wait early."""
        refused = len(certificates._suppressed_until)
        self.link.send(message)
        await until(lambda: self.port or len(certificates._suppressed_until) > refused)
        return message in [said for _, said in self.port.take()]

    def beat(self) -> None:
        """Reload the secrets and resend the proof, as `Transport` does every second."""
        for each in self.proofs:
            each.reload_if_changed()
        self.link.send_proof(self.proofs[1].own)

    async def close(self) -> None:
        self.link.close()
        self.port.close()
        self.watch.close()
        await asyncio.sleep(0)


def run(main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    uvloop.run(main())


@pytest.mark.parametrize(
    ("port", "link", "sealed", "told"),
    [
        (A, A, True, ""),
        (f"{B}\n{A}", A, True, ""),
        (
            A,
            f"{B}\n{A}",
            True,
            "cluster secrets do not match: use the same --cluster-secret-file on all",
        ),
        (A, B, True, "cluster secrets do not match"),
        (A, "", True, "connecting node has no cluster secret: set its --cluster-secret-file"),
        (A, A, False, "does not use TLS: set its --tls-cert and --cluster-secret-file"),
        ("", A, True, "accepting node has no cluster secret: set its --cluster-secret-file"),
    ],
)
def test_peer_without_valid_proof_is_rejected(
    port: str,
    link: str,
    sealed: bool,
    told: str,
    trust: TlsFiles,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        pair = Pair(tmp_path, trust, port, link, sealed=sealed)
        assert await pair.says(b"a vote") == (not told)
        if told:
            await until(lambda: pair.link.fault)
            assert told in pair.link.fault
            assert not pair.resets
        await pair.close()

    run(main)
    lines = [line for line in caplog.messages if "secret" in line]
    assert len(lines) == 2 * bool(told), "one line on each side"
    if told:
        assert lines[0].startswith("rejected a peer connection from 127.0.0.1: ")
        assert "rejected the connection: " in lines[1]
        assert all(told in line for line in lines)
    assert not any(secret in caplog.text for secret in (A, B))


def test_secret_is_rotated_without_closing_link(
    trust: TlsFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(net_proofs, "BELIEVED_S", 0.0)

    async def main() -> None:
        pair = Pair(tmp_path, trust, A, A, sealed=True)
        assert await pair.says(b"1")
        (connection,) = pair.port._connections
        for step, text in enumerate((f"{A}\n{B}", f"{B}\n{A}", B)):
            pair.write(text, text)
            pair.beat()
            assert await pair.says(b"step %d" % step)
            pair.port.heartbeat(3)
            assert await pair.says(b"after %d" % step)
        assert pair.port._connections == {connection}
        assert not pair.resets
        pair.write(A, B)  # the other node no longer belongs to the cluster
        pair.proofs[0].reload_if_changed()
        pair.port.heartbeat(3)
        await until(lambda: connection.closed and pair.link.fault)
        await pair.close()

    run(main)


def test_nodes_may_reload_secret_at_different_times(tmp_path: Path) -> None:
    """The old secret remains valid for a while, and an unknown proof triggers a reload."""

    class Said:
        sealed = True

        def __init__(self, secret: str) -> None:
            self.proof = net_proofs.proof_of(secret.encode())

    path = tmp_path / "secret"
    path.write_text(A)
    proofs = PeerAuthenticator(Secret(Config(cluster_secret_file=str(path)), "cluster_secret"))
    path.write_text(B)
    assert not proofs.is_authenticated(Said(B)), "the file is read once a second at most"
    proofs._checked_at -= net_proofs.UNKNOWN_S
    assert proofs.is_authenticated(Said(B))
    assert proofs.is_authenticated(Said(A))
    proofs._removed = dict.fromkeys(proofs._removed, 0.0)
    assert not proofs.is_authenticated(Said(A))


def test_proof_is_never_sent_without_tls(trust: TlsFiles, tmp_path: Path) -> None:
    """A link also does not fall back to plain text while proofs are required."""

    async def main() -> None:
        heard: list[bytes] = []

        async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            heard.append(await reader.read(1000))
            writer.close()

        number = free_port()
        server = await asyncio.start_server(listen, "127.0.0.1", number)
        path = tmp_path / "secret"
        path.write_text(A)
        proofs = PeerAuthenticator(Secret(Config(cluster_secret_file=str(path)), "cluster_secret"))
        watch, client = SocketWatcher(asyncio.get_running_loop()), client_context(trust, NAMES)
        for tls, asked in ((None, False), (lambda: client, True)):
            proofs.asked = lambda asked=asked: asked
            link = PeerLink(
                watch, "127.0.0.1", number, on_reset=lambda: None, tls=tls, proofs=proofs
            )
            await until(lambda: len(heard) > 2)
            link.close()
            assert all((data[0] == 0x16) == asked for data in heard)
            assert not any(proofs.own in data for data in heard)
            heard.clear()
        server.close()
        watch.close()
        await asyncio.sleep(0)

    run(main)
