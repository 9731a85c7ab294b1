"""Helpers for tests that open real sockets."""

import asyncio
import resource
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from typing import Any

import uvloop
import zmq

from broker.server.net.router_socket import Port
from tests.support.ports import free_port

WAIT_S = 5.0


async def until(condition: Callable[[], Any]) -> None:
    ends = asyncio.get_running_loop().time() + WAIT_S
    while not condition():
        assert asyncio.get_running_loop().time() < ends
        await asyncio.sleep(0.001)


def run(main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    uvloop.run(main())


def name_of(port: Port, identity: bytes) -> bytes:
    """Return the name that a connection announced in its handshake."""
    connection = port._by_identity.get(identity)
    return connection.wire.identity if connection is not None else b""


def names(port: Port) -> set[bytes]:
    return {each.wire.identity for each in port._by_identity.values()}


@contextmanager
def peer(answer: Callable[[zmq.Socket[bytes], bytes, bytes], None]) -> Iterator[int]:
    """Run a fake peer and yield its port; it calls `answer(socket, identity, frame)`."""
    port, ended = free_port(), threading.Event()
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        router.bind(f"tcp://127.0.0.1:{port}")

        def serve() -> None:
            while not ended.is_set():
                if router.poll(10):
                    answer(router, *router.recv_multipart())

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield port
        finally:
            ended.set()
            thread.join()


@contextmanager
def few_files(spare: int) -> Iterator[None]:
    """Limit this process to `spare` more file descriptors."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    used = {int(path.name) for path in Path("/proc/self/fd").iterdir()}
    free = (number for number in count() if number not in used)
    resource.setrlimit(resource.RLIMIT_NOFILE, (next(islice(free, spare, None)), limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
