"""The faults that come from outside a task: at random moments, and when a run asks for one."""

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from random import Random

import psutil

from tests.chaos.workflows.deployment import Deployment
from tests.chaos.workflows.history import EVERY_PROCESS, Event, EventLog, Fault, Request, Run
from tests.chaos.workflows.plan import FaultKind
from tests.chaos.workflows.settings import SESSION_GRACE_S

RUNS_PER_FAULT = 20
RANDOM_FAULTS = (*[FaultKind.PROCESS] * 4, FaultKind.NODE, FaultKind.WORKER, FaultKind.CUT)
INTERRUPTION_S = SESSION_GRACE_S + 1.0
RECONNECT_S = 5.0
"""The time after an interruption in which a worker may still start tasks of its old session."""
OUTAGE_S = 3600


class Faults:
    """The faults of one round. They are paced by the runs, so they stop when the work is done."""

    def __init__(
        self, site: Deployment, log: EventLog, kinds: Collection[FaultKind], source: Random
    ) -> None:
        self._site, self._log, self._source = site, log, source
        self._kinds, self._next = [kind for kind in RANDOM_FAULTS if kind in kinds], []
        self._runs, self._has_had_outage = 0, False
        self._ongoing: dict[FaultKind, tuple[float, Callable[[], None]]] = {}
        """The start of each interruption, and the function that ends it."""

    @property
    def is_idle(self) -> bool:
        return not self._ongoing

    def react(self, events: list[Event]) -> None:
        """Start the faults that these new events call for, and end those that are due."""
        for event in events:
            if isinstance(event, Request):
                self._cause(event.kind)
        starts = [event for event in events if isinstance(event, Run)]
        self._runs += len(starts)
        if self._kinds and self._runs >= RUNS_PER_FAULT:
            self._next = self._next or self._source.sample(self._kinds, len(self._kinds))
            self._runs = 0
            self._cause(self._next.pop(), starts[-1])
        for kind, (began, end) in list(self._ongoing.items()):
            if time.monotonic() > began + INTERRUPTION_S:
                del self._ongoing[kind]
                end()
        if FaultKind.OUTAGE not in self._ongoing:
            self._site.restart_dead_workers()

    def _cause(self, kind: FaultKind, latest: Run | None = None) -> None:
        site = self._site
        if kind in self._ongoing:
            return
        if kind is FaultKind.CUT:
            # After the loss of a node, the other workers may have failed over to a proxy too.
            pid = EVERY_PROCESS if FaultKind.NODE in self._kinds else site.workers[0].process.pid
            self._interrupt(kind, pid, site.restore_links)
            site.cut_links()
        elif kind is FaultKind.NODE:
            node = self._source.choice(site.cluster.nodes)
            self._interrupt(kind, EVERY_PROCESS, lambda: site.cluster.restart(node))
            site.cluster.kill(node)
        elif kind is not FaultKind.OUTAGE:
            self._kill(kind, latest.worker if kind is FaultKind.WORKER else latest.pid)
        elif not self._has_had_outage:
            self._has_had_outage = True
            for worker in site.workers:
                self._kill(FaultKind.WORKER, worker.process.pid)
            site.clock.shift(OUTAGE_S)
            self._ongoing[kind] = time.monotonic(), lambda: None

    def _interrupt(self, kind: FaultKind, pid: int, restore: Callable[[], None]) -> None:
        def end() -> None:
            restore()
            self._log.write(Fault(kind, pid, began, time.monotonic() + RECONNECT_S))

        began = time.monotonic()
        self._ongoing[kind] = began, end

    def _kill(self, kind: FaultKind, pid: int) -> None:
        """Kill a worker or a pool process, unless it is already gone."""
        for worker in self._site.workers:
            with suppress(psutil.NoSuchProcess):
                if pid == worker.process.pid:
                    self._log.write(Fault(kind, pid, time.monotonic()))
                    worker.kill()
                elif (process := psutil.Process(pid)).ppid() == worker.process.pid:
                    self._log.write(Fault(kind, pid, time.monotonic()))
                    process.kill()
