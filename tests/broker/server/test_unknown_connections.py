"""Tests that unauthenticated connections are bounded and cannot displace others."""

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress

import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

from broker.security.tls import Tls, TlsFiles, client_context, server_context
from broker.server.net.http_port import HttpPort
from broker.server.net.router_socket import BEATS_AT_ONCE, Port, RoundRobinQueue
from broker.server.net.socket_watcher import SocketWatcher
from broker.server.net.unknown_connections import UnknownConnections, source_of
from broker.wire.zmtp import UNKNOWN_SENDER_BYTES_MAX, encode_frame, encode_handshake
from tests.broker.server.sockets import few_files, names, until
from tests.broker.server.tls import NAMES, authority, resident_bytes, trust
from tests.support.ports import free_port

__all__ = ["authority", "trust"]


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 5))))
def test_oldest_connection_of_busiest_source_is_evicted_first(
    steps: list[tuple[bool, int]],
) -> None:
    strangers: UnknownConnections[int] = UnknownConnections()
    present: list[tuple[int, str]] = []
    for number, (comes, source) in enumerate(steps):
        if comes:
            strangers.add(number, f"10.0.0.{source}")
            present.append((number, f"10.0.0.{source}"))
        elif present:
            gone, _ = present.pop(source % len(present))
            strangers.discard(gone)
        assert [*strangers] == [each for each, _ in present]
        if present:
            counts = Counter(address for _, address in present)
            of_first = dict(present)[strangers.first]
            assert counts[of_first] == max(counts.values())
            assert strangers.first == next(each for each, of in present if of == of_first)


def test_sources_are_served_round_robin() -> None:
    turns: RoundRobinQueue[str] = RoundRobinQueue()
    for address, size in (("10.0.0.1", 6), ("10.0.0.2", 3), ("10.0.0.3", 1)):
        for number in range(size):
            turns.add(f"{address[-1]}{number}", address)
    assert turns.take(8) == ["10", "11", "20", "21", "30"]
    assert turns.take(3) == ["12", "13", "22"]
    assert turns.take(1) == ["14"]
    assert (turns.take(8), len(turns), turns.take(8)) == (["15"], 0, [])


def test_ipv6_network_counts_as_one_source() -> None:
    assert source_of("2001:db8::1") == source_of("2001:db8::ffff:1") != source_of("2001:db8:1::1")
    assert source_of("::ffff:192.0.2.1") == source_of("192.0.2.1")
    assert source_of("fe80::1%eth0") == source_of("fe80::2%eth0")


def run(main: Callable[[SocketWatcher], object]) -> None:
    async def within() -> None:
        watch = SocketWatcher(asyncio.get_running_loop())
        await main(watch)  # type: ignore[misc]
        watch.close()
        await asyncio.sleep(0)

    uvloop.run(within())


def connected(number: int, data: bytes = b"", source: str = "127.0.0.1") -> socket.socket:
    link = socket.create_connection(("127.0.0.1", number), 5, (source, 0))
    link.sendall(data)
    return link


def test_flood_from_one_address_does_not_evict_other_addresses() -> None:
    async def main(watch: SocketWatcher) -> None:
        number = free_port()
        port = Port("127.0.0.1", number, frames_max=0, message_bytes_max=1 << 20, strangers_max=10)
        port.listen(watch, lambda: None, lambda *_: False)
        with ExitStack() as opened:
            opened.enter_context(
                connected(number, encode_handshake(b"DEALER", b"node"), "127.0.0.2")
            )
            await until(lambda: port._by_identity)
            for _ in range(5):
                for _ in range(20):
                    opened.enter_context(connected(number, encode_handshake(b"DEALER")))
                await asyncio.sleep(0.01)
            await until(lambda: len(port._connections) == 10)
            assert b"node" in names(port)
        port.close()

    run(main)


def test_many_connections_are_pinged_in_batches() -> None:
    async def main(watch: SocketWatcher) -> None:
        number, count = free_port(), BEATS_AT_ONCE + 1
        port = Port("127.0.0.1", number, frames_max=0, message_bytes_max=1 << 20)
        port.listen(watch, lambda: None)
        with ExitStack() as opened:
            for _ in range(count):
                opened.enter_context(connected(number))
                await asyncio.sleep(0)
            await until(lambda: len(port._connections) == count)
            port.heartbeat(3)
            assert not any(each.silent for each in port._connections)
            await until(lambda: all(each.silent for each in port._connections))
            assert [each.silent for each in port._connections] == [1] * count
        port.close()

    run(main)


@pytest.mark.slow
def test_unknown_connection_uses_bounded_memory() -> None:
    """The bound holds even if the data arrives in tiny chunks."""
    senders = 20

    async def main(watch: SocketWatcher) -> None:
        number = free_port()
        port = Port("127.0.0.1", number, frames_max=1000, message_bytes_max=1 << 26)
        port.listen(watch, lambda: None, lambda *_: False)
        with ExitStack() as opened:
            links = [opened.enter_context(connected(number)) for _ in range(senders)]
            for link in links:
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                link.sendall(encode_handshake(b"DEALER") + encode_frame(bytes(60_000))[:1000])
            await until(lambda: all(each.wire.ready for each in port._connections))
            before = resident_bytes()
            for _ in range(5000):
                for link in links:
                    link.sendall(b"xy")
                await asyncio.sleep(0)
            assert (resident_bytes() - before) / senders < UNKNOWN_SENDER_BYTES_MAX
        port.close()

    run(main)


@pytest.mark.slow
@pytest.mark.timing
def test_buffered_input_of_unknown_connection_is_bounded() -> None:
    async def main(watch: SocketWatcher) -> None:
        number = free_port()
        port = Port("127.0.0.1", number, frames_max=1000, message_bytes_max=1 << 26)
        port.listen(watch, lambda: None, lambda *_: False)
        with connected(number, encode_handshake(b"DEALER")) as link:
            link.setblocking(False)
            with suppress(BlockingIOError):
                while link.send(encode_frame(bytes(20_000))):
                    pass
            await asyncio.sleep(0.2)
            (connection,) = port._connections
            assert (
                UNKNOWN_SENDER_BYTES_MAX / 2
                < connection.waiting_bytes
                < 2 * UNKNOWN_SENDER_BYTES_MAX
            )
        port.close()

    run(main)


def test_connection_that_never_completes_greeting_is_closed() -> None:
    """The timeout applies even though the client keeps sending single bytes."""

    async def main(watch: SocketWatcher) -> None:
        number = free_port()
        port = Port("127.0.0.1", number, frames_max=0, message_bytes_max=1 << 20)
        port.listen(watch, lambda: None)
        greeting = encode_handshake(b"DEALER")[:70]
        with connected(number, greeting) as slow:
            await until(lambda: port._connections)
            for _ in range(3):
                slow.send(b"\0")
                await asyncio.sleep(0.01)
                port.heartbeat(3)
            await until(lambda: not port._connections)
        port.close()

    run(main)


def test_connection_with_oversized_tls_handshake_is_closed(trust: TlsFiles) -> None:
    server = server_context(trust, NAMES)

    async def main(watch: SocketWatcher) -> None:
        number = free_port()
        port = Port(
            "127.0.0.1", number, frames_max=0, message_bytes_max=1 << 20, tls=lambda: server
        )
        port.listen(watch, lambda: None)
        # TLS records of a ClientHello whose declared length exceeds all the data that follows.
        record = b"\x16\x03\x01\x40\x00"
        with connected(number, record + b"\x01\x01\xff\xff" + bytes(0x4000 - 4)) as link:
            await until(lambda: port._connections)
            with suppress(ConnectionError):
                for _ in range(5):
                    link.sendall(record + bytes(0x4000))
                    await asyncio.sleep(0.005)
            await until(lambda: not port._connections)
        port.close()

    run(main)


def test_descriptor_exhaustion_evicts_unknown_connections(caplog: pytest.LogCaptureFixture) -> None:
    async def main(watch: SocketWatcher) -> None:
        number = free_port()
        port = Port("127.0.0.1", number, frames_max=0, message_bytes_max=1 << 20)
        port.listen(watch, lambda: None)
        with ExitStack() as opened:
            links = [opened.enter_context(socket.socket()) for _ in range(30)]
            with few_files(10):
                for link in links:
                    link.connect(("127.0.0.1", number))
                links[-1].sendall(encode_handshake(b"DEALER", b"node"))
                await until(lambda: b"node" in names(port))
        port.close()

    run(main)
    assert not caplog.messages


@pytest.mark.slow
@pytest.mark.timing
def test_http_port_limits_tls_handshakes_per_iteration(trust: TlsFiles) -> None:
    """A burst of simultaneous handshakes must not block the node's loop."""
    server, client = server_context(trust, NAMES), client_context(trust, NAMES)

    async def main(_: SocketWatcher) -> None:
        number, pauses = free_port(), [0.0]
        port = HttpPort("127.0.0.1", number, asyncio.Protocol, lambda: server)
        with ExitStack() as opened:
            links = [opened.enter_context(connected(number)) for _ in range(100)]
            await until(lambda: len(port._visits) == 100)
            for link in links:
                link.sendall(Tls(client, "127.0.0.1").pending_output())
            at = time.monotonic()
            while any(visit.task is None for visit in port._visits):
                await asyncio.sleep(0)
                pauses.append(time.monotonic() - at)
                at = time.monotonic()
        port.close()
        assert len(pauses) > 40
        assert sorted(pauses)[-5] < 0.05

    run(main)
