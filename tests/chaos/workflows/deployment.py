"""The nodes, proxies and workers of one seed, on a wall clock that can skip ahead."""

import os
import signal
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
from celery import Celery

from benchmarks.redis_server import redis_server
from broker.client import Client
from tests.chaos.workflows.canvas import PARKING, QUEUES
from tests.chaos.workflows.options import Options
from tests.chaos.workflows.plan import Workflow
from tests.chaos.workflows.settings import GATE, SETUP, Setup, configure
from tests.end_to_end.incidents.shifted_clock import ShiftedClock
from tests.support.celery_worker import Worker
from tests.support.cluster import READY_S, ROOT, Cluster, ClusterNode
from tests.support.link import PROXY_HOST, Link
from tests.upgrade.earlier import LATEST, check_out
from tests.upgrade.rolling import finalize

WORKERS = 3
CONCURRENCY = 3


class _ShiftedCluster(Cluster):
    def __init__(self, folder: Path, nodes: int, clock: ShiftedClock) -> None:
        # Nodes advertise their proxies, so that a worker cannot escape a cut by failing over.
        super().__init__(folder, nodes, settings={"RAFTMQ_ADVERTISE_HOST": PROXY_HOST})
        self._clock = clock

    def arguments(self, node: ClusterNode) -> list[str]:
        return self._clock.wrap(super().arguments(node))


def _found_with(old: Path, cluster: Cluster) -> None:
    """Create the cluster's data with the latest release, and hold the upgrade from it."""
    cluster.settings["PYTHONPATH"] = f"{old}{os.pathsep}{ROOT}"
    cluster.start()
    finalize(cluster, cluster.directory)
    for node in cluster.nodes:
        cluster.kill(node)
    del cluster.settings["PYTHONPATH"]
    cluster.settings["RAFTMQ_HOLD_UPGRADES"] = "true"


class Deployment(ExitStack):
    """The first worker connects through the proxies, and the last ones may run the latest release.

    Each has its own hash seed, as on different machines.
    """

    def __init__(self, folder: Path, options: Options) -> None:
        super().__init__()
        self.folder, self.options = folder, options
        self.clock = ShiftedClock(folder / "clock")
        self.cluster: Cluster | None = None  #: None if Redis is the broker
        self.crashes: list[str] = []

    def start(self, workflows: list[Workflow], database: dict[str, Any] | None) -> None:
        options, backend = self.options, "django-db" if database else ""
        if "redis" in (options.broker, options.backend):
            url = proxied = self.enter_context(redis_server(self.folder / "redis", durable=False))
            backend = url if options.backend == "redis" else backend
        needs_old = options.old_workers or options.upgrade == "held"
        old = check_out(self.folder / "release", LATEST) if needs_old else ROOT
        if options.broker == "raftmq":
            url, proxied = self._start_cluster(old)
        modes = options.tasks == "async", options.acks, options.results == "ignored"
        setup = Setup(url, backend, database, options.fault_kinds, workflows, *modes)
        (self.folder / "setup.json").write_bytes(msgspec.json.encode(setup))
        if options.slots:
            (self.folder / GATE).touch()
        count = 1 if options.slots else WORKERS
        codes = [ROOT] * (count - options.old_workers) + [old] * options.old_workers
        self.workers = [
            self._start_worker(n, url if n else proxied, code) for n, code in enumerate(codes)
        ]
        self.app = self._create_app(setup)
        for worker in self.workers:
            worker.wait_ready()

    def _start_cluster(self, old: Path) -> tuple[str, str]:
        cluster = self.cluster = _ShiftedCluster(self.folder, self.options.nodes, self.clock)
        self.callback(lambda: [cluster.kill(node) for node in cluster.running])
        if self.options.upgrade == "held":
            _found_with(old, cluster)
        cluster.start()
        self._links = [
            self.enter_context(Link(n.address, PROXY_HOST, n.port)) for n in cluster.nodes
        ]
        cluster.wait_settled()
        self.client = self.enter_context(Client(cluster.url, reopens=True, connect_timeout=READY_S))
        self.client.set_policy("parking", f"^{PARKING}$", {"dead-letter-exchange": "none"})
        return cluster.url, f"raftmq://{','.join(link.address for link in self._links)}//"

    def _start_worker(self, number: int, url: str, code: Path) -> Worker:
        inherited = os.environ.get("PYTHONPATH", "").split(os.pathsep)  # such as another Celery
        folders = [each for each in (str(code), *inherited) if each not in ("", str(ROOT))]
        path = os.pathsep.join([*folders, str(ROOT)])
        worker = Worker(
            url,
            self.folder,
            name=f"w{number}",
            pool=self.options.pool,
            concurrency=self.options.slots or CONCURRENCY,
            queue=",".join(QUEUES),
            application="tests.chaos.workflows.app",
            arguments=("--without-gossip", "--without-heartbeat"),
            environment={
                SETUP: str(self.folder / "setup.json"),
                "PYTHONPATH": path,
                "PYTHONHASHSEED": str(number + 1),
            },
            cwd=code,
        )
        worker._command = self.clock.wrap(worker._command)
        worker.start()
        self.callback(worker.kill)
        return worker

    def _create_app(self, setup: Setup) -> Celery:
        app = Celery(set_as_current=False)
        configure(app, setup, setup.broker)
        self.callback(app.pool.force_close_all)
        if setup.database:
            from django.core.management import call_command

            call_command("migrate", verbosity=0)
        elif not setup.backend:
            self.callback(lambda: app.backend.link.client().close())
        return app

    def cut_links(self) -> None:
        for link in self._links:
            link.cut()

    def restore_links(self) -> None:
        for link in self._links:
            link.restore()

    def restart_dead_workers(self) -> None:
        for worker in self.workers:
            if (code := worker.process.poll()) is not None:
                if code != -9:
                    self.crashes.append(f"worker {worker.name} exited with code {code}")
                worker.kill()  # its pool processes
                worker.start()

    def log_stacks(self) -> None:
        """Have each worker's main process write the stacks of its threads to its log."""
        for worker in self.workers:
            worker.process.send_signal(signal.SIGUSR2)

    def is_drained(self) -> bool:
        queues = map(self.cluster.queue, QUEUES) if self.cluster else ()
        return not any(q.ready or q.checked_out or q.scheduled or q.unfinalized for q in queues)
