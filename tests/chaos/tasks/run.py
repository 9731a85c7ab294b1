"""Runs workers of every pool under faults and checks that each task is finalized.

early acknowledgement   ran at most once: SUCCESS, or FAILURE with WorkerLostError
late acknowledgement    SUCCESS
chord                   the body ran, or failed because a header task failed
revoked                 REVOKED, and never ran
expired                 REVOKED, and never started after that
merged                  the final state of the call that it was merged into
history                 one final row per task, matching what the caller saw
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import random
import signal
import statistics
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
from amqp.exceptions import AMQPError
from billiard.exceptions import WorkerLostError
from celery import chord, states
from celery.exceptions import BackendError, ChordError, TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu.exceptions import KombuError

from broker.client import Client
from broker.errors import RaftMQError
from tests.chaos.faults import Faults
from tests.chaos.log import now_ms
from tests.chaos.report import counts
from tests.chaos.tasks import app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster
from tests.support.entry_points import entry_points_installed, python_path

POOLS = (("prefork", 2), ("solo", 1), ("threads", 3), ("gevent", 4))
SHARDS = 4
END_S = 35.0
"""Time allowed after the last fault, for the grace period and the remaining tasks."""
CHORD_SIZE = 3
RUN_S = 2.0
BUSY = 4
"""Average number of busy pool slots, out of ten, regardless of the send rate."""
CATCH_UP_S = 30.0
"""Maximum backlog, in seconds, that senders catch up on after an outage."""
SENDERS = 4
START_S = 10.0
"""Delay before the first kill, so that workers can start."""
KILL_EVERY_S = (2.0, 6.0)
REMARKS = STARTED_TWICE, FINISHED_LATE = "early, started twice", "lost, but finished by its worker"
"""Counters that the report lists with the final states, although they are not."""


@dataclass
class TaskReport:
    """The results of one run. The run passed if `violations` is empty."""

    seconds: float
    faults: Counter[str]
    ends: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    waited_s: float = 0.0  #: the longest time from a publish until its `get()` returned
    lost_s: list[float] = field(default_factory=list)
    """For each lost task that the caller waited for, seconds from start to notification."""

    def lines(self) -> list[str]:
        """Return the report as lines of text."""
        times = self.lost_s or [0.0]
        lost = f"median {statistics.median(times):.1f} s, max {max(times):.1f} s"
        return [
            f"{self.seconds:.0f} s of faults: {counts(self.faults)}",
            f"  outcomes    {counts(self.ends)}",
            f"  get()       waited {self.waited_s:.1f} s at most",
            f"  lost tasks  time from start to notification: {lost} ({len(self.lost_s)} timed)",
            f"  violations  {len(self.violations)}",
            *[f"    {violation}" for violation in self.violations[:50]],
        ]


class KillableWorker:
    """Adapts a worker to the process interface that `Faults` expects."""

    def __init__(self, worker: Worker, chance: random.Random) -> None:
        assert worker.process is not None
        self.pid, self._worker, self._chance = worker.process.pid, worker, chance

    def kill(self) -> None:
        """Send SIGKILL to a pool process, the parent process or the whole worker, at random."""
        children = psutil.Process(self.pid).children()
        what = self._chance.choice(("child", "parent", "all"))
        if what == "child" and children:
            self._chance.choice(children).kill()
        elif what == "parent":
            os.kill(self.pid, signal.SIGKILL)
        else:
            self._worker.kill()


class Workers:
    """One worker per pool type. Dead workers are replaced."""

    application = tasks.__name__

    def __init__(self, url: str, directory: Path, chance: random.Random) -> None:
        self._url, self._directory, self._chance = url, directory, chance
        self._count = self.kills = 0
        self._next_kill_s = time.monotonic() + START_S
        self.living: dict[str, Worker] = {}
        self.all: list[Worker] = []
        self.replace_dead()

    def environment(self) -> dict[str, str]:
        return python_path(self._directory / "installed")

    def queues(self, pool: str) -> str:
        return "chaos"

    def replace_dead(self) -> None:
        """Start a worker for each pool that has none."""
        for pool, size in POOLS:
            worker = self.living.get(pool)
            if worker is not None and worker.process is not None and worker.process.poll() is None:
                continue
            self._count += 1
            worker = Worker(
                self._url,
                self._directory,
                name=f"{pool}{self._count}",
                mingle=True,
                pool=pool,
                concurrency=size,
                queue=self.queues(pool),
                application=self.application,
                environment=self.environment(),
            )
            worker.start()
            self.living[pool] = worker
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


def run(directory: Path, *, seconds: float, per_s: float, seed: int) -> TaskReport:
    """Send about `per_s` tasks per second under faults, and return the report."""
    directory.mkdir(parents=True, exist_ok=True)
    chance, path = random.Random(seed), directory / "lines"
    with (
        Cluster(directory, shards=SHARDS) as cluster,
        entry_points_installed(directory / "here"),
        _application(cluster),
    ):
        cluster.wait_ready()
        workers = Workers(cluster.url, directory, chance)
        sent: list[SentTask] = []
        numbers = itertools.count()
        senders = [
            Sender(path, per_s, random.Random(f"{seed}/{n}"), sent, numbers) for n in range(SENDERS)
        ]
        try:
            faults = Faults(
                cluster, [1, 2, 3], "workers", workers.killable, chance, workers.kill_periodically
            )
            caller = Caller(sent)
            for thread in (*senders, caller):
                thread.start()
            faults.run(now_ms() + seconds * 1000)
            cluster.wait_ready(30)
            workers.replace_dead()
            for sender in senders:
                sender.end()
            faults.counts["workers killed"] += workers.kills
            report = TaskReport(seconds, faults.counts)
            caller.end()
            _judge(report, path, sent, _history(cluster.url, sent))
        finally:
            workers.end()
    return report


@contextlib.contextmanager
def _application(cluster: Cluster) -> Iterator[None]:
    app = tasks.app
    app.conf.update(broker_url=cluster.url, result_backend=cluster.url)
    app.__dict__.pop("amqp", None)  # its producers belong to the cluster of an earlier run
    app._pool, app._backend_cache = None, None
    yield
    app.backend.client.close()
    app._pool, app._backend_cache = None, None


@dataclass
class SentTask:
    """A task or chord that the broker confirmed, and the outcome that its caller saw."""

    id: str
    kind: str  #: early, late or chord
    number: int = -1
    fate: str = ""  #: expires, revoked or merged; empty if the task should run
    at_s: float = field(default_factory=time.time)
    end: str = "none"  #: SUCCESS, or the name of the error
    value: Any = None
    heard_s: float = 0.0  #: when `get()` returned
    had_waited: bool = False  #: `get()` was called before the task finished
    first: SentTask | None = None  #: the call that this one was merged into


class Sender(threading.Thread):
    """A thread that sends tasks and records the confirmed ones."""

    def __init__(
        self,
        path: Path,
        per_s: float,
        chance: random.Random,
        sent: list[SentTask],
        numbers: Iterator[int],
    ) -> None:
        """`per_s` is the total rate of all senders, which share `sent` and `numbers`."""
        super().__init__(daemon=True)
        self.sent, self._numbers = sent, numbers
        self._path, self._per_s, self._chance = path, per_s, chance
        self._number = 0
        self._ends = threading.Event()

    def run(self) -> None:
        due = time.monotonic()
        while not self._ends.wait(max(0.0, due - time.monotonic())):
            before = self._number
            with contextlib.suppress(KombuError, AMQPError, OSError):  # while no node responds
                self._send()
            due = (
                max(due, time.monotonic() - CATCH_UP_S)
                + (self._number - before) * SENDERS / self._per_s
            )

    def end(self) -> None:
        """Stop sending and wait for the thread to exit."""
        self._ends.set()
        self.join(60)

    def _send(self) -> None:
        """Send a task. Occasionally send a chord or a task that will not run."""
        luck = self._chance.random()
        if luck < 0.1:
            made = [self._task() for _ in range(CHORD_SIZE)]
            body = chord([part for part, _ in made], tasks.total.s())()
            self.sent += [*(sent for _, sent in made), SentTask(body.id, "chord")]
            return
        task, sent = self._task()
        if luck < 0.12:
            sent.fate = "expires"
            task.set(expiration=0.001)
        elif luck < 0.13:
            sent.fate = "revoked"
            task.set(countdown=3600)
        elif luck < 0.16:
            task.set(headers={"x-deduplication-id": sent.id})
        result = task.delay()
        if sent.fate == "revoked":
            result.revoke()
        self.sent.append(sent)
        if "headers" in task.options:
            second, merged = self._task()
            merged.fate, merged.first = "merged", sent
            second.apply_async(headers={"x-deduplication-id": sent.id})
            self.sent.append(merged)

    def _task(self) -> tuple[Any, SentTask]:
        number, self._number = next(self._numbers), self._number + 1
        kind, id = self._chance.choice(("early", "late")), str(uuid.uuid4())
        seconds = self._chance.uniform(0, min(RUN_S, 2 * BUSY / self._per_s))
        task = getattr(tasks, kind).s(str(self._path), number, seconds).set(task_id=id)
        return task, SentTask(id, kind, number)


class Caller(threading.Thread):
    """A thread that calls `get()` on each task in order, as a real caller would."""

    def __init__(self, sent: list[SentTask]) -> None:
        super().__init__(daemon=True)
        self._sent, self._deadline = sent, math.inf

    def run(self) -> None:
        at = 0
        while at < len(self._sent) or self._deadline == math.inf:
            if at == len(self._sent):
                time.sleep(0.01)
            elif self._get(self._sent[at]) or time.monotonic() > self._deadline:
                at += 1

    def end(self) -> None:
        """Wait for the results of all sent tasks, with a timeout."""
        self._deadline = time.monotonic() + END_S
        self.join()

    def _get(self, sent: SentTask) -> bool:
        try:
            result = tasks.app.AsyncResult(sent.id)
            sent.had_waited |= not result.ready()
            value = result.get(
                timeout=0.1 if time.monotonic() > self._deadline else 1, propagate=False
            )
        except (
            CeleryTimeoutError,
            BackendError,
            KombuError,
            RaftMQError,
            OSError,
        ):  # all nodes may be down
            return False
        sent.end = type(value).__name__ if isinstance(value, Exception) else str(states.SUCCESS)
        sent.value, sent.heard_s = value, time.time()
        if time.monotonic() < self._deadline < math.inf:  # the workers may have a backlog
            self._deadline = max(self._deadline, time.monotonic() + END_S)
        return True


_LOST, _REVOKED = WorkerLostError.__name__, TaskRevokedError.__name__
_IN_HISTORY = {states.SUCCESS: "success", _LOST: "lost", _REVOKED: "revoked"}
_NOT_FINAL = {"retry", "crashed"}


def _judge(
    report: TaskReport, path: Path, sent: list[SentTask], rows: dict[str, list[str]]
) -> None:
    """Compare the callers' results with the tasks' own output and the task history."""
    lines = lines_of(path)
    begun = Counter(int(number) for number, word, _ in lines if word == "begins")
    begun_s = {int(number): float(at) for number, word, at in lines if word == "begins"}
    ended = {int(number) for number, word, _ in lines if word == "ends"}
    for one in sent:
        what = " ".join(filter(None, (one.kind, one.fate, one.end)))
        report.ends[what] += 1
        name = f"{one.kind} {one.number} ({one.id})"
        if one.end not in _allowed(one):
            report.violations.append(f"{name}: {what}")
        if one.had_waited and one.heard_s:
            report.waited_s = max(report.waited_s, one.heard_s - one.at_s)
            if one.end == _LOST and one.number in begun_s:
                report.lost_s.append(one.heard_s - begun_s[one.number])
        if one.kind == "chord":
            continue
        ran = (one.first or one).number
        if one.end == states.SUCCESS and (ran not in ended or one.value != ran):
            report.violations.append(f"{name} has the result {one.value}, which no run returned")
        # A task that is delivered in time can start, lose its worker, and expire when requeued.
        lost_worker = one.number not in ended or "crashed" in rows.get(one.id, ())
        was_requeued = (
            one.fate == "expires" and lost_worker and begun_s.get(one.number, 0) < one.heard_s
        )
        if begun[one.number] > was_requeued and (one.first or one.end == _REVOKED):
            report.violations.append(f"{name} has run, and is {what}")
        # The worker crashed before the cluster recorded that the task had started.
        report.ends[STARTED_TWICE] += one.kind == "early" and begun[one.number] > 1
        said = [state for state in rows.get(one.id, ()) if state not in _NOT_FINAL]
        if (one.end, said) == (states.SUCCESS, ["lost"]):
            report.ends[FINISHED_LATE] += 1
        elif said != ["merged" if one.first else _IN_HISTORY.get(one.end)]:
            report.violations.append(f"{name} is {what}, but the history has {said}")


def _allowed(one: SentTask) -> set[str]:
    """Return the outcomes that are allowed for a task."""
    if one.kind == "chord":
        return {states.SUCCESS, ChordError.__name__}
    if one.first is not None:
        return _allowed(one.first)
    if one.fate == "revoked":
        return {_REVOKED}
    lost = [_LOST] if one.kind == "early" else []
    return {states.SUCCESS, *lost, *([_REVOKED] if one.fate else [])}


def states_in_history(client: Client) -> dict[str, list[str]]:
    """Return the states of each task's runs, by task ID."""
    rows: dict[str, list[str]] = {}
    page = None
    while page is None or page.next is not None:
        page = client.tasks.history(after=page and page.next, limit=1000)
        for each in page.runs:
            rows.setdefault(each.task_id, []).append(each.state)
    return rows


def _history(url: str, sent: list[SentTask]) -> dict[str, list[str]]:
    """Return the states of each task's runs, waiting for records that lag the result."""
    deadline = time.monotonic() + END_S
    with Client(url) as client:
        while True:
            rows = states_in_history(client)
            ids = (one.id for one in sent if one.kind != "chord")
            if all({*rows.get(id, ())} - _NOT_FINAL for id in ids) or time.monotonic() > deadline:
                return rows
            time.sleep(1)
