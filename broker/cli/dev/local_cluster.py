"""A local cluster of node processes, for `raftmq dev` and `raftmq demo`.

    stopped --start--> running --stop (SIGTERM), kill (SIGKILL), or own exit--> exited
                          ^--------------------start_node-------------------------'

Every line that a node prints is passed to the caller along with the node's name. The nodes exit
with this process, even if it is killed (see child_program.py).
"""

import contextlib
import errno
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from broker.cli.dev.child_program import child_program, lifeline
from broker.cli.http_client import status_of
from broker.config import join_address
from broker.errors import ConfigError
from broker.system.background import daemon_thread
from broker.wire.status import NodeStatus

HOST = "127.0.0.1"
PEER_PORT_OFFSET = 100
HTTP_PORT_OFFSET = 200
STOP_S = 10.0

OnLine = Callable[[str, str], None]
"""A callback for (node name, output line). It is called from a separate thread per node."""


@dataclass(slots=True)
class LocalNode:
    """One node's addresses and, once started, its process."""

    id: str
    port: int
    peer_port: int
    http_port: int
    data_dir: Path
    process: subprocess.Popen[str] | None = None

    @property
    def http_url(self) -> str:
        return f"http://{HOST}:{self.http_port}"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None


class LocalCluster:
    """A cluster of nodes n1, n2, ... with consecutive ports and a common parent directory."""

    def __init__(
        self,
        directory: Path,
        nodes: int,
        *,
        port: int,
        http_port: int | None = None,
        cluster_name: str = "dev",
        on_line: OnLine,
    ) -> None:
        """Configure the nodes without starting them.

        The first node listens on `port` and `http_port`. Each further node uses the next higher
        ports.
        """
        http = port + HTTP_PORT_OFFSET if http_port is None else http_port
        self.cluster_name = cluster_name
        self.nodes = [
            LocalNode(
                id=f"n{i + 1}",
                port=port + i,
                peer_port=port + PEER_PORT_OFFSET + i,
                http_port=http + i,
                data_dir=directory / f"n{i + 1}",
            )
            for i in range(nodes)
        ]
        self._on_line = on_line
        self._readers: list[threading.Thread] = []

    @property
    def url(self) -> str:
        """The broker URL that lists all nodes."""
        ports = (node.port for node in self.nodes)
        return ";".join(f"raftmq://{HOST}:{port}//" for port in ports)

    @property
    def running(self) -> list[LocalNode]:
        return [node for node in self.nodes if node.running]

    @property
    def ready(self) -> bool:
        """Whether every node is serving clients."""
        statuses = self.statuses()
        return len(statuses) == len(self.nodes) and all(status.ready for _, status in statuses)

    @property
    def why_not_ready(self) -> str:
        """A description of which nodes are not serving clients yet, and why."""
        statuses = {node.id: status for node, status in self.statuses()}
        reasons = []
        for node in self.nodes:
            status = statuses.get(node.id)
            if status is None:
                reasons.append(f"{node.id} is not responding")
            elif not status.ready:
                reasons.append(f"{node.id}: {status.reason}")
        return "; ".join(reasons)

    def start(self) -> None:
        """Start all nodes. If any port is in use, raise `ConfigError` without starting any."""
        self._check_ports()
        for node in self.nodes:
            self.start_node(node)

    def start_node(self, node: LocalNode) -> None:
        """Start a stopped node on its existing data, without waiting for it to be ready."""
        assert not node.running
        node.process = subprocess.Popen(
            self._command(node),
            stdin=lifeline(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            # A separate session shields the node from Ctrl-C; this process stops it instead.
            start_new_session=True,
        )
        reader = daemon_thread(partial(self._read, node, node.process), "node-output")
        reader.start()
        self._readers.append(reader)

    def kill(self, node: LocalNode) -> None:
        """Kill a node with SIGKILL and wait for it to exit."""
        assert node.process is not None
        node.process.kill()
        node.process.wait()

    def stop(self, timeout_s: float = STOP_S) -> None:
        """Stop all nodes with SIGTERM, and kill any that are still running after `timeout_s`."""
        for node in self.running:
            assert node.process is not None
            node.process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + timeout_s
        for node in self.nodes:
            if node.process is not None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    node.process.wait(max(0.0, deadline - time.monotonic()))
        for node in self.running:
            self.kill(node)
        for reader in self._readers:
            reader.join(1.0)

    def leader_of(self, shard: int) -> LocalNode | None:
        """Return the leader of a shard, or None if there is none.

        If several nodes claim to be the leader, return the one with the highest term.
        """
        best: tuple[int, LocalNode] | None = None
        for node, status in self.statuses():
            for view in status.shards:
                if view.shard == shard and view.role == "leader":
                    best = (view.term, node) if best is None or view.term > best[0] else best
        return best[1] if best else None

    def applied(self) -> dict[str, dict[int, int]]:
        """Return the applied index of each shard on each node that responds."""
        return {
            node.id: {view.shard: view.applied for view in status.shards}
            for node, status in self.statuses()
        }

    def statuses(self) -> list[tuple[LocalNode, NodeStatus]]:
        """Return the status of each running node.

        A response is ignored if it comes from another process that is using the node's port.
        """
        asked = [(node, status_of(node.http_url)) for node in self.running]
        return [
            (node, status)
            for node, status in asked
            if status is not None and node.process is not None and status.pid == node.process.pid
        ]

    def _check_ports(self) -> None:
        """Raise `ConfigError` if a port is in use, or if two nodes would share one."""
        uses: dict[int, str] = {}
        for node in self.nodes:
            for port, option in (
                (node.port, "--port"),
                (node.peer_port, "--port"),
                (node.http_port, "--http-port"),
            ):
                if port in uses:
                    raise ConfigError(
                        f"{uses[port]} and {node.id} would share port {port}: "
                        f"choose another --http-port, or omit it"
                    )
                uses[port] = node.id
                fault = port_fault(HOST, port, option)
                if fault:
                    raise ConfigError(fault)

    def _command(self, node: LocalNode) -> list[str]:
        peers = ",".join(f"{other.id}:{HOST}:{other.peer_port}" for other in self.nodes)
        options = {
            "--node-id": node.id,
            "--host": HOST,
            "--port": node.port,
            "--peer-host": HOST,
            "--peer-port": node.peer_port,
            "--http-host": HOST,
            "--http-port": node.http_port,
            "--cluster-nodes": peers,
            "--cluster-name": self.cluster_name,
            "--data-dir": node.data_dir,
            # Override any values in the environment, which are meant for another node.
            "--join": "",
            "--advertise-host": "",
        }
        words = [str(word) for option in options.items() for word in option]
        return child_program("broker.cli", "node", *words)

    def _read(self, node: LocalNode, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout:
            for line in process.stdout:
                self._on_line(node.id, line.rstrip())


def free_ports(count: int) -> int:
    """Return a base port such that all ports of a `count`-node `LocalCluster` are free.

    The ports are below the kernel's ephemeral range. Otherwise, a client that reconnects to a
    stopped node could be assigned that node's port and connect to itself. The search starts at an
    offset derived from the process ID, so that concurrent processes choose different ports.
    """
    apart = PEER_PORT_OFFSET + HTTP_PORT_OFFSET
    for base in range(17650 + os.getpid() % 40 * apart, 32000, 10):
        offsets = (0, PEER_PORT_OFFSET, HTTP_PORT_OFFSET)
        if all(port_is_free(HOST, base + o + i) for o in offsets for i in range(count)):
            return base
    raise OSError("no free ports below 32000")


def port_is_free(host: str, port: int) -> bool:
    """Return whether a port can be bound now. Raise `OSError` if `host` is not a local address."""
    family, kind, protocol, _, address = socket.getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            raise
    return True


def port_fault(host: str, port: int, option: str) -> str:
    """Return why a node cannot listen on a port and how to fix it, or "" if it can."""
    place = join_address(host, port)
    try:
        free = port_is_free(host, port)
    except OSError as error:
        return f"cannot listen on {place} ({error.strerror}): choose another address"
    if free:
        return ""
    return (
        f"cannot listen on {place} (in use): choose another {option}, "
        f"or stop the process that is using it"
    )
