"""Certificate fixtures, and an echo server with TLS."""

import asyncio
import logging
import os
import ssl
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop

from broker.security.tls import TlsFiles
from broker.server.net import certificates
from broker.server.net.router_socket import Port
from broker.server.net.socket_watcher import SocketWatcher
from tests.support.certificates import Authority
from tests.support.ports import free_port

WAIT_S = 10.0
NAMES = TlsFiles("--tls-ca", "--tls-cert", "--tls-key")


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "ca")


@pytest.fixture(scope="module")
def trust(authority: Authority) -> TlsFiles:
    """Return a certificate for localhost."""
    return authority.issue("here", "127.0.0.1", "localhost")


@pytest.fixture(autouse=True)
def nothing_said(caplog: pytest.LogCaptureFixture) -> None:
    """Reset log deduplication so that lines logged by earlier tests are logged again."""
    certificates._suppressed_until.clear()
    caplog.set_level(logging.WARNING)  # another test may have raised the log level


class Echo:
    """An echo server that runs a port on its own event loop."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self.number = free_port()
        self._tls = tls
        self._ready = threading.Event()
        self.port: Port

    async def serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._done = asyncio.Event()
        watch = SocketWatcher(self._loop)
        self.port = Port(
            "127.0.0.1",
            self.number,
            frames_max=0,
            message_bytes_max=1 << 26,
            tls=lambda: self._tls,
        )
        self.port.listen(watch, self._answer)
        self._ready.set()
        await self._done.wait()
        self.port.close()
        watch.close()
        await asyncio.sleep(0)

    def _answer(self) -> None:
        for identity, message in self.port.take():
            self.port.send(identity, message, frames_max=1000)

    def call(self, act: Callable[[], None]) -> None:
        self._loop.call_soon_threadsafe(act)

    def __enter__(self) -> Echo:
        self._thread = threading.Thread(target=lambda: uvloop.run(self.serve()))
        self._thread.start()
        assert self._ready.wait(WAIT_S)
        return self

    def __exit__(self, *_: object) -> None:
        self.call(self._done.set)
        self._thread.join(WAIT_S)


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
