"""The workers of a chaos run, which are killed and replaced."""

import contextlib
import os
import random
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from tests.support.celery_worker import Worker
from tests.support.entry_points import python_path

SLOTS = {"prefork": 2, "solo": 1, "threads": 3, "gevent": 4, "eventlet": 4}
START_S = 10.0
"""Delay before the first kill, so that workers can start."""
KILL_EVERY_S = (2.0, 6.0)


class KillableWorker:
    """Adapts a worker to the process interface that `Faults` expects."""

    def __init__(self, worker: Worker, chance: random.Random) -> None:
        assert worker.process is not None
        self.pid, self._worker, self._chance = worker.process.pid, worker, chance

    def kill(self) -> None:
        """Send SIGKILL to a pool process, the parent process or the whole worker, at random."""
        what = self._chance.choice(("child", "parent", "all"))
        with contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError):
            if what == "child" and (children := psutil.Process(self.pid).children()):
                self._chance.choice(children).kill()
            elif what == "parent":
                os.kill(self.pid, signal.SIGKILL)
            else:
                self._worker.kill()


class Workers:
    """A worker for each of `pools`, with its own hash seed. Dead workers are replaced."""

    application = ""

    def __init__(
        self, url: str, directory: Path, chance: random.Random, pools: Sequence[str]
    ) -> None:
        self._url, self._directory, self._chance, self._pools = url, directory, chance, pools
        self._count = self.kills = 0
        self._next_kill_s = time.monotonic() + START_S
        self.living: dict[int, Worker] = {}  #: by the index of their pool
        self.all: list[Worker] = []
        self.replace_dead()

    def url(self, index: int) -> str:
        return self._url

    def environment(self) -> dict[str, str]:
        return python_path(self._directory / "installed")

    def queues(self, pool: str) -> str:
        raise NotImplementedError

    def replace_dead(self) -> None:
        for index, pool in enumerate(self._pools):
            if index in self.living and self.living[index].process.poll() is None:
                continue
            self._count += 1
            worker = Worker(
                self.url(index),
                self._directory,
                name=f"{pool}{self._count}",
                mingle=True,
                pool=pool,
                concurrency=SLOTS[pool],
                queue=self.queues(pool),
                application=self.application,
                environment=self.environment() | {"PYTHONHASHSEED": str(index + 1)},
            )
            worker.start()
            self.living[index] = worker
            self.all.append(worker)

    def kill_periodically(self) -> None:
        """Kill a worker at intervals, independently of node faults, and replace dead ones."""
        if time.monotonic() >= self._next_kill_s and (there := self.killable()):
            self._chance.choice(there).kill()
            self.kills += 1
            self._next_kill_s = time.monotonic() + self._chance.uniform(*KILL_EVERY_S)
        self.replace_dead()

    def killable(self) -> list[Any]:
        """Return the running workers, adapted for `Faults`."""
        running = [each for each in self.living.values() if each.process is not None]
        return [
            KillableWorker(each, self._chance) for each in running if each.process.poll() is None
        ]  # type: ignore[union-attr]

    def end(self) -> None:
        """Kill every worker process that was started."""
        for worker in self.all:
            with contextlib.suppress(ProcessLookupError):
                worker.kill()
