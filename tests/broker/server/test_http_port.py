"""Tests that the HTTP port closes stalled and excess connections on both event loops.

Nodes run on uvloop, whose transports do not derive from asyncio's classes.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import pytest
import uvloop

from broker.http.app import start_web
from broker.security.tls import TlsFiles, client_context, server_context
from broker.server.net import http_port
from broker.server.net.http_port import HttpPort
from tests.broker.http.fake_engine import View
from tests.broker.server.sockets import few_files, until
from tests.broker.server.tls import NAMES, authority, trust
from tests.support.ports import free_port

__all__ = ["authority", "trust"]

WAIT_S = 10.0
WHOLE = b"GET /health HTTP/1.1\r\nHost: n1\r\n\r\n"
POST = (
    b"POST /login HTTP/1.1\r\nHost: n1\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n"
)
LOOPS = {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[[Callable[[], Awaitable[None]]], None]:
    """Return a runner for one event loop that fails on any unhandled exception."""

    def within(main: Callable[[], Awaitable[None]]) -> None:
        loop, faults = LOOPS[request.param](), list[object]()
        loop.set_exception_handler(lambda _, context: faults.append(context))
        try:
            loop.run_until_complete(asyncio.wait_for(main(), 3 * WAIT_S))
        finally:
            loop.close()
        assert not faults

    return within


@pytest.fixture(params=["clear", "tls"])
def contexts(
    request: pytest.FixtureRequest, trust: TlsFiles
) -> tuple[ssl.SSLContext | None, ssl.SSLContext | None]:
    """Return the server and client TLS contexts, or None for plain HTTP."""
    if request.param == "clear":
        return None, None
    return server_context(trust, NAMES), client_context(trust, NAMES)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in {
        "FIRST_BYTE_S": 0.3,
        "REQUEST_S": 0.3,
        "UNREAD_S": 0.3,
        "HANDSHAKE_S": 0.3,
        "SHUTDOWN_S": 0.3,
        "LOOK_S": 0.05,
    }.items():
        monkeypatch.setattr(http_port, name, limit)


@asynccontextmanager
async def web(context: ssl.SSLContext | None) -> AsyncIterator[tuple[int, HttpPort]]:
    """Serve the HTTP application behind an `HttpPort`; yield the port number and object."""
    number, ports = free_port(), list[HttpPort]()

    def listen(serve: Callable[[], asyncio.BaseProtocol]) -> None:
        tls = None if context is None else lambda: context
        ports.append(HttpPort("127.0.0.1", number, serve, tls))

    runner = await start_web(View(), "127.0.0.1", number, listen=listen)
    try:
        yield number, ports[0]
    finally:
        ports[0].close()
        await runner.cleanup()
        await until(lambda: not ports[0]._visits)
        await asyncio.sleep(0.05)  # let the loop finish closing connections


async def rest_of(reader: asyncio.StreamReader) -> bytes:
    """Read until the peer closes the connection."""
    with suppress(ConnectionError):
        return await asyncio.wait_for(reader.read(), WAIT_S)
    return b""


PAUSE_S = 0.02
"""Delay between the writes of a slow client."""
UNFINISHED = {
    "silence": [],
    "a word": [b"GET"],
    "half a head": [WHOLE[:-2]],
    "half a body": [POST % 100 + b"{"],
    "half of the second request": [WHOLE, b"GET /health"],
    "byte by byte": [POST % 1000] + [b" "] * 1000,
}


@pytest.mark.slow
@pytest.mark.timing
def test_incomplete_request_times_out(run, contexts, impatient, caplog) -> None:
    async def main() -> None:
        async with web(contexts[0]) as (number, port):

            async def be_closed(said: list[bytes]) -> None:
                reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=contexts[1])
                told = asyncio.create_task(reader.readuntil(b" 408 ")) if said else None
                for data in said:
                    if told is None or told.done():
                        break
                    writer.write(data)
                    if data == WHOLE:
                        await until(lambda: b"alive" in reader._buffer)  # type: ignore[attr-defined]
                    await asyncio.sleep(PAUSE_S)
                if told is not None:
                    await told
                await rest_of(reader)
                writer.close()

            closed = [asyncio.wait_for(be_closed(said), WAIT_S) for said in UNFINISHED.values()]
            ends = await asyncio.gather(*closed, return_exceptions=True)
            assert dict(zip(UNFINISHED, ends, strict=True)) == dict.fromkeys(UNFINISHED)
            await until(lambda: not port._visits)

    run(main)
    assert not caplog.messages


def test_connection_with_stalled_tls_handshake_is_closed(run, trust: TlsFiles, impatient) -> None:
    async def main() -> None:
        async with web(server_context(trust, NAMES)) as (number, port):
            reader, writer = await asyncio.open_connection("127.0.0.1", number)
            writer.write(b"\x16")
            await rest_of(reader)
            writer.close()
            await until(lambda: not port._visits)

    run(main)


@pytest.mark.slow
@pytest.mark.timing
def test_slow_or_idle_connection_stays_open(run, contexts, impatient) -> None:
    async def main() -> None:
        async with web(contexts[0]) as (number, _):
            reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=contexts[1])
            body = b'{"user":"a","password":"' + b"b" * 20_000 + b'"}'
            writer.write(POST % len(body))
            for at in range(0, len(body), 1000):
                writer.write(body[at : at + 1000])
                await asyncio.sleep(PAUSE_S)
            assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
            await asyncio.sleep(0.4)  # longer than every timeout in this test
            writer.write(WHOLE.replace(b"Host", b"Connection: close\r\nHost"))
            assert b" 200 " in await rest_of(reader)
            writer.close()

    run(main)


def test_connections_above_limit_are_closed(run, contexts, monkeypatch, caplog) -> None:
    """Each new connection evicts the oldest one that is not being served."""
    monkeypatch.setattr(http_port, "CONNECTIONS_MAX", 6)

    async def main() -> None:
        async with web(contexts[0]) as (number, port):
            ended, writers = [], []
            for count in range(20):
                reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=contexts[1])
                writer.write((b"GET /health HTTP/1.1\r\nX-A: ", WHOLE, POST % 9, b"")[count % 4])
                ended.append(asyncio.create_task(rest_of(reader)))
                writers.append(writer)
                await until(lambda count=count: sum(each.done() for each in ended) >= count - 5)
            assert [each.done() for each in ended] == [True] * 14 + [False] * 6
            assert len(port._visits) == 6
            reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=contexts[1])
            writer.write(WHOLE)
            assert b" 200 " in await asyncio.wait_for(reader.readline(), WAIT_S)
            for each in (*writers, writer):
                each.close()
            await asyncio.wait(ended)

    run(main)
    (line,) = [each for each in caplog.messages if "reached its limit" in each]
    assert "6 of which are from 127.0.0.1" in line


def test_descriptor_exhaustion_evicts_one_connection_per_accept(run, contexts) -> None:
    async def main() -> None:
        async with web(contexts[0]) as (number, port):
            ended, writers = [], []
            for _ in range(20):
                reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=contexts[1])
                writer.write(WHOLE[:-2])
                ended.append(asyncio.create_task(rest_of(reader)))
                writers.append(writer)
            late = [socket.socket() for _ in range(3)]
            await until(lambda: sum(visit.is_coming for visit in port._visits) == 20)
            with few_files(0):
                for each in late:
                    each.connect(("127.0.0.1", number))
                await until(lambda: sum(not visit.is_coming for visit in port._visits) == 3)
                assert sum(visit.is_coming for visit in port._visits) >= 14
            for each in (*writers, *late):
                each.close()
            await asyncio.wait(ended)

    run(main)


@pytest.mark.slow
def test_client_that_does_not_read_response_is_disconnected(run, contexts, impatient) -> None:
    class Server(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.transport = transport

        def data_received(self, _: bytes) -> None:
            self.transport.write(bytes(50_000_000))  # type: ignore[attr-defined]
            self.transport.close()

    async def main() -> None:
        number = free_port()
        tls = None if contexts[0] is None else lambda: contexts[0]
        port = HttpPort("127.0.0.1", number, Server, tls)
        _, writer = await asyncio.open_connection("127.0.0.1", number, ssl=contexts[1])
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(b"x")
        await until(lambda: port._visits)
        await until(lambda: not port._visits)
        writer.transport.abort()
        port.close()
        await asyncio.sleep(0.05)

    run(main)
