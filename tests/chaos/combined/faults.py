"""Adds rolling deploys, paused tasks and full disks to the usual faults."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections.abc import Callable

from broker.client import Client
from broker.errors import Unavailable
from broker.server.resources import DISK_SHARE
from tests.chaos.combined import app
from tests.chaos.combined.invariants import Pause
from tests.chaos.faults import Fault, Faults
from tests.chaos.small_disk import DISK_BYTES, SmallDisk
from tests.chaos.tasks.run import Workers
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

DEPLOY_EVERY_S = 25.0
FULL_S = (3.0, 8.0)
OUTAGE_S_MAX = 120.0


class DeployedWorkers(Workers):
    """Workers that are regularly replaced by a new version, with one warm shutdown at a time."""

    application, queues = app.__name__, ",".join(app.QUEUES)

    def __init__(self, *args) -> None:
        self.version = 0
        self._outdated: list[Worker] = []
        self._stopped: list[Worker] = []
        self._deploy_s = time.monotonic() + DEPLOY_EVERY_S / 2
        super().__init__(*args)

    def environment(self) -> dict[str, str]:
        own = {app.FOLDER: str(self._directory), app.VERSION: str(self.version)}
        return super().environment() | own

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

    def unexpected_exits(self) -> list[str]:
        return [
            f"worker {each.name} exited with code {code}"
            for each in self.all
            if (code := each.process.poll()) not in (None, -signal.SIGKILL)
            and not (each in self._stopped and code in (0, -signal.SIGTERM))
            # Celery exits by design if a pool process is killed before the worker is ready.
            and not all(text in each.log() for text in ("SIGKILL", "Could not start worker"))
        ]


class DiskFaults(Faults):
    """A fault injector that also fills the nodes' disks, if it could mount them."""

    disks: list[SmallDisk]

    def _of_nodes(self) -> list[Fault]:
        of_disks = [self._fill_one_disk, self._fill_reserves] if self.disks[0].mounted else []
        return [*dict.fromkeys(super()._of_nodes()), *of_disks]

    def _fill_one_disk(self) -> None:
        node, disk = self._random.choice([*zip(self._cluster.nodes, self.disks, strict=True)])
        disk.fill()
        self.counts["disks filled up"] += 1
        self._pass(FULL_S)
        self._cluster.kill(node)  # it may have stopped, or be about to
        disk.free()
        self._cluster.restart(node)
        self._await_ready()

    def _fill_reserves(self) -> None:
        """Make all nodes reject new tasks, and kill a leader in that state."""
        for disk in self.disks:
            disk.fill(leaving=int(0.7 * DISK_BYTES / DISK_SHARE))
        self.counts["all disks nearly full"] += 1
        try:
            self._pass(FULL_S)
            self._kill_leader()
        finally:
            for disk in self.disks:
                disk.free()


def pause_tasks(url: str, seed: int, stopping: threading.Event) -> list[Pause]:
    """Pause and resume random tasks until `stopping` is set, and return the pauses."""
    source, pauses = random.Random(seed), []
    while not stopping.wait(source.uniform(1, 5)):
        task = source.choice(("plain", "limited", "render", "retrying", "body", "held", "early"))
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
