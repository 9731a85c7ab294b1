"""The state that a worker uses to track its tasks: its finalizer, crash counter and recent runs."""

from collections import deque
from typing import Any, Final

from celery.concurrency import solo, thread

from broker.wire.task_ends import EndState
from kombu_transport.config.options import parse
from kombu_transport.message import RunId
from kombu_transport.worker.execution.start_gate import StartGate
from kombu_transport.worker.failures.crash_limit import CrashCounter
from kombu_transport.worker.finalizing.finalizer import Finalizer
from kombu_transport.worker.monitoring.task_monitor import TaskMonitor
from kombu_transport.worker.settlement import report

RECENT_RUNS_MAX: Final = 10_000


class Lifecycle:
    report = staticmethod(report)  #: for `Message`, which cannot import the worker's modules

    def __init__(self, consumer: Any) -> None:
        """Create the state for a Celery consumer, which stores it as its `raftmq` attribute."""
        self.consumer, pool = consumer, consumer.pool
        self.finalizer = Finalizer()
        options = parse(consumer.app.conf.broker_transport_options)
        self.crashes = CrashCounter(options.crash_limit)
        self.unknown_task_wait = options.unknown_task_wait
        self.monitor = TaskMonitor(consumer, options.hung_task_after)
        self.runs_in_process = isinstance(pool, solo.TaskPool | thread.TaskPool) or pool.is_green
        """Whether the pool calls `on_accepted` and then runs the task in the same thread."""
        self.gate = StartGate(consumer, self.runs_in_process)
        self.recent_runs: deque[tuple[RunId, EndState, str, bytes]] = deque(maxlen=RECENT_RUNS_MAX)
        """Outcomes, task IDs and records of recent runs that were acknowledged early. The broker
        considers a run lost if the worker was disconnected when it finished.
        """
        self.unstarted: list[Any] = []  #: requests of resumable tasks that may not have started
        self.untracked: set[str] = set()  #: the tasks that run as on a plain broker
        self.declined: set[str] = set()  #: the names of the tasks that it has returned
        self.has_connected = False
