"""Tests of the node's sockets against libzmq's, on the event loop that nodes use."""

import asyncio
import itertools
import socket
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import zmq

from broker.server.net import router_socket as port
from broker.server.net.connection import PONG_BACKLOG_MAX, RECEIVE_BYTES
from broker.server.net.dealer_socket import PeerLink
from broker.server.net.router_socket import (
    RECEIVE_BUFFER_BYTES,
    WAITING_BYTES_MAX,
    Port,
    _allows_buffer_size,
)
from broker.server.net.socket_watcher import SocketWatcher
from broker.system.host_names import Resolver, find_addresses
from broker.wire.zmtp import PING, encode_frame, encode_handshake
from tests.broker.server.sockets import WAIT_S, name_of, names, run, until
from tests.support.ports import free_port

FRAMES_MAX = 10
UNREAD_MAX = 100


class Node:
    """A node's port together with the libzmq sockets connected to it."""

    def __init__(self, frames_max: int = FRAMES_MAX, message_bytes_max: int = 1 << 24) -> None:
        self.number = free_port()
        self.port = Port(
            "127.0.0.1", self.number, frames_max=frames_max, message_bytes_max=message_bytes_max
        )
        self.notifications = 0
        self.context = zmq.Context()
        self.watch = SocketWatcher(asyncio.get_running_loop())
        self.port.listen(self.watch, self.on_notify)

    def on_notify(self) -> None:
        self.notifications += 1

    def dealer(self, identity: bytes = b"") -> zmq.Socket[bytes]:
        dealer = self.context.socket(zmq.DEALER)
        dealer.linger = 0
        if identity:
            dealer.setsockopt(zmq.IDENTITY, identity)
        dealer.connect(f"tcp://127.0.0.1:{self.number}")
        return dealer

    def plain(self, data: bytes = encode_handshake(b"DEALER")) -> socket.socket:
        plain = socket.create_connection(("127.0.0.1", self.number), WAIT_S)
        plain.sendall(data)
        return plain

    async def take(self, count: int) -> list[tuple[bytes, bytes]]:
        """Wait for `count` messages and return them as (sender name, message)."""
        taken: list[tuple[bytes, bytes]] = []
        while len(taken) < count:
            await until(lambda: self.port)
            for identity, message in itertools.islice(self.port.take(), count - len(taken)):
                taken.append((name_of(self.port, identity), message))
        return taken

    def send(self, name: bytes, message: bytes) -> bool:
        """Send a message to the newest connection that announced `name`."""
        known = [*self.port._by_identity]
        identity = next((e for e in reversed(known) if name_of(self.port, e) == name), b"")
        return self.port.send(identity, message, frames_max=UNREAD_MAX)


@asynccontextmanager
async def node(frames_max: int = FRAMES_MAX, **more: int) -> AsyncIterator[Node]:
    made = Node(frames_max, **more)
    try:
        yield made
    finally:
        made.port.close()
        made.watch.close()
        made.context.destroy(linger=0)
        await asyncio.sleep(0)  # connections close in the next loop iteration


async def received(dealer: zmq.Socket[bytes]) -> list[bytes]:
    await until(lambda: dealer.poll(0))
    return dealer.recv_multipart()


@pytest.mark.parametrize("size", [0, 1, 255, 256, 70_000, 3 * RECEIVE_BYTES, 16_000_000])
def test_messages_of_all_sizes_round_trip(size: int) -> None:
    async def main() -> None:
        async with node() as it:
            dealer = it.dealer(b"a client")
            body = bytes(range(256)) * (size // 256 + 1)
            dealer.send(body[:size])
            assert await it.take(1) == [(b"a client", body[:size])]
            assert it.send(b"a client", body[:size])
            assert await received(dealer) == [body[:size]]

    run(main)


@pytest.mark.parametrize("name", [b"", b"till-7"])
def test_connections_with_same_name_get_distinct_identities(name: bytes) -> None:
    async def main() -> None:
        async with node() as it:
            dealers = [it.dealer(name) for _ in range(3)]
            for number, dealer in enumerate(dealers):
                dealer.send(b"%d" % number)
            taken: list[tuple[bytes, bytes]] = []
            await until(lambda: taken.extend(it.port.take()) or len(taken) == 3)
            assert len({identity for identity, _ in taken}) == 3
            for identity, message in taken:
                it.port.send(identity, b"to " + message, frames_max=UNREAD_MAX)
            assert [await received(dealer) for dealer in dealers] == [
                [b"to 0"],
                [b"to 1"],
                [b"to 2"],
            ]

    run(main)


def test_multipart_message_is_received_as_empty_message() -> None:
    async def main() -> None:
        async with node() as it:
            dealer = it.dealer()
            dealer.send_multipart([b"a", b"b"])
            dealer.send(b"whole")
            assert [message for _, message in await it.take(2)] == [b"", b"whole"]

    run(main)


def test_send_writes_to_socket_synchronously() -> None:
    """Sending cannot be deferred, because the disk write that follows blocks the loop."""

    async def main() -> None:
        async with node() as it:
            plain = it.plain(encode_handshake(b"DEALER", b"me") + encode_frame(b"hello"))
            await it.take(1)
            await asyncio.sleep(0)
            plain.settimeout(WAIT_S)
            begins = plain.recv(4096)
            assert it.send(b"me", b"instant")
            assert plain.recv(4096) == encode_frame(b"instant")  # although the loop has not run
            assert begins == encode_handshake(b"ROUTER")

    run(main)


def test_flooding_client_is_paused_and_does_not_starve_others() -> None:
    async def main() -> None:
        async with node() as it:
            flood, idle = it.dealer(b"flood"), it.dealer(b"calm")
            idle.send(b"first")
            await it.take(1)
            for _ in range(200):
                flood.send(b"x" * (RECEIVE_BYTES // 4))
            await until(lambda: it.port)
            idle.send(b"calm")
            await until(lambda: len(it.port._ready) == 2)
            (flooding,) = [each for each in it.port._connections if each.wire.identity == b"flood"]
            await until(lambda: len(flooding.messages) >= FRAMES_MAX)
            for _ in range(50):  # let the port read as much as it will
                await asyncio.sleep(0)
            assert FRAMES_MAX <= len(flooding.messages) < FRAMES_MAX + 5
            taken = [name for name, _ in await it.take(2)]
            assert sorted(taken) == [b"calm", b"flood"]
            assert len(await it.take(199)) == 199

    run(main)


def test_client_is_paused_when_buffered_bytes_exceed_limit() -> None:
    async def main() -> None:
        async with node(frames_max=1000) as it:
            flood = it.dealer(b"flood")
            for _ in range(100):
                flood.send(bytes(RECEIVE_BYTES))
            await until(lambda: any(not each._reading for each in it.port._connections))
            (flooding,) = it.port._connections
            assert flooding.waiting_bytes < WAITING_BYTES_MAX + 2 * RECEIVE_BYTES
            assert len(await it.take(100)) == 100

    run(main)


def test_client_that_does_not_read_is_disconnected_when_backlog_is_full() -> None:
    async def main() -> None:
        async with node() as it:
            plain = it.plain(encode_handshake(b"DEALER", b"me") + encode_frame(b"hello"))
            await it.take(1)
            sent = 0
            while it.send(b"me", bytes(100_000)):
                sent += 1
                assert sent < 1000
            assert sent > UNREAD_MAX
            await until(lambda: not it.port._connections)
            assert not it.send(b"me", b"")
            plain.close()

    run(main)


def test_messages_beyond_kernel_buffer_are_sent_in_order() -> None:
    async def main() -> None:
        async with node() as it:
            dealer = it.dealer(b"me")
            dealer.send(b"hello")
            await it.take(1)
            sent = [bytes([number]) * 1_000_000 for number in range(40)]
            for message in sent:
                assert it.send(b"me", message)
            assert [await received(dealer) for _ in sent] == [[message] for message in sent]

    run(main)


def test_messages_of_disconnected_client_are_still_received() -> None:
    async def main() -> None:
        async with node() as it:
            dealer = it.dealer(b"me")
            dealer.send(b"hello")
            await it.take(1)
            for number in range(3 * FRAMES_MAX):
                dealer.send(b"%d" % number)
            dealer.close(5000)
            last = [message for _, message in await it.take(3 * FRAMES_MAX)]
            assert last == [b"%d" % number for number in range(3 * FRAMES_MAX)]
            await until(lambda: not it.port._connections)
            assert not it.send(b"me", b"too late")

    run(main)


def test_messages_sent_before_connection_reset_are_still_received() -> None:
    """Closing with unread data resets the connection, so sends fail while input remains."""

    async def main() -> None:
        async with node() as it:
            plain = it.plain(encode_handshake(b"DEALER", b"me") + encode_frame(b"0"))
            await it.take(1)
            assert it.send(b"me", b"an answer")
            (connection,) = it.port._connections
            connection.pause()
            plain.sendall(b"".join(encode_frame(b"%d" % number) for number in range(1, 9)))
            plain.close()
            assert it.send(b"me", b"another") and connection.deaf, "it is not lost yet"
            connection.resume()
            await until(lambda: not it.port._connections)
            assert it.send(b"me", b"a third"), "nor while its messages wait"
            assert [message for _, message in await it.take(8)] == [b"%d" % n for n in range(1, 9)]
            assert not it.send(b"me", b"too late") and not it.port._by_identity

    run(main)


def test_silent_connection_is_closed_unless_it_answers_pings() -> None:
    async def main() -> None:
        async with node() as it:
            silent = it.plain(encode_handshake(b"DEALER", b"silent") + encode_frame(b"hello"))
            strange = it.plain(b"")
            dealer = it.dealer(b"alive")
            dealer.send(b"hello")
            await it.take(2)
            (alive,) = [each for each in it.port._connections if each.wire.identity == b"alive"]

            async def beat() -> None:
                it.port.heartbeat(3)
                await asyncio.sleep(0)  # closed connections are removed in the next loop iteration
                if alive.silent:  # it was sent a PING
                    await until(lambda: alive.heard)

            for _ in range(4):
                await beat()
            assert [each.wire.identity for each in it.port._connections] == [b"alive"]
            for _ in range(10):
                await beat()
            assert [each.wire.identity for each in it.port._connections] == [b"alive"]
            silent.close()
            strange.close()

    run(main)


def test_paused_connection_does_not_time_out() -> None:
    async def main() -> None:
        async with node() as it:
            plain = it.plain(encode_handshake(b"DEALER", b"me") + encode_frame(b"x") * FRAMES_MAX)
            await until(lambda: it.port)
            (connection,) = it.port._connections
            assert not connection._reading
            for _ in range(10):
                it.port.heartbeat(3)
            assert not connection.closed
            plain.close()

    run(main)


def test_invalid_data_closes_only_its_own_connection() -> None:
    async def main() -> None:
        async with node(message_bytes_max=1000) as it:
            dealer = it.dealer()
            dealer.send(b"hello")
            await it.take(1)
            for data in (
                b"GET / HTTP/1.1\r\n\r\n",
                encode_handshake(b"DEALER") + encode_frame(bytes(1001)),
            ):
                plain = it.plain(data)
                plain.settimeout(0)

                def ended(plain: socket.socket = plain) -> bool:
                    try:
                        return not plain.recv(4096)
                    except BlockingIOError:
                        return False
                    except ConnectionResetError:
                        return True

                await until(ended)
                plain.close()
            dealer.send(b"still here")
            assert [message for _, message in await it.take(1)] == [b"still here"]

    run(main)


def test_only_known_connections_may_send_large_messages() -> None:
    async def main() -> None:
        async with node() as it:
            knows = lambda identity, _: name_of(it.port, identity) == b"friend"  # noqa: E731
            it.port.listen(it.watch, it.on_notify, knows)
            friend = it.plain(encode_handshake(b"DEALER", b"friend"))
            await until(lambda: names(it.port))
            friend.sendall(encode_frame(b"hello") + encode_frame(bytes(1 << 20)))
            assert [len(each) for _, each in await it.take(2)] == [5, 1 << 20]
            stranger = it.plain(encode_handshake(b"DEALER", b"stranger") + encode_frame(b"hello"))
            await it.take(1)
            (known,) = [each for each in it.port._connections if each.wire.identity == b"friend"]
            (connection,) = it.port._connections - {known}
            stranger.sendall(encode_frame(bytes(1 << 20))[:100])
            await until(lambda: connection.closed)
            assert not known.closed
            friend.close()
            stranger.close()

    run(main)


def test_oldest_silent_connection_is_closed_above_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port, "SILENT_MAX", 2)

    async def main() -> None:
        async with node() as it:
            speaks = it.plain(encode_handshake(b"DEALER", b"speaks") + encode_frame(b"hello"))
            await it.take(1)
            silent = [it.plain(encode_handshake(b"DEALER", b"%d" % number)) for number in range(4)]
            await until(lambda: {b"2", b"3"} <= names(it.port))
            await until(lambda: len(it.port._connections) == 3)
            assert names(it.port) == {b"speaks", b"2", b"3"}
            for each in (speaks, *silent):
                each.close()

    run(main)


def test_oldest_connection_without_session_is_closed_above_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(port, "SILENT_MAX", 2)
    served = {b"speaks"}

    async def main() -> None:
        async with node() as it:
            it.port.listen(
                it.watch, it.on_notify, lambda identity, _: name_of(it.port, identity) in served
            )
            plain = []
            for name in (b"speaks", b"opened", *(b"%d" % number for number in range(4))):
                plain.append(it.plain(encode_handshake(b"DEALER", name) + encode_frame(b"hello")))
                await it.take(1)
                served.add(b"opened")  # its session is opened after its first message
            await until(lambda: len(it.port._connections) == 4)
            assert names(it.port) == {b"speaks", b"opened", b"2", b"3"}
            for each in plain:
                each.close()

    run(main)


def test_unread_ping_responses_are_bounded() -> None:
    async def main() -> None:
        async with node() as it:
            with it.plain(encode_handshake(b"DEALER") + encode_frame(b"hello")) as plain:
                await it.take(1)
                (connection,) = it.port._connections
                while not connection.backlog:  # until the kernel's send buffer is full
                    assert it.send(b"", bytes(1 << 16))
                for number in range(3 * PONG_BACKLOG_MAX):
                    plain.sendall(PING + encode_frame(b"%d" % number))
                    await it.take(1)
                assert connection.backlog <= PONG_BACKLOG_MAX + 1
                assert not connection.closed

    run(main)


def test_kernel_buffers_large_message_while_loop_is_blocked() -> None:
    """A disk write blocks the node's loop, but it must not block the sending client."""

    async def main() -> None:
        async with node() as it:
            if not _allows_buffer_size(RECEIVE_BUFFER_BYTES):
                pytest.skip("this system allows small buffers alone")
            plain = it.plain(encode_handshake(b"DEALER", b"me") + encode_frame(b"hello"))
            await it.take(1)
            plain.setblocking(False)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
            sent, body = 0, encode_frame(bytes(1 << 20))
            while sent < len(body):  # although the loop does not run
                sent += plain.send(body[sent:])
            assert [len(message) for _, message in await it.take(1)] == [1 << 20]
            plain.close()

    run(main)


def test_binding_to_port_in_use_raises_os_error() -> None:
    async def main() -> None:
        async with node() as it:
            with pytest.raises(OSError, match="in use"):
                Port("127.0.0.1", it.number, frames_max=0, message_bytes_max=1)

    run(main)


def test_port_binds_all_local_addresses_of_host_name() -> None:
    def find(host: str, port: int, **more: Any) -> list[Any]:
        assert host == "node.example"
        hosts = ("127.0.0.2", "192.0.2.1", "127.0.0.3")  # the second is not a local address
        return [each for one in hosts for each in socket.getaddrinfo(one, port, **more)]

    async def main() -> None:
        number, watch = free_port(), SocketWatcher(asyncio.get_running_loop())
        port = Port("node.example", number, frames_max=9, message_bytes_max=99, find=find)
        port.listen(watch, lambda: None)
        for host in ("127.0.0.2", "127.0.0.3"):
            with socket.create_connection((host, number), WAIT_S) as plain:
                plain.sendall(encode_handshake(b"DEALER") + encode_frame(host.encode()))
                await until(lambda: port)
                assert [message for _, message in port.take()] == [host.encode()]
        port.close()
        watch.close()
        await asyncio.sleep(0)

    run(main)


# --- outgoing links ------------------------------------------------------------------------------


@pytest.mark.slow
def test_peer_link_reconnects_and_reports_reset_and_first_refusal() -> None:
    async def main() -> None:
        watch, number = SocketWatcher(asyncio.get_running_loop()), free_port()
        resets: list[int] = []
        context = zmq.Context()
        link = PeerLink(watch, "localhost", number, on_reset=lambda: resets.append(1))
        link.send(b"dropped: no peer is there")
        for round_ in range(2):
            router = context.socket(zmq.ROUTER)
            router.linger = 0
            router.bind(f"tcp://127.0.0.1:{number}")
            await until(lambda: link._connection is not None and link._connection.wire.ready)
            link.send(b"hello %d" % round_)
            assert (await received(router))[1:] == [b"hello %d" % round_]
            assert len(resets) == 2 * round_
            router.close(0)
            await until(lambda n=round_: len(resets) == 2 * n + 2)  # type: ignore[misc]
            await asyncio.sleep(0.3)  # further attempts are refused too
        link.close()
        watch.close()
        context.destroy(linger=0)
        await asyncio.sleep(0)

    run(main)


def test_link_buffers_latest_messages_until_connected() -> None:
    async def main() -> None:
        watch, number = SocketWatcher(asyncio.get_running_loop()), free_port()
        link = PeerLink(watch, "127.0.0.1", number, on_reset=lambda: None, keeps=2)
        for each in (b"1", b"2", b"3"):
            link.send(each)
        assert link.backlog == 2
        context = zmq.Context()
        router = context.socket(zmq.ROUTER)
        router.bind(f"tcp://127.0.0.1:{number}")
        assert [(await received(router))[1] for _ in range(2)] == [b"2", b"3"]
        link.close()
        watch.close()
        context.destroy(linger=0)
        await asyncio.sleep(0)

    run(main)


def test_link_reconnects_if_peer_accepts_but_stays_silent() -> None:
    async def main() -> None:
        watch = SocketWatcher(asyncio.get_running_loop())
        resets: list[int] = []
        with socket.create_server(("127.0.0.1", 0)) as mute:
            mute.setblocking(False)
            link = PeerLink(watch, *mute.getsockname(), on_reset=lambda: resets.append(1))
            seen = []
            for _ in range(2):
                await until(lambda: link._connection is not None)
                seen.append(link._connection)
                for _ in range(3):
                    link.heartbeat(3)
                await until(lambda: link._connection is not seen[-1])
            assert not resets  # the link was never established
            link.close()
            watch.close()
            await asyncio.sleep(0)

    run(main)


@pytest.mark.parametrize(
    ("host", "port"), [("a..b", 7651), ("x" * 64 + ".example", 7651), ("localhost", 1 << 64)]
)
def test_lookup_of_invalid_host_name_is_retried(
    host: str, port: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        watch = SocketWatcher(asyncio.get_running_loop())
        asked: list[str] = []

        def find(name: str) -> list[str]:
            asked.append(name)
            return find_addresses(name)

        link = PeerLink(watch, host, port, on_reset=lambda: None, names=Resolver(find))
        await until(lambda: len(asked) >= 2)
        assert "raftmq-peer-link" not in caplog.text
        link.close()
        watch.close()

    run(main)


@asynccontextmanager
async def link_to(host: str, names: Resolver) -> AsyncIterator[tuple[PeerLink, zmq.Socket[bytes]]]:
    """Yield a link to `host` and the peer's socket, which listens on 127.0.0.1."""
    watch, number, context = SocketWatcher(asyncio.get_running_loop()), free_port(), zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.bind(f"tcp://127.0.0.1:{number}")
    link = PeerLink(watch, host, number, on_reset=lambda: None, keeps=1, names=names)
    yield link, router
    link.close()
    watch.close()
    context.destroy(linger=0)
    await asyncio.sleep(0)


def test_link_tries_each_address_of_host_name() -> None:
    async def main() -> None:
        names = Resolver(lambda _: ["::1", "127.0.0.2", "127.0.0.1"])
        async with link_to("both.example", names) as (link, router):
            link.send(b"hello")
            assert (await received(router))[1] == b"hello"

    run(main)


def test_link_connects_after_an_unexpected_error(caplog: pytest.LogCaptureFixture) -> None:
    errors = [KeyError("a bug")]

    class FaultyResolver(Resolver):
        def addresses(self, host: str, port: int) -> list[str]:
            if errors:
                raise errors.pop()
            return super().addresses(host, port)

    async def main() -> None:
        async with link_to("127.0.0.1", FaultyResolver()) as (link, router):
            link.send(b"hello")
            assert (await received(router))[1] == b"hello"

    run(main)
    assert "raftmq-peer-link failed: KeyError" in caplog.text


def test_slow_dns_lookup_does_not_block_other_links() -> None:
    async def main() -> None:
        answers, asked = threading.Event(), []

        def find(name: str) -> list[str]:
            asked.append(name)
            if name != "peer.example":
                answers.wait(10)
            return ["127.0.0.1"]

        names, watch = Resolver(find, patience_s=0.01), SocketWatcher(asyncio.get_running_loop())
        gone = [f"gone{number}.example" for number in range(8)]
        lost = [PeerLink(watch, name, 1, on_reset=lambda: None, names=names) for name in gone]
        await until(lambda: len(asked) == len(gone))
        async with link_to("peer.example", names) as (link, router):
            link.send(b"hello")
            assert (await received(router))[1] == b"hello"
            assert sorted(set(asked)) == [*gone, "peer.example"]
            assert not answers.is_set()
        for each in lost:
            each.close()
        answers.set()
        watch.close()

    run(main)


def test_link_uses_last_known_addresses_when_dns_is_down() -> None:
    async def main() -> None:
        answers, asked = threading.Event(), []

        def find(name: str) -> list[str]:
            asked.append(name)
            if len(asked) > 1:
                answers.wait(10)
            return ["127.0.0.1"]

        async with link_to("peer.example", Resolver(find, patience_s=0.01)) as (link, router):
            for text in (b"1", b"2"):
                link.send(text)
                assert (await received(router))[1] == text
                assert link._connection is not None
                link._connection.close()
                await until(lambda: link._connection is None)
            await until(lambda: len(asked) >= 2)  # the link does not wait for the lookup thread
            assert len(asked) == 2
        answers.set()

    run(main)
