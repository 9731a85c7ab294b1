"""Tests that both ZeroMQ ports close stalled connections, on both event loops."""

import asyncio
import ssl
from collections.abc import Callable

import pytest
import uvloop

from broker.security.tls import TlsFiles, client_context, server_context
from broker.server.net.connection import STALLED_BEATS
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher
from broker.wire.zmtp import encode_frame, encode_handshake
from tests.broker.server.sockets import until
from tests.broker.server.tls import NAMES, authority, trust
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

__all__ = ["authority", "trust"]

READY = encode_handshake(b"DEALER")
UNFINISHED = {
    "silence": b"",
    "half a greeting": READY[:30],
    "half of READY": READY[:70],
    "silence after READY": READY,
    "half the head of a frame": READY + encode_frame(bytes(1000))[:5],
    "half a frame": READY + encode_frame(bytes(1000))[:500],
    "half of the second frame": READY + encode_frame(b"hello") + encode_frame(bytes(1000))[:500],
}
SILENT_MAX = 3


@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, asyncio.new_event_loop])
@pytest.mark.parametrize("stalled_max", [STALLED_BEATS, 0], ids=["clients", "peers"])
@pytest.mark.parametrize("is_secured", [False, True], ids=["clear", "tls"])
@pytest.mark.timing
def test_connection_stalled_mid_message_is_closed(
    new_loop: Callable[[], asyncio.AbstractEventLoop],
    stalled_max: int,
    is_secured: bool,
    trust: TlsFiles,
) -> None:
    server = server_context(trust, NAMES) if is_secured else None
    client: ssl.SSLContext | None = client_context(trust, NAMES) if is_secured else None

    async def main() -> None:
        number, watch = free_port(), SocketWatcher(asyncio.get_running_loop())
        port = Port(
            "127.0.0.1", number, frames_max=10, message_bytes_max=1 << 20, tls=lambda: server
        )
        port.listen(watch, lambda: None, lambda *_: False)
        links = {}
        for name, data in UNFINISHED.items():
            links[name] = await asyncio.open_connection("127.0.0.1", number, ssl=client)
            links[name][1].write(data)
        await until(lambda: len(port._connections) == len(UNFINISHED))
        if is_secured:
            await until(lambda: all(each.sealed for each in port._connections))
        beats = 0
        while port._connections:
            beats += 1
            assert beats <= max(SILENT_MAX, stalled_max) + 3
            port.heartbeat(SILENT_MAX, stalled_max)
            await asyncio.sleep(0.01)  # let the sent data arrive
        for reader, writer in links.values():
            await asyncio.wait_for(reader.read(), 5)  # reaches EOF, so the socket is closed
            writer.close()
        port.close()
        watch.close()
        await asyncio.sleep(0)

    loop = new_loop()
    try:
        loop.run_until_complete(main())
    finally:
        loop.close()
