"""Runs a cluster of real node processes on free ports.

    with Cluster(tmp_path, nodes=3) as cluster:
        cluster.wait_ready()
        ... Client(cluster.url) ...
        cluster.kill(cluster.leader_of_queue("celery"))

Every wait has a timeout and polls the nodes over HTTP. `stop` prints the end of each node's log,
which pytest shows if the test fails. Nodes are stopped by process ID, or by the kernel if this
process dies first.
"""

import atexit
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType

from broker.wire.placement import preferred_leader, replicas_of
from broker.wire.status import NodeStatus, QueueStatus, decode_status
from tests.support.host import keep_fixed_readings
from tests.support.ports import free_port
from tests.support.warm_start import Process, Starter
from tests.support.warm_start import die_with_parent as die_with_parent

ROOT = Path(__file__).resolve().parents[2]
LOG_LINES_SHOWN = 60
POLL_S = 0.05
POLL_S_MAX = 0.25
"""Maximum polling interval. Long waits back off, because a poll may query all nodes."""
READY_S = 60.0
"""Startup timeout. A node starts in 1 s, or 20 s if ten others share the same two cores."""
RESPONSE_S = 10.0
QUICK_ELECTION = {"RAFTMQ_ELECTION_TICKS": "5"}
"""Saves about a second at each start of a test's single node, which has no peers to wait for."""
NODES = Starter("broker.cli", "broker.server.process", "broker.http.app", "uvloop")

# Ignore any proxy in the environment, because tests only contact this machine.
urllib.request.install_opener(urllib.request.build_opener(urllib.request.ProxyHandler({})))


class ClusterError(AssertionError):
    """The cluster did not reach the state that a test waited for."""


def eventually[T](condition: Callable[[], T], timeout_s: float, what: str) -> T:
    """Poll `condition` and return its first truthy value, or raise `ClusterError`."""
    began = time.monotonic()
    deadline = began + timeout_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise ClusterError(
                f"timed out after {timeout_s:g} s waiting for: {what} (last seen: {value!r})"
            )
        time.sleep(min(max(POLL_S, (time.monotonic() - began) / 10), POLL_S_MAX))


def python_environment(**more: str) -> dict[str, str]:
    """Return an environment for a child process that imports this checkout.

    RAFTMQ_ settings are removed. So is COLUMNS, so that tables show all their columns.
    """
    environment = {k: v for k, v in os.environ.items() if not k.startswith("RAFTMQ_")}
    environment.pop("COLUMNS", None)
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # or every start recompiles its imports
    environment["PYTHONPATH"] = str(ROOT)
    environment["PYTHONUNBUFFERED"] = "1"
    environment.update(more)
    keep_fixed_readings(environment)
    return environment


class ClusterNode:
    """A node's addresses, its directory and, once started, its process."""

    def __init__(self, id: str, directory: Path, settings: Mapping[str, str]) -> None:
        """`settings` is the cluster's own mapping, so later changes to it apply here too."""
        self.id = id
        self._settings = settings
        self.directory = directory
        self.data_dir = directory / "data"
        self.log_path = directory / "node.log"
        self.port, self.peer_port, self.http_port = free_port(), free_port(), free_port()
        self.process: Process | subprocess.Popen[bytes] | None = None
        self.paused = False

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def http_url(self) -> str:
        return f"http://127.0.0.1:{self.http_port}"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def log(self) -> str:
        """Return the node's output across all restarts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def http(self, path: str, timeout_s: float = RESPONSE_S) -> tuple[int, bytes]:
        """Send a GET and return (status, body). The status is 0 if there is no response."""
        try:
            asked = urllib.request.Request(self.http_url + path, headers=self._login())
            with urllib.request.urlopen(asked, timeout=timeout_s) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()
        except OSError as error:
            return 0, str(error).encode()

    def _login(self) -> dict[str, str]:
        password = self._settings.get("RAFTMQ_ADMIN_PASSWORD")
        said = b64encode(f"admin:{password}".encode()).decode()
        return {"Authorization": f"Basic {said}"} if password else {}

    def metric(self, name: str, **labels: str) -> float:
        """Return the value of one series from /metrics, or 0 if it is absent."""
        wanted = {f'{key}="{value}"' for key, value in labels.items()}
        for line in self.http("/metrics", 20.0)[1].decode().splitlines():
            series, _, value = line.rpartition(" ")
            bare, _, inside = series.partition("{")
            if bare == name and wanted <= set(inside.rstrip("}").split(",")):
                return float(value)
        return 0.0


class Cluster:
    """Node processes n1, n2, ... with their data under `directory`."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        *,
        shards: int = 4,
        zones: int = 0,
        settings: dict[str, str] | None = None,
        grows: bool = False,
    ) -> None:
        """Configure the nodes without starting them.

        Args:
            zones: The number of zones to spread the nodes over, or 0 for none.
            settings: Additional RAFTMQ_ environment variables for every node.
            grows: Whether others will join a single node, which then needs the usual timeouts.
        """
        self._defaults = QUICK_ELECTION if Starter.warm and nodes == 1 and not grows else {}
        self.directory = directory
        self.shards = shards
        self.zones = zones
        self.settings = dict(settings or {})
        self.nodes = [self._new_node(f"n{i + 1}") for i in range(nodes)]
        self.founders = list(self.nodes)
        atexit.register(self._end_all)

    def __enter__(self) -> Cluster:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    # --- addresses and nodes --------------------------------------------------------------

    @property
    def url(self) -> str:
        """The broker URL that lists all nodes."""
        return f"raftmq://{','.join(node.address for node in self.nodes)}//"

    def url_of(self, node: ClusterNode | str) -> str:
        """Return a broker URL that lists only this node."""
        return f"raftmq://{self.node(node).address}//"

    @property
    def http_urls(self) -> list[str]:
        return [node.http_url for node in self.nodes]

    def node(self, node: ClusterNode | str) -> ClusterNode:
        """Return a node, given its ID or the node itself."""
        if isinstance(node, ClusterNode):
            return node
        return next(known for known in self.nodes if known.id == node)

    @property
    def running(self) -> list[ClusterNode]:
        """The nodes whose process is alive, including paused ones."""
        return [node for node in self.nodes if node.running]

    @property
    def responsive(self) -> list[ClusterNode]:
        """The running nodes that are not paused."""
        return [node for node in self.running if not node.paused]

    def zone_of(self, node: ClusterNode) -> str:
        """Return a node's zone, or "" if the cluster has no zones."""
        return f"z{self.nodes.index(node) % self.zones + 1}" if self.zones else ""

    # --- starting, stopping and faults ----------------------------------------------------

    def start(self) -> None:
        """Start all nodes that are not running, without waiting for them."""
        for node in self.nodes:
            if not node.running:
                self._spawn(node)

    def join(self, id: str) -> ClusterNode:
        """Create a node that joins through the initial nodes once it is started."""
        assert not self._defaults, "create the cluster with grows=True"
        node = self._new_node(id)
        self.nodes.append(node)
        return node

    def _new_node(self, id: str) -> ClusterNode:
        return ClusterNode(id, self.directory / id, self.settings)

    def stop(self, timeout_s: float = 10.0) -> None:
        """Stop all nodes, killing any that do not exit in time, and print their logs."""
        for node in self.running:
            assert node.process is not None
            node.process.send_signal(signal.SIGCONT)
            node.process.terminate()
        deadline = time.monotonic() + timeout_s
        late = [node.id for node in self.nodes if not _ended(node, deadline)]
        self._end_all()
        for node in self.nodes:
            print(f"--- {node.id} (end of {node.log_path}) ---")
            print("\n".join(node.log().splitlines()[-LOG_LINES_SHOWN:]))
        if late:
            raise ClusterError(f"did not stop within {timeout_s:g} s of SIGTERM: {late}")

    def terminate(self, node: ClusterNode | str, timeout_s: float = 10.0) -> int:
        """Stop one node with SIGTERM and return its exit code."""
        node = self.node(node)
        assert node.process is not None
        node.process.terminate()
        return node.process.wait(timeout_s)

    def kill(self, node: ClusterNode | str) -> None:
        """Kill a node with SIGKILL."""
        node = self.node(node)
        assert node.process is not None
        node.process.kill()
        node.process.wait(10)

    def pause(self, node: ClusterNode | str) -> None:
        """Suspend a node with SIGSTOP."""
        node = self.node(node)
        assert node.process is not None
        node.process.send_signal(signal.SIGSTOP)
        node.paused = True

    def resume(self, node: ClusterNode | str) -> None:
        """Resume a paused node with SIGCONT."""
        node = self.node(node)
        assert node.process is not None
        node.process.send_signal(signal.SIGCONT)
        node.paused = False

    def restart(self, node: ClusterNode | str) -> None:
        """Start a stopped node on its existing data, without waiting for it."""
        node = self.node(node)
        assert not node.running, f"{node.id} is still running"
        self._spawn(node)

    # --- status ---------------------------------------------------------------------------

    def wait_ready(
        self, timeout_s: float = READY_S, nodes: list[ClusterNode] | None = None
    ) -> None:
        """Wait until /ready returns 200 on `nodes`, by default all responsive nodes."""
        waited = self.responsive if nodes is None else nodes
        assert waited, "no node is running"

        def all_ready() -> bool:
            for node in waited:
                if not node.running:
                    code = node.process.returncode if node.process else None
                    raise ClusterError(f"{node.id} exited with code {code}:\n{node.log()[-3000:]}")
            return all(node.http("/ready")[0] == 200 for node in waited)

        try:
            eventually(all_ready, timeout_s, "all ready")
        except ClusterError as error:
            said = {node.id: node.http("/ready") for node in waited}
            raise ClusterError(f"{error}; responses: {said}") from error

    def wait_settled(self) -> None:
        """Wait until a new cluster is ready and has finished the work that follows its start.

        All nodes are then registered and connected to each other, and no leader is due to move.
        """

        def is_complete(node: ClusterNode) -> bool:
            code, body = node.http("/cluster/members")
            if code != 200:
                return False
            view = json.loads(body)
            return view["settled"] and all(m["known"] and m["connected"] for m in view["nodes"])

        self.wait_ready()
        eventually(lambda: all(map(is_complete, self.nodes)), READY_S, "all nodes to be registered")
        self.wait_balanced()
        self.wait_ready()  # a shard may just have moved

    def wait_balanced(self) -> None:
        """Wait until every shard is on its preferred leader, if that node is running."""
        ids = [node.id for node in self.nodes]
        assert len(ids) <= 3 and not self.zones, "the cluster chooses another placement"
        preferred = {n: preferred_leader(replicas_of(n, ids, 3)) for n in range(self.shards)}

        def balanced() -> bool:
            return all(
                self.leader_of(number).id == id
                for number, id in preferred.items()
                if self.node(id).running
            )

        eventually(balanced, READY_S, "each shard to be led by its preferred node")

    def status(self, node: ClusterNode | str) -> NodeStatus:
        """Return a node's view of the cluster. Raise `ClusterError` if it does not respond."""
        node = self.node(node)
        code, body = node.http("/status")
        if code != 200:
            raise ClusterError(f"{node.id}: /status gave {code} {body[:200]!r}")
        return decode_status(body)

    def leader_of(self, shard: int, timeout_s: float = 15.0) -> ClusterNode:
        """Wait for a leader of the shard, and return the one with the highest term."""

        def find() -> ClusterNode | None:
            best: tuple[int, ClusterNode] | None = None
            for node in self.responsive:
                with contextlib.suppress(ClusterError):
                    for view in self.status(node).shards:
                        if view.shard == shard and view.role == "leader":
                            best = max(best or (0, node), (view.term, node), key=lambda x: x[0])
            return best[1] if best else None

        found = eventually(find, timeout_s, f"a leader of shard {shard}")
        assert found is not None
        return found

    def queue(self, name: str, vhost: str = "/", timeout_s: float = 10.0) -> QueueStatus:
        """Wait for a queue and its shard's leader, and return that leader's view of it."""
        seen: dict[str, object] = {}

        def find() -> QueueStatus | None:
            best: tuple[int, QueueStatus] | None = None
            for node in self.responsive:
                try:
                    status = self.status(node)
                except ClusterError as error:
                    seen[node.id] = error
                    continue
                seen[node.id] = [view.role for view in status.shards]
                led = {view.shard: view.term for view in status.shards if view.role == "leader"}
                for queue in status.queues:
                    if (queue.name, queue.vhost) == (name, vhost) and queue.shard in led:
                        term = led[queue.shard]
                        best = max(best or (0, queue), (term, queue), key=lambda x: x[0])
            return best[1] if best else None

        try:
            found = eventually(find, timeout_s, f"a queue {name!r} and its leader")
        except ClusterError as error:
            error.add_note(f"the nodes' last responses: {seen}")
            raise
        assert found is not None
        return found

    def leader_of_queue(self, name: str, vhost: str = "/") -> ClusterNode:
        """Return the node that leads the queue's shard."""
        return self.leader_of(self.queue(name, vhost).shard)

    def wait_caught_up(self, timeout_s: float = 20.0) -> None:
        """Wait until all responsive nodes have applied every entry that one of them has applied.

        Under load they are never level, so later entries do not count.
        """
        wanted: dict[int, int] = {}

        def level() -> bool:
            views = []
            for node in self.responsive:
                try:
                    shards = self.status(node).shards
                except ClusterError:
                    return False
                views.append({view.shard: view.applied for view in shards})
            if not wanted:
                for number in set().union(*views):
                    wanted[number] = max(view.get(number, 0) for view in views)
            return all(view.get(at, -1) >= index for view in views for at, index in wanted.items())

        eventually(level, timeout_s, "all nodes to catch up")

    # --- processes ------------------------------------------------------------------------

    def arguments(self, node: ClusterNode) -> list[str]:
        """Return the command line for a node."""
        peers = [(other.id, f"127.0.0.1:{other.peer_port}") for other in self.founders]
        founds = node in self.founders
        options = {
            "--node-id": node.id,
            "--host": "127.0.0.1",
            "--port": node.port,
            "--peer-host": "127.0.0.1",
            "--peer-port": node.peer_port,
            "--http-host": "127.0.0.1",
            "--http-port": node.http_port,
            "--data-dir": node.data_dir,
        }
        if founds:
            options["--cluster-nodes"] = ",".join(f"{id}:{address}" for id, address in peers)
            options["--cluster-name"] = "test"
            options["--shards"] = self.shards
        elif not node.data_dir.exists():
            options["--join"] = ",".join(address for _, address in peers)
        if zone := self.zone_of(node):
            options["--zone"] = zone
        words = [str(word) for option in options.items() for word in option]
        return [sys.executable, "-m", "broker.cli", "node", *words]

    def _spawn(self, node: ClusterNode) -> None:
        node.directory.mkdir(parents=True, exist_ok=True)
        node.paused = False
        with node.log_path.open("ab") as log:
            node.process = NODES.start(
                self.arguments(node),
                cwd=node.directory,
                env=python_environment(**self._defaults | self.settings),
                output=log,
            )

    def _end_all(self) -> None:
        for node in self.running:
            assert node.process is not None
            node.process.kill()
            node.process.wait(10)


def _ended(node: ClusterNode, deadline: float) -> bool:
    if node.process is None:
        return True
    try:
        node.process.wait(max(0.01, deadline - time.monotonic()))
    except subprocess.TimeoutExpired:
        return False
    return True
