"""A test node, run as `python -m broker.testing.node_program PORT PEER_PORT HTTP_PORT PARENT`.

The node prints `ready` once it accepts clients. It exits on SIGTERM, or shortly after the process
with the id PARENT exits for any reason. It keeps its data in a temporary directory, which it
removes on exit.

It starts faster than `raftmq node` because it does not import the CLI and accepts clients before
the HTTP server is up.
"""

import asyncio
import logging
import os
import signal
import sys
import tempfile
import time

import uvloop
lazy from aiohttp.web import AppRunner

from broker.config import Config, Peer
from broker.core.cluster.members.identity import founding_identity
from broker.server.node import Node
from broker.system.background import daemon_thread

HOST = "127.0.0.1"
READY = "ready"
READY_POLL_S = 0.005
PARENT_POLL_S = 0.25
QUEUES_MAX = 1_000_000
"""Queue limit of the test node. It is high because the tests' queues are never deleted."""


class NodeForTests(Node):
    """A node that starts its HTTP server only after it has begun to accept clients."""

    async def _start_web(self) -> AppRunner:
        while not self.engine.readiness()[0]:  # noqa: ASYNC110  the engine has no event for it
            await asyncio.sleep(READY_POLL_S)
        print(READY, flush=True)
        return await super()._start_web()


def _exit_with_parent(parent: int) -> None:
    """Terminate this process shortly after its parent exits."""
    while os.getppid() == parent:
        time.sleep(PARENT_POLL_S)
    os.kill(os.getpid(), signal.SIGTERM)


async def _run(config: Config) -> int:
    return await NodeForTests(config, founding_identity(config)).run()


def main() -> int:
    """Run the node with the command-line arguments and return its exit code."""
    port, peer_port, http_port, parent = map(int, sys.argv[1:])
    logging.basicConfig(level=logging.WARNING)
    daemon_thread(lambda: _exit_with_parent(parent), "parent").start()
    with tempfile.TemporaryDirectory(prefix="raftmq-tests-") as directory:
        config = Config(
            cluster_nodes=(Peer("n1", HOST, peer_port),),
            cluster_name="tests",
            data_dir=directory,
            port=port,
            peer_port=peer_port,
            http_port=http_port,
            shards=2,
            # A single node has no peers to wait for, so elections can be fast.
            tick_ms=10,
            heartbeat_ticks=1,
            election_ticks=2,
            queues_max=QUEUES_MAX,
            exchanges_max=QUEUES_MAX,
            bindings_max=QUEUES_MAX,
        )
        return uvloop.run(_run(config))


if __name__ == "__main__":
    sys.exit(main())
