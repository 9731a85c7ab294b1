"""Tests for ZeroMQ's protocol over TLS and for the errors reported on both sides."""

import asyncio
import logging
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import uvloop
import zmq

from broker.cli.node.repair_link import RepairLink
from broker.client import Client
from broker.client.session.link import Link
from broker.client.session.tls_link import TlsLink
from broker.client.session.wake_signal import WakeSignal
from broker.config import Config, Peer
from broker.core.cluster.peers import FrameHeader
from broker.errors import ConfigError, ConnectFailed
from broker.security.credentials import Secret
from broker.security.tls import Tls, TlsFiles, client_context, server_context
from broker.server.net import router_socket
from broker.server.net.certificates import Certificates, log_incoming_tls_failure
from broker.server.net.connection import STALLED_BEATS, Connection
from broker.server.net.dealer_socket import PeerLink
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher
from broker.system.host_names import Resolver
from broker.wire.peers import EntryPart, decode_peer_frame, encode_peer_frame
from tests.broker.server.tls import (
    NAMES,
    WAIT_S,
    Echo,
    authority,
    nothing_said,
    resident_bytes,
    trust,
)
from tests.support.certificates import Authority
from tests.support.cluster import eventually
from tests.support.ports import free_port

__all__ = ["authority", "nothing_said", "trust"]

SIZES = (0, 1, 255, 256, 70_000, 300_000, 9_000_000)


@contextmanager
def linked(trust: TlsFiles, number: int, host: str = "127.0.0.1") -> Iterator[TlsLink]:
    link = TlsLink(trust, None, f"{host}:{number}", WakeSignal())
    try:
        until(link, lambda: link.up or link.down)
        yield link
    finally:
        link.close()


def until(link: Link, condition: Callable[[], object]) -> None:
    ends = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < ends
        link.wait(20)
        link.poll_events()


def received(link: Link) -> bytes:
    """Wait for the next message and return it."""
    got: list[bytes | None] = [None]
    until(link, lambda: got.append(link.receive()) or got[-1] is not None)
    assert got[-1] is not None
    return got[-1]


def test_messages_of_all_sizes_round_trip(trust: TlsFiles) -> None:
    with Echo(server_context(trust, NAMES)) as echo, linked(trust, echo.number) as link:
        assert link.up, link.fault
        for size in SIZES:
            message = bytes(range(256)) * (size // 256 + 1)
            assert link.send(message[:size])
            assert received(link) == message[:size]


def test_plain_and_tls_clients_share_port(trust: TlsFiles) -> None:
    with (
        Echo(server_context(trust, NAMES)) as echo,
        zmq.Context() as context,
        context.socket(zmq.DEALER) as dealer,
        linked(trust, echo.number) as link,
    ):
        dealer.linger = 0
        dealer.connect(f"tcp://127.0.0.1:{echo.number}")
        dealer.send(b"clear")
        assert dealer.poll(WAIT_S * 1000)
        assert dealer.recv() == b"clear"
        assert link.send(b"sealed")
        assert received(link) == b"sealed"


def test_data_after_tls_shutdown_does_not_block_node(trust: TlsFiles) -> None:
    with Echo(server_context(trust, NAMES)) as echo, linked(trust, echo.number) as link:
        assert link._tls is not None
        link.send(b"the last message")
        with suppress(ssl.SSLWantReadError):  # the node does not respond to the TLS shutdown
            link._tls._object.unwrap()
        link._socket.sendall(link._tls.pending_output() + b"GET / HTTP/1.1\r\n\r\n")
        with linked(trust, echo.number) as other:
            assert other.up, other.fault
            assert other.send(b"another client")
            assert received(other) == b"another client"
        assert received(link) == b"the last message"


def test_handshake_is_skipped_for_disconnected_client(trust: TlsFiles) -> None:
    """After a node fails, clients may queue for so long that they try another node."""
    hello = Tls(client_context(trust, NAMES), "127.0.0.1").pending_output()
    seen: list[Connection] = []
    with Echo(server_context(trust, NAMES)) as echo:
        shake = echo.port._run_handshakes
        waiting, gone = threading.Event(), threading.Event()

        def shake_late() -> None:
            seen.extend(echo.port._connections - set(seen))
            waiting.set()
            assert gone.wait(WAIT_S)
            shake()

        echo.port._run_handshakes = shake_late  # type: ignore[method-assign]
        with socket.create_connection(("127.0.0.1", echo.number)) as impatient:
            impatient.sendall(hello)
            assert waiting.wait(WAIT_S)
        gone.set()
        with linked(trust, echo.number) as link:
            assert link.up, link.fault
    assert [each._tls is not None for each in seen] == [False, True]


@pytest.mark.parametrize(("turn_s", "rounds"), [(0.0, 8), (0.004, 4), (1.0, 1)])
def test_handshake_time_budget_grows_with_loop_iteration_time(
    trust: TlsFiles, monkeypatch: pytest.MonkeyPatch, turn_s: float, rounds: int
) -> None:
    """Sixteen clients connect from one address; a handshake takes 1.1 ms on the fake clock."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(router_socket, "time", clock)
    hello = Tls(client_context(trust, NAMES), "127.0.0.1").pending_output()
    shake_one, seen = Connection.shake, []

    def timed(connection: Connection, tls: Tls | None) -> bool:
        clock.now += 0.0011
        return shake_one(connection, tls)

    monkeypatch.setattr(Connection, "shake", timed)
    with Echo(server_context(trust, NAMES)) as echo, ExitStack() as links:
        port, shake = echo.port, echo.port._run_handshakes

        def after_a_turn() -> None:
            seen.append(port.handshakes_waiting())
            clock.now += turn_s
            shake()

        port._run_handshakes = lambda: None  # type: ignore[method-assign]
        for _ in range(16):
            links.enter_context(socket.create_connection(("127.0.0.1", echo.number))).sendall(hello)
        eventually(lambda: port.handshakes_waiting() == 16, WAIT_S, "all wait")
        port._run_handshakes = after_a_turn  # type: ignore[method-assign]
        echo.call(after_a_turn)
        eventually(lambda: not port.handshakes_waiting(), WAIT_S, "none waits")
    assert seen == list(range(16, 0, -16 // rounds))


def test_client_timeout_restarts_when_node_begins_handshake(trust: TlsFiles) -> None:
    """With a long queue, the node may reach a client just before the client times out."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        link = TlsLink(trust, None, f"127.0.0.1:{server.getsockname()[1]}", WakeSignal())
        with closing(link), server.accept()[0] as accepted:
            until(link, lambda: link.is_delayed)
            link._handshake_ends = 0.0
            assert not link.is_delayed
            node = Tls(server_context(trust, NAMES))
            node.decrypt(accepted.recv(1 << 16))
            accepted.sendall(node.pending_output())
            until(link, lambda: link.is_delayed)


@pytest.mark.slow
@pytest.mark.timing
def test_last_messages_arrive_despite_unread_responses(trust: TlsFiles) -> None:
    heard: list[bytes] = []
    with Echo(server_context(trust, NAMES)) as echo, linked(trust, echo.number) as link:
        take = echo.port.take
        echo._answer = lambda: [  # type: ignore[method-assign]
            (heard.append(message), echo.port.send(identity, message, frames_max=1000))
            for identity, message in take()
        ]
        echo.port._on_messages = lambda: echo._answer()
        for number in range(200):
            link.send(b"%d" % number * 1000)
        link.close(linger_ms=1000)
        ends = time.monotonic() + WAIT_S
        while len(heard) < 200:
            assert time.monotonic() < ends
            time.sleep(0.01)


@pytest.mark.slow
@pytest.mark.timing
def test_slow_node_does_not_delay_client_close(trust: TlsFiles) -> None:
    own, other = socket.socketpair()
    ended = threading.Event()

    def read_slowly() -> None:
        while not ended.wait(0.02):
            other.recv(64 << 10)

    reader = threading.Thread(target=read_slowly)
    with own, other, Echo(server_context(trust, NAMES)) as echo, linked(trust, echo.number) as link:
        reader.start()
        link._unsent.extend([memoryview(bytes(256 << 10))] * 100)
        begun = time.monotonic()
        link._flush_and_drain(own, 0.5)
        took_s = time.monotonic() - begun
        ended.set()
        reader.join(WAIT_S)
    assert took_s < 2


def test_cpu_bound_client_keeps_connection_for_limited_time(trust: TlsFiles) -> None:
    """The client's thread does not answer pings, but its kernel acknowledges them."""
    with Echo(server_context(trust, NAMES)) as echo, linked(trust, echo.number) as link:
        counts: list[int] = []

        def beat(times: int) -> None:
            for _ in range(times):
                echo.port.heartbeat(3, STALLED_BEATS)
            counts.append(len(echo.port._connections))

        echo.call(lambda: beat(STALLED_BEATS - 1))
        echo.call(lambda: beat(2))
        ends = time.monotonic() + WAIT_S
        while len(counts) < 2:
            assert time.monotonic() < ends
            time.sleep(0.01)
        assert counts[0] == 1
        until(link, lambda: link.down)


def wrong_ca(tmp: Path, authority: Authority) -> tuple[TlsFiles, TlsFiles]:
    other = Authority(tmp / "other")
    return authority.issue("x", "127.0.0.1"), TlsFiles(other.ca)


def wrong_name(tmp: Path, authority: Authority) -> tuple[TlsFiles, TlsFiles]:
    return authority.issue("elsewhere", "n1.example.com"), TlsFiles(authority.ca)


def expired(tmp: Path, authority: Authority) -> tuple[TlsFiles, TlsFiles]:
    return authority.issue("old", "127.0.0.1", days=-1), TlsFiles(authority.ca)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "told", "logged"),
    [
        (
            wrong_ca,
            "does not contain the CA that signed its certificate: specify the CA file",
            "the CA",
        ),
        (
            wrong_name,
            "its certificate is not valid for 127.0.0.1: connect with a name",
            "trusts the CA.*a name that the certificate covers",
        ),
        (
            expired,
            "its certificate has expired: replace the --tls-cert",
            "reports .* certificate has expired",
        ),
    ],
)
def test_rejected_certificate_is_explained_on_both_sides(
    make: Callable[[Path, Authority], tuple[TlsFiles, TlsFiles]],
    told: str,
    logged: str,
    authority: Authority,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    server, client = make(tmp_path, authority)
    with Echo(server_context(server, NAMES)) as echo:
        url = f"raftmqs://127.0.0.1:{echo.number}//?ca={client.ca}"
        with pytest.raises(ConnectFailed, match=told):
            Client(url).open()
    (line,) = caplog.messages  # logged once despite several attempts
    assert re.search(f"^127.0.0.1 .*{logged}", line)


def test_busy_client_may_take_seconds_to_complete_handshake(trust: TlsFiles) -> None:
    """Otherwise all clients that started at the same time would have to start over."""
    with (
        Echo(server_context(trust, NAMES)) as echo,
        socket.create_connection(("127.0.0.1", echo.number), WAIT_S) as link,
    ):
        client = Tls(client_context(trust, NAMES), "127.0.0.1")
        link.sendall(client.pending_output())
        eventually(lambda: any(each._tls for each in list(echo.port._connections)), WAIT_S, "TLS")
        has_beaten = threading.Event()

        def beat() -> None:
            for _ in range(5):
                echo.port.heartbeat(3)
            has_beaten.set()

        echo.call(beat)
        assert has_beaten.wait(WAIT_S)
        said = b""
        while not said:
            data = link.recv(1 << 16)
            assert data, "closed"
            said = client.decrypt(data)
            link.sendall(client.pending_output())
        assert said[:1] == b"\xff", "the greeting of ZeroMQ"


def test_client_reloads_ca_file_on_next_connection(trust: TlsFiles, tmp_path: Path) -> None:
    """The file can therefore hold both CAs while the node certificates are rotated."""
    old, new = Path(trust.ca).read_bytes(), Path(Authority(tmp_path / "new").ca).read_bytes()
    ca = tmp_path / "ca.crt"
    believed = []
    with Echo(server_context(trust, NAMES)) as echo:
        for content in (old, new, new + old):
            ca.write_bytes(content)
            with linked(TlsFiles(str(ca)), echo.number) as link:
                believed.append(link.up)
    assert believed == [True, False, True]


def test_client_tries_next_address_if_one_is_unusable(trust: TlsFiles) -> None:
    """For example, a machine without IPv6 cannot even create a socket for an IPv6 address."""
    names = Resolver(lambda _: ["no-address", "127.0.0.1"], patience_s=WAIT_S)
    with Echo(server_context(trust, NAMES)) as echo:
        link = TlsLink(trust, None, f"localhost:{echo.number}", WakeSignal(), names)
        until(link, lambda: link.up or link.down)
        assert link.up, link.fault
        link.close()


@pytest.mark.slow
def test_memory_is_released_after_large_message(trust: TlsFiles) -> None:
    """A node may have thousands of connections that each carried a large message once."""
    server, client = server_context(trust, NAMES), client_context(trust, NAMES)
    first, *pairs = [handshake_pair(server, client) for _ in range(11)]
    message = bytes(8 << 20)

    def send(pair: tuple[Tls, Tls]) -> None:
        accepts, connects = pair
        assert connects.decrypt(accepts.encrypt(b"head", message)) == b"head" + message

    send(first)  # the process retains this buffer memory for the next message
    before = resident_bytes()
    for pair in pairs:
        send(pair)
    assert resident_bytes() - before < 4 * len(message)


def handshake_pair(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[Tls, Tls]:
    accepts, connects = Tls(server), Tls(client, "127.0.0.1")
    while not accepts.ready:
        accepts.decrypt(connects.pending_output())
        if answer := accepts.pending_output():
            connects.decrypt(answer)
    return accepts, connects


@pytest.mark.slow
@pytest.mark.timing
def test_forked_child_does_not_inherit_connection(trust: TlsFiles) -> None:
    with Echo(server_context(trust, NAMES)) as echo:
        echo.port._on_messages = lambda: None  # keep the client waiting for a response
        client = Client(f"raftmqs://127.0.0.1:{echo.number}//?ca={trust.ca}", connect_timeout=1)

        def open_in_vain() -> None:
            with suppress(ConnectFailed):
                client.open()

        opening = threading.Thread(target=open_in_vain)
        opening.start()
        ends = time.monotonic() + WAIT_S
        while not any(each.wire.ready for each in list(echo.port._connections)):
            assert time.monotonic() < ends
            time.sleep(0.005)
        assert connections_to(echo.number) == 1
        pid = os.fork()
        if pid == 0:
            os._exit(connections_to(echo.number))
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        opening.join(WAIT_S)


def connections_to(port: int) -> int:
    """Return the number of this process's descriptors that are connected to `port`."""
    count = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError), socket.socket(fileno=os.dup(int(name))) as copy:
            count += copy.getpeername()[1:2] == (port,)
    return count


@pytest.mark.slow
def test_missing_node_certificate_is_explained_on_both_sides(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    with Echo(None) as echo:
        url = f"raftmqs://127.0.0.1:{echo.number}//?ca={authority.ca}"
        with pytest.raises(ConnectFailed, match=r"does not use TLS: give it a certificate"):
            Client(url).open()
    assert "this node has no certificate: set --tls-cert" in caplog.text


@pytest.mark.slow
def test_client_certificate_is_sent_when_required(authority: Authority, trust: TlsFiles) -> None:
    """A proxy in front of the nodes may require a client certificate."""
    strict = server_context(trust, NAMES)
    strict.load_verify_locations(authority.ca)
    strict.verify_mode = ssl.CERT_REQUIRED
    with Echo(strict) as echo:
        with linked(trust, echo.number) as link:
            assert link.up, link.fault
        bare = f"raftmqs://127.0.0.1:{echo.number}//?ca={authority.ca}"
        with pytest.raises(ConnectFailed, match=r"\?cert=FILE&key=FILE"):
            Client(bare).open()


@pytest.mark.parametrize("has_certificate", [True, False])
def test_peers_use_tls_when_both_have_certificates(
    has_certificate: bool, trust: TlsFiles, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        watch = SocketWatcher(asyncio.get_running_loop())
        number = free_port()
        accepting = server_context(trust, NAMES) if has_certificate else None
        port = Port(
            *("127.0.0.1", number),
            frames_max=0,
            message_bytes_max=1 << 20,
            tls=lambda: accepting,
            on_fault=log_incoming_tls_failure,
        )
        port.listen(watch, lambda: None)
        context = client_context(trust, NAMES)
        link = PeerLink(
            watch, "127.0.0.1", number, on_reset=lambda: None, keeps=1, tls=lambda: context
        )
        link.send(b"a vote")
        ends = time.monotonic() + WAIT_S
        while not port:
            assert time.monotonic() < ends
            await asyncio.sleep(0.005)
        assert [message for _, message in port.take()] == [b"a vote"]
        (connection,) = port._connections
        assert (connection._tls is not None) == has_certificate
        link.close()
        port.close()
        watch.close()
        await asyncio.sleep(0)

    uvloop.run(main())
    said = "is not encrypted until --tls-cert and --tls-key are set on that node" in caplog.text
    assert said != has_certificate


def test_tls_error_on_established_link_is_reported_as_reset(trust: TlsFiles) -> None:
    """The node then resends the lost frames and does not fall back to plain text."""

    async def main() -> None:
        watch = SocketWatcher(asyncio.get_running_loop())
        number, resets = free_port(), [0]
        server, client = server_context(trust, NAMES), client_context(trust, NAMES)
        port = Port(
            "127.0.0.1", number, frames_max=0, message_bytes_max=1 << 20, tls=lambda: server
        )
        port.listen(watch, lambda: None)

        def count() -> None:
            resets[0] += 1

        link = PeerLink(watch, "127.0.0.1", number, on_reset=count, keeps=1, tls=lambda: client)
        link.send(b"a vote")
        ends = time.monotonic() + WAIT_S
        while not port:
            assert time.monotonic() < ends
            await asyncio.sleep(0.005)
        (connection,) = port._connections
        connection._socket.send(b"no TLS")
        while not resets[0]:
            assert time.monotonic() < ends
            await asyncio.sleep(0.005)
        link.close()
        port.close()
        watch.close()
        await asyncio.sleep(0)

    uvloop.run(main())


def test_repair_traffic_is_encrypted(trust: TlsFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a secured cluster, nodes send repair data only to peers that have the secret."""
    receive, buffer_lock = Connection._receive, threading.Lock()

    def receive_with_lock(connection: Connection) -> int:
        """Serialize reads, because this test's two event loops share one receive buffer."""
        with buffer_lock:
            return receive(connection)

    monkeypatch.setattr(Connection, "_receive", receive_with_lock)
    own, other = free_port(), free_port()
    cluster, part = b"12345678", EntryPart(1, 1, [], [(7, b"a body")])
    spoke_tls: list[bool] = []
    ready, ended = threading.Event(), threading.Event()
    known = replace(config_of(trust), cluster_secret="a-secret-of-the-cluster")

    async def lend() -> None:
        """Act as another node, which responds over its own outgoing link."""
        watch = SocketWatcher(asyncio.get_running_loop())
        server, client = server_context(trust, NAMES), client_context(trust, NAMES)
        port = Port(
            *("127.0.0.1", other),
            frames_max=0,
            message_bytes_max=1 << 20,
            tls=lambda: server,
            proofs=PeerAuthenticator(Secret(known, "cluster_secret"), lambda: True),
        )
        port.listen(watch, lambda: None)
        link = PeerLink(watch, "127.0.0.1", own, on_reset=lambda: None, keeps=1, tls=lambda: client)
        ready.set()
        head = FrameHeader(cluster, "n1", 1, "", b"", "127.0.0.1:1")
        while not ended.is_set():
            for _, message in port.take():
                assert decode_peer_frame(message).sender == "n2"
                link.send(encode_peer_frame(head.frame(1, 0, [part])))
            connections = [*port._connections, *filter(None, [link._connection])]
            spoke_tls.extend(each._tls is not None for each in connections if each.wire.ready)
            await asyncio.sleep(0.005)
        link.close()
        port.close()
        watch.close()
        await asyncio.sleep(0)

    thread = threading.Thread(target=lambda: asyncio.run(lend()))
    thread.start()
    try:
        assert ready.wait(WAIT_S)
        nodes = (Peer("n1", "127.0.0.1", other), Peer("n2", "127.0.0.1", own))
        config = replace(known, node_id="n2", cluster_nodes=nodes, peer_port=own)
        with RepairLink(config, cluster=cluster, disk=b"d") as link:
            assert link.fetch("n1", 1, 1, entries=[], bodies=[7]) == part
    finally:
        ended.set()
        thread.join(WAIT_S)
    assert spoke_tls
    assert all(spoke_tls)


def test_repair_command_of_earlier_version_receives_data(trust: TlsFiles) -> None:
    """The old command listens with libzmq and skips anything that is not a frame.

    libzmq misreads the start of a TLS handshake as a message in an old protocol version.
    """

    async def main(router: zmq.Socket[bytes]) -> None:
        number = router.bind_to_random_port("tcp://127.0.0.1")
        watch = SocketWatcher(asyncio.get_running_loop())
        context = client_context(trust, NAMES)
        link = PeerLink(
            watch, "127.0.0.1", number, on_reset=lambda: None, keeps=1, tls=lambda: context
        )
        link.send(b"a copy")
        ends, heard = time.monotonic() + WAIT_S, b""
        while heard != b"a copy":
            assert time.monotonic() < ends
            await asyncio.sleep(0.005)
            if router.poll(0):
                heard = router.recv_multipart()[-1]
        link.close()
        watch.close()
        await asyncio.sleep(0)

    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        uvloop.run(main(router))


def config_of(trust: TlsFiles, host: str = "127.0.0.1") -> Config:
    nodes = (Peer("n1", host, 7651),)
    return Config(
        cluster_nodes=nodes, tls_ca=trust.ca, tls_cert=trust.cert, tls_key=trust.key, host=host
    )


def test_node_refuses_to_start_with_invalid_certificate(
    authority: Authority, trust: TlsFiles, tmp_path: Path
) -> None:
    other = Authority(tmp_path / "other")
    old = authority.issue("old", "127.0.0.1", days=-1)
    for wrong, host, sentence in (
        (trust._replace(ca=other.ca), "127.0.0.1", "does not contain the CA that signed"),
        (
            trust._replace(ca=""),
            "127.0.0.1",
            "not signed by a CA that this system trusts.*--tls-ca",
        ),
        (trust, "n1.example.com", r"not valid for n1.example.com.*\(--advertise-host\)"),
        (trust, "n1..example.com", r"n1..example.com, .*\(--advertise-host\), is not a valid host"),
        (old, "127.0.0.1", "has expired: replace it"),
        (trust._replace(key=old.key), "127.0.0.1", "does not match the certificate"),
        (trust._replace(key=""), "127.0.0.1", "contains no private key: set --tls-key"),
        (trust._replace(key=trust.cert), "127.0.0.1", "contains a certificate but no private key"),
        (trust._replace(cert="/none.crt"), "127.0.0.1", "/none.crt cannot be read"),
        (trust._replace(ca=trust.key), "127.0.0.1", "contains a private key but no certificate"),
    ):
        with pytest.raises(ConfigError, match=sentence):
            Certificates(config_of(wrong, host))
    assert Certificates(config_of(trust)).left_s > 0
    with pytest.raises(ConfigError, match="--tls-key requires --tls-cert"):
        replace(Config(), tls_key="x")


def test_replaced_certificate_files_are_reloaded(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    used = authority.issue("used", "127.0.0.1", days=30)
    certificates = Certificates(config_of(used))
    first = certificates.server()
    certificates.reload_if_changed()
    assert certificates.server() is first

    new = authority.issue("new", "127.0.0.1", days=10)
    Path(used.cert).write_bytes(Path(new.cert).read_bytes())
    certificates.reload_if_changed()  # the new key may be written a moment later
    assert certificates.server() is first
    assert not caplog.messages
    certificates.reload_if_changed()
    assert "keeping the previous one" in caplog.messages.pop()
    caplog.clear()

    Path(used.key).write_bytes(Path(new.key).read_bytes())
    certificates.reload_if_changed()
    assert certificates.server() is not first
    assert "the new certificate" in caplog.messages[0]
    assert "expires on" in caplog.messages[1], "fewer than 21 days are left"
    certificates.reload_if_changed()
    assert len(caplog.messages) == 2


def test_unusable_certificate_files_are_retried(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """A fix such as changing the key's owner does not alter the file's size or mtime."""
    used, new = (authority.issue(name, "127.0.0.1") for name in ("tried", "again"))
    certificates = Certificates(config_of(used))
    first = certificates.server()
    Path(used.cert).write_bytes(Path(new.cert).read_bytes())
    for _ in range(4):
        certificates.reload_if_changed()
    assert certificates.server() is first
    (line,) = caplog.messages
    assert "keeping the previous one" in line

    before = os.stat(used.key)
    Path(used.key).write_bytes(Path(new.key).read_bytes())
    os.utime(used.key, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert os.stat(used.key).st_size == before.st_size
    certificates.reload_if_changed()
    assert certificates.server() is not first
