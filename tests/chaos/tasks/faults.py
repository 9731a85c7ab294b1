"""Adds simultaneous crashes and long partitions to the usual faults, amid very short tasks."""

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil

from tests.chaos.faults import Fault, Faults
from tests.chaos.tasks.calls import BURST
from tests.chaos.tasks.workers import Workers
from tests.support.link import Link

BURST_WAIT_S = 10.0
LINE_BYTES = 35
DETECTION_S = 5.0
"""Nodes take 3 s to notice silence, after which the grace period starts."""
ALWAYS_REPORTED = PROCESSES, WITH_NODE, POWER_LOSSES, STALLS, RESETS, SUSPENSIONS = (
    "pool processes killed",
    "workers killed with a leader",
    "workers killed with all nodes",
    "workers partitioned beyond the grace period",
    "workers cut off",
    "workers stopped beyond the grace period",
)


class TaskFaults(Faults):
    """`output` is the file to which the tasks write."""

    def __init__(
        self,
        *args,
        workers: Workers,
        links: list[Link],
        grace_s: float,
        send_burst: Callable[[], None],
        output: Path,
    ) -> None:
        super().__init__(*args)
        self._workers, self._links, self._grace_s = workers, links, grace_s
        self._send_burst, self._output = send_burst, output
        self.counts.update(dict.fromkeys(ALWAYS_REPORTED, 0))

    def run_each(self) -> None:
        """Cause each of the added faults once."""
        self._end_ms = float("inf")
        for fault in self._random.sample(faults := self._added(), len(faults)):
            fault()

    def _of_nodes(self) -> list[Fault]:
        return [*dict.fromkeys(super()._of_nodes()), *self._added()]

    def _added(self) -> list[Fault]:
        crashes = [self._kill_workers, self._kill_with_leader, self._lose_power]
        partitions = [self._stall_links, self._reset_links, self._suspend_worker]
        return [partial(self._in_burst, fault) for fault in (*crashes, *partitions)]

    def _in_burst(self, fault: Fault) -> None:
        """Cause a fault when the workers have run a random part of a burst."""
        size = self._output.stat().st_size + 2 * LINE_BYTES * self._random.randint(20, BURST // 2)
        self._send_burst()
        deadline = time.monotonic() + BURST_WAIT_S
        while self._output.stat().st_size < size and time.monotonic() < deadline:
            self._workers.replace_dead()
            time.sleep(0.002)
        fault()

    def _kill_workers(self) -> None:
        """Kill the pool processes of each worker that has any, and one other worker."""
        pids = [each.pid for each in self._clients()]
        self._signal(signal.SIGKILL, pids.pop(self._random.randrange(len(pids))))
        self.counts["workers killed"] += 1
        for pid in pids:
            with suppress(psutil.NoSuchProcess):
                for child in psutil.Process(pid).children():
                    child.kill()
                    self.counts[PROCESSES] += 1

    def _kill_with_leader(self) -> None:
        """Stop the leader first, so that the workers' last messages die with it."""
        self._cluster.pause(node := self._leader())
        time.sleep(self._random.uniform(0, 0.2))
        self._signal(signal.SIGKILL, *(each.pid for each in self._clients()))
        self._kill(node, WITH_NODE)

    def _lose_power(self) -> None:
        for node in self._cluster.nodes:
            node.process.kill()
        self._signal(signal.SIGKILL, *(each.pid for each in self._clients()))
        self.counts[POWER_LOSSES] += 1
        self._kill_all()

    def _stall_links(self) -> None:
        spared = self._random.choice(({}, {}, {"responses": False}))
        for link in self._links:
            link.stall(**spared)
        self._restore_links(STALLS, self._grace_s + DETECTION_S)

    def _reset_links(self) -> None:
        for link in self._links:
            link.cut()
        self._restore_links(RESETS, min(self._grace_s, 10))

    def _restore_links(self, what: str, seconds: float) -> None:
        self.counts[what] += 1
        self._outlast(seconds)
        for link in self._links:
            link.restore()

    def _suspend_worker(self) -> None:
        self._signal(signal.SIGSTOP, pid := self._random.choice(self._clients()).pid)
        self.counts[SUSPENSIONS] += 1
        self._outlast(self._grace_s + DETECTION_S)
        self._signal(signal.SIGCONT, pid)

    def _outlast(self, seconds: float) -> None:
        """Wait without killing workers, because those that were cut off must get to return."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self._workers.replace_dead()
            time.sleep(0.1)

    def _signal(self, number: int, *workers: int) -> None:
        for pid in workers:
            with suppress(ProcessLookupError):
                os.killpg(pid, number)
