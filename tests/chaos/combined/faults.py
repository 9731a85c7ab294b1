"""Adds deploys, pauses, interruptions, and full and wiped disks to the usual faults."""

import random
import re
import signal
import threading
import time
from collections.abc import Callable
from functools import partial

from broker.client import Client
from broker.config import Config
from broker.errors import Unavailable
from broker.server.resources import _reserve
from broker.wire.status import decode_cluster
from tests.chaos.combined import app
from tests.chaos.combined.backlog import CHECKPOINT_BYTES_PER_TASK
from tests.chaos.combined.invariants import Pause
from tests.chaos.faults import Fault, Faults
from tests.chaos.small_disk import SmallDisk
from tests.chaos.tasks.workers import Workers
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import ClusterError, ClusterNode, eventually
from tests.support.link import Link
from tests.support.lost_disk import is_redundant, wipe

DEPLOY_EVERY_S = 25.0
FULL_S = (3.0, 8.0)
OUTAGE_S_MAX = 120.0
INTERRUPTIONS_S = (1, 2, 4, 7, 7, 12, 20, 60)
"""On both sides of the grace period and the reconnection timeout."""
RESET_S = (0.2, 8.0)
EXPORT_WAIT_S = 5.0
PAUSED = ("plain", "limited", "render", "retrying", "body", "held", "early", "export", "fetch")
ALWAYS_REPORTED = STALLS, RESETS, OUTAGES, WIPES, FULL_DISKS, FULL_CLUSTERS = (
    "network interruptions",
    "all connections reset",
    "cluster outages",
    "disks wiped",
    "disks filled up",
    "all disks nearly full",
)


class DeployedWorkers(Workers):
    """Workers that are regularly replaced by a new version, with one warm shutdown at a time."""

    application = app.__name__

    def __init__(self, *args, acks: str) -> None:
        self.version, self._acks = 0, acks
        self._outdated: list[Worker] = []
        self._stopped: list[Worker] = []
        self._deploy_s = time.monotonic() + DEPLOY_EVERY_S / 2
        super().__init__(*args, ("prefork", "solo", "threads", "gevent"))

    def environment(self) -> dict[str, str]:
        own = {app.FOLDER: str(self._directory), app.VERSION: str(self.version)}
        return super().environment() | own | {app.ACKS: self._acks}

    def queues(self, pool: str) -> str:
        return ",".join(name for name in app.QUEUES if (pool, name) != ("gevent", app.ASYNC))

    def deploy_periodically(self) -> None:
        if not self._outdated and time.monotonic() >= self._deploy_s:
            self.version, self._outdated = self.version + 1, list(self.living.values())
            self._deploy_s = time.monotonic() + DEPLOY_EVERY_S
        self.continue_deploy()

    def continue_deploy(self) -> None:
        self._outdated = [each for each in self._outdated if each.process.poll() is None]
        if self._outdated and (worker := self._outdated[0]) not in self._stopped:
            self._stopped.append(worker)
            worker.process.terminate()
        self.replace_dead()

    def denied_checkpoints(self) -> set[str]:
        """Return the IDs of the tasks that warned of a full cluster."""
        warning = re.compile(r"export\[(\S+)\] continues without storing its checkpoints")
        return {id for each in self.all for id in warning.findall(each.log())}

    def unexpected_exits(self) -> list[str]:
        return [
            f"worker {each.name} exited with code {code}"
            for each in self.all
            if (code := each.process.poll()) not in (None, -signal.SIGKILL)
            and not (each in self._stopped and code in (0, -signal.SIGTERM))
            # Celery exits by design if a pool process is killed before the worker is ready.
            and not all(text in each.log() for text in ("SIGKILL", "Could not start worker"))
        ]


class CombinedFaults(Faults):
    """A fault injector that also interrupts clients, wipes disks, and fills them if mounted."""

    def __init__(
        self, *args, disks: list[SmallDisk], links: list[Link], longest_s: float, waiting: int = 0
    ) -> None:
        """`longest_s` limits an interruption, so that a short run has time for other faults."""
        super().__init__(*args)
        self._checkpoint_bytes = waiting * CHECKPOINT_BYTES_PER_TASK
        self._disks, self._links, self._longest_s = disks, links, longest_s
        self.violations: list[str] = []
        self.counts.update(dict.fromkeys(ALWAYS_REPORTED, 0))

    def _of_nodes(self) -> list[Fault]:
        of_disks = [self._fill_one_disk, self._fill_reserves] if self._disks[0].mounted else []
        interruptions = [self._stall_network, self._reset_connections, self._take_cluster_down]
        usual = dict.fromkeys(super()._of_nodes())
        crashes = [self._kill_exporting_worker] * 4
        return [*usual, *crashes, *interruptions, self._wipe_disk, *of_disks]

    def _kill_exporting_worker(self) -> None:
        """Kill the next worker that records a step, because random kills rarely hit an export."""
        path = self._cluster.directory / app.STEPS
        known = len(lines_of(path))
        steps = eventually(lambda: self._poll() or lines_of(path)[known:], EXPORT_WAIT_S, "a step")
        for worker in self._clients():
            if str(worker.pid) in steps[-1]:
                worker.kill()
                self.counts["workers killed"] += 1

    def _stall_network(self) -> None:
        """Hold back the traffic of all workers and the producer, in one direction or both."""
        spared = self._random.choice(({}, {}, {"requests": False}, {"responses": False}))
        for link in self._links:
            link.stall(**spared)
        self.counts[STALLS] += 1
        self._pass_interruption()
        for link in self._links:
            link.restore()

    def _reset_connections(self) -> None:
        for link in self._links:
            link.cut()
        self.counts[RESETS] += 1
        self._pass(RESET_S)
        for link in self._links:
            link.restore()

    def _take_cluster_down(self) -> None:
        cluster = self._cluster
        shut_down = partial(cluster.terminate, timeout_s=OUTAGE_S_MAX)
        stop, start = self._random.choice(
            ((cluster.pause, cluster.resume), (shut_down, cluster.restart))
        )
        for node in cluster.nodes:
            stop(node)
        self.counts[OUTAGES] += 1
        self._pass_interruption()
        for node in cluster.nodes:
            start(node)
        self._await_ready()

    def _pass_interruption(self) -> None:
        seconds = min(self._random.choice(INTERRUPTIONS_S), self._longest_s)
        self._pass((seconds, seconds))

    def _wipe_disk(self) -> None:
        """Wipe one node of a healthy cluster, which is all that the guarantees cover."""
        node = self._random.choice(self._cluster.nodes)
        incarnation = self._await_redundancy(node, "full redundancy before a wipe")
        wipe(self._cluster, node)
        self.counts[WIPES] += 1
        self._expect(
            lambda: is_redundant(self._cluster, node, incarnation + 1), f"{node.id} to be rebuilt"
        )

    def _fill_one_disk(self) -> None:
        node, disk = self._random.choice([*zip(self._cluster.nodes, self._disks, strict=True)])
        self._await_redundancy(node, "full redundancy before a full disk")
        disk.fill(leaving=self._random.choice((0, _reserve(Config(), disk.size))))
        self.counts[FULL_DISKS] += 1
        try:
            self._expect(lambda: node.http("/ready")[0] != 200, f"{node.id} to stand aside")
            self._pass(FULL_S)
        finally:
            disk.free()
        self._await_redundancy(node, f"{node.id} to resume after a full disk")

    def _await_redundancy(self, node: ClusterNode, what: str) -> int:
        """Wait until each shard has all its copies, and return the node's incarnation."""

        def confirmed() -> list[int]:
            code, body = node.http("/cluster/members")
            return [
                each.incarnation
                for each in (decode_cluster(body).nodes if code == 200 else ())
                if each.node == node.id and is_redundant(self._cluster, node, each.incarnation)
            ]

        return self._expect(confirmed, what)[0]

    def _expect[T](self, condition: Callable[[], T], what: str) -> T:
        """Wait for what the cluster must do by itself. A timeout ends the fault as a violation."""
        try:
            return eventually(lambda: self._poll() or condition(), OUTAGE_S_MAX, what)
        except ClusterError as error:
            self.violations.append(str(error))
            raise

    def _fill_reserves(self) -> None:
        """Make all nodes reject new tasks, and kill a leader in that state."""
        for disk in self._disks:
            # Without space for a shard checkpoint, nodes would evict the results to be checked.
            disk.fill(leaving=int(0.7 * _reserve(Config(), disk.size)) + self._checkpoint_bytes)
        self.counts[FULL_CLUSTERS] += 1
        try:
            self._pass(FULL_S)
            self._kill_leader()
        finally:
            for disk in self._disks:
                disk.free()


def pause_tasks(url: str, seed: int, stopping: threading.Event) -> list[Pause]:
    """Pause and resume random tasks until `stopping` is set, and return the pauses."""
    source, pauses = random.Random(seed), []
    while not stopping.wait(source.uniform(1, 5)):
        task = source.choice(PAUSED)
        _call_until_confirmed(url, Client.pause_task, task)
        confirmed_s = time.time()
        stopping.wait(source.uniform(2, 12))
        pauses.append(Pause(task, confirmed_s, time.time()))
        _call_until_confirmed(url, Client.resume_task, task, source.choice(("", "5/s")))
    return pauses


def _call_until_confirmed(url: str, method: Callable[..., None], *args: str) -> None:
    def is_confirmed() -> bool:
        try:
            with Client(url, timeout=OUTAGE_S_MAX, grace=60, reconnect=60) as client:
                method(client, *args)
        except Unavailable:
            return False
        return True

    eventually(is_confirmed, OUTAGE_S_MAX, method.__name__)
