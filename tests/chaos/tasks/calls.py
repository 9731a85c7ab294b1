"""The application's side of a run: threads that send tasks, and one that waits for them."""

import contextlib
import itertools
import math
import random
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from amqp.exceptions import AMQPError
from celery import Celery, chord, group, states
from celery.backends.base import DisabledBackend
from celery.exceptions import BackendError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu.exceptions import KombuError

from broker.errors import RaftMQError
from tests.chaos.tasks.app import EARLY, KINDS
from tests.chaos.tasks.judge import CHORD, SentTask

CHORD_SIZE = 3
BURST = 200
"""Enough instant tasks for a worker to mark some ahead, and for a fault to land among them."""
RUN_S = 2.0
BUSY = 4
"""Average number of busy pool slots, regardless of the send rate."""
CATCH_UP_S = 30.0
"""Maximum backlog, in seconds, that senders catch up on after an outage."""
SENDERS = 4
OUTAGE = (KombuError, AMQPError, BackendError, RaftMQError, OSError)


def has_backend(app: Celery) -> bool:
    return not isinstance(app.backend, DisabledBackend)


def outcome_of(value: Any) -> str:
    return type(value).__name__ if isinstance(value, Exception) else str(states.SUCCESS)


class Senders:
    """Sends about `per_s` tasks per second from several threads."""

    def __init__(self, app: Celery, path: Path, per_s: float, seed: int) -> None:
        self.confirmed: list[SentTask] = []
        self.all: list[SentTask] = []
        self._app, self._path, self._per_s = app, path, per_s
        self._numbers, self._ends = itertools.count(), threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=[random.Random(f"{seed}/{n}")], daemon=True)
            for n in range(SENDERS)
        ]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        self._ends.set()
        for thread in self._threads:
            thread.join(120)

    def send_burst(self) -> None:
        """Send early-acknowledged tasks that return immediately, without waiting for that."""

        def send() -> None:
            parts, sent = zip(*(self._task(EARLY, 0) for _ in range(BURST)), strict=True)
            with contextlib.suppress(*OUTAGE):
                group(parts, app=self._app).delay()
                self._confirm(*sent)

        self._threads.append(thread := threading.Thread(target=send, daemon=True))
        thread.start()

    def _run(self, source: random.Random) -> None:
        due, interval_s = time.monotonic(), SENDERS / self._per_s
        while not self._ends.wait(max(0.0, due - time.monotonic())):
            count = 1
            with contextlib.suppress(*OUTAGE):  # while no node responds
                count = self._send(source)
            due = max(due, time.monotonic() - CATCH_UP_S) + count * interval_s

    def _send(self, source: random.Random) -> int:
        """Send a task, or occasionally a chord or a task that will not run. Return how many."""
        luck, tasks = source.random(), self._random_tasks(source)
        if luck < 0.1 and has_backend(self._app):
            parts, sent = zip(*itertools.islice(tasks, CHORD_SIZE), strict=True)
            body = chord(parts, self._app.signature("total"), app=self._app)()
            self._confirm(*sent, SentTask(body.id, CHORD))
            return CHORD_SIZE
        task, sent = next(tasks)
        if 0.1 < luck < 0.12:
            sent.fate = "expires"
            task.set(expiration=0.001)
        elif 0.12 < luck < 0.13:
            sent.fate = "revoked"
            task.set(countdown=3600)
        elif 0.13 < luck < 0.16:
            task.set(headers={"x-deduplication-id": sent.id})
        result = task.delay()
        if sent.fate == "revoked":
            result.revoke()
        self._confirm(sent)
        if "headers" in task.options:
            second, merged = next(tasks)
            merged.fate, merged.first = "merged", sent
            second.apply_async(headers={"x-deduplication-id": sent.id})
            self._confirm(merged)
        return 1

    def _confirm(self, *sent: SentTask) -> None:
        for each in sent:
            each.is_confirmed = True
        self.all += [each for each in sent if each.kind == CHORD]
        self.confirmed += sent

    def _random_tasks(self, source: random.Random) -> Iterator[tuple[Any, SentTask]]:
        while True:
            seconds = source.uniform(0, min(RUN_S, 2 * BUSY / self._per_s))
            yield self._task(source.choice((EARLY, *KINDS)), seconds)

    def _task(self, kind: str, seconds: float) -> tuple[Any, SentTask]:
        self.all.append(sent := SentTask(str(uuid.uuid4()), kind, next(self._numbers)))
        task = self._app.signature(kind, (str(self._path), sent.number, seconds))
        return task.set(task_id=sent.id), sent


class Caller(threading.Thread):
    """A thread that calls `get()` on each task in order, as a real caller would."""

    def __init__(self, app: Celery, sent: list[SentTask], patience_s: float) -> None:
        super().__init__(daemon=True)
        self._app, self._sent, self._patience_s, self._deadline = app, sent, patience_s, math.inf

    def run(self) -> None:
        at = 0
        while has_backend(self._app) and (at < len(self._sent) or self._deadline == math.inf):
            if at == len(self._sent):
                time.sleep(0.01)
            elif self._get(self._sent[at]) or time.monotonic() > self._deadline:
                at += 1

    def end(self) -> None:
        """Wait for the results of all sent tasks, with a timeout."""
        self._deadline = time.monotonic() + self._patience_s
        self.join()

    def _get(self, sent: SentTask) -> bool:
        try:
            result = self._app.AsyncResult(sent.id)
            sent.had_waited |= not result.ready()
            value = result.get(
                timeout=0.1 if time.monotonic() > self._deadline else 1, propagate=False
            )
        except (CeleryTimeoutError, *OUTAGE):  # all nodes may be down
            return False
        sent.end, sent.value, sent.heard_s = outcome_of(value), value, time.time()
        if time.monotonic() < self._deadline < math.inf:  # the workers may have a backlog
            self._deadline = max(self._deadline, time.monotonic() + self._patience_s)
        return True
