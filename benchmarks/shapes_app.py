"""The workloads of `benchmarks.shapes`, with their Celery application and client process.

This file is copied out of the checkout, so that it can run with any version of RaftMQ. As a script,
it reads a shape's name per line, runs that shape's next phase, and responds with the seconds taken.
"""

import fcntl
import gc
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from celery import Celery, chain, chord, group
from celery.signals import worker_ready

from raftmq import safe_defaults

CELERY_DEFAULTS = "SHAPES_CELERY_DEFAULTS"
"""The environment variable that omits `safe_defaults`."""
PROCESSES = 2
TASK_S = 0.01
LIGHT_RATE = 20
NO_WORKER = "no-worker"
RUNS = Path("runs")
"""Grows by a byte per task, so that the client can wait without loading the broker."""
BARRIER = Path("barrier")

Phases = Iterator[None]
"""A generator that yields before and after its timed phase."""

app = Celery(
    "shapes",
    broker=os.environ.get("STEADY_BROKER_URL", "memory://"),
    backend=os.environ.get("STEADY_RESULTS_URL"),
    set_as_current=False,
)
ON_POSTGRESQL = app.conf.broker_url.startswith("pgmq")
POLL_S = 0.005
WAIT_S = POLL_S if ON_POSTGRESQL else 0.5
"""The `interval` of `get()`. Only the database backend polls."""
POSTGRESQL_SETTINGS = {
    "broker_transport_options": {
        "init_extension": False,
        "wait_time_seconds": 0,
        "polling_interval": POLL_S,
        "use_notify": True,
        "notify_throttle_interval_ms": 0,
    },
    "worker_enable_remote_control": False,  # PGMQ rejects the long name of a reply queue
    "result_chord_retry_interval": 0.1,
    "database_engine_options": {"pool_pre_ping": False},
}
"""Added to Celery's defaults. Late acknowledgement, long polling and more prefetch were slower."""


def _run(seconds: float, _argument: str = "") -> None:
    time.sleep(seconds)
    with RUNS.open("ab") as runs:
        runs.write(b"x")


plain = app.task(_run, name="plain", shared=False)
with_started = app.task(_run, name="with_started", shared=False, track_started=True)
with_handler = app.task(_run, name="with_handler", shared=False, after_return=lambda *_: None)


@app.task(name="empty", shared=False)
def empty(*_: object) -> int:
    return 0


@app.task(name="occupy", shared=False)
def occupy() -> None:
    _run(0)
    with BARRIER.open() as barrier:
        fcntl.flock(barrier, fcntl.LOCK_SH)


@app.task(name="report", shared=False, bind=True)
def report(self: Any, updates: int) -> None:
    for done in range(updates):
        self.update_state(state="PROGRESS", meta={"done": done})


def _wait_for_runs(count: int) -> None:
    while RUNS.stat().st_size < count:  # the benchmark enforces the timeout
        time.sleep(TASK_S / 2)


def _backlog(
    count: int,
    task: Any = plain,
    seconds: Sequence[float] = (TASK_S,),
    size: int = 0,
    **options: Any,
) -> Phases:
    with BARRIER.open("w") as barrier:
        fcntl.flock(barrier, fcntl.LOCK_EX)
        for occupied in range(PROCESSES):
            occupy.delay()
            _wait_for_runs(occupied + 1)
        calls = [task.s(seconds[n % len(seconds)], _random_text(size)) for n in range(count)]
        group(calls).apply_async(**options)
        yield
    _wait_for_runs(PROCESSES + count)
    yield


def _random_text(size: int) -> str:
    return secrets.token_urlsafe(size)[:size]


def _backlog_with_events(count: int) -> Phases:
    assert app.control.enable_events(reply=True, limit=1, timeout=30)
    yield from _backlog(count)
    assert app.control.disable_events(reply=True, limit=1, timeout=30)


def _workflow(build: Callable[[list[Any]], Any], count: int) -> Phases:
    yield
    build([empty.s() for _ in range(count)]).delay().get(interval=WAIT_S)
    yield


def _progress(count: int) -> Phases:
    yield
    report.delay(count).get(interval=WAIT_S)
    yield


def _forget(count: int) -> Phases:
    results = group([empty.s() for _ in range(count)]).delay()
    results.get(interval=WAIT_S)
    yield
    results.forget()
    yield


def _publishes(count: int) -> Phases:
    send = partial(empty.apply_async, queue=NO_WORKER)
    send()  # declares the queue
    yield
    for _ in range(count):
        send()
    yield


def _round_trips(count: int, size: int = 0) -> Phases:
    arguments = [_random_text(size) for _ in range(count)]
    yield
    for argument in arguments:
        empty.delay(argument).get(interval=WAIT_S)
    yield


def _polls(count: int) -> Phases:
    result = empty.apply_async(queue=NO_WORKER)
    yield
    assert not any(result.ready() for _ in range(count))
    yield


def _light_load(count: int) -> Phases:
    yield
    start = time.monotonic()
    for sent in range(1, count + 1):
        plain.delay(TASK_S)
        time.sleep(max(0.0, start + sent / LIGHT_RATE - time.monotonic()))
    _wait_for_runs(count)
    yield


class Shape(NamedTuple):
    title: str
    units: int  #: the tasks or calls in a round
    phases: Callable[[int], Phases]
    is_paced: bool = False  #: its time is fixed, so only RaftMQ's counters are of interest
    needs_control: bool = False  #: it cannot run on PostgreSQL


SHAPES = {
    "drain-10ms": Shape("Backlog of 10 ms tasks", 120, _backlog),
    "drain-mixed": Shape(
        "Backlog in which every tenth task takes 100 ms",
        100,
        partial(_backlog, seconds=[0.1] + 9 * [TASK_S]),
    ),
    "drain-priority": Shape("Backlog with a priority", 120, partial(_backlog, priority=5)),
    "drain-20kb": Shape("Backlog with 20 kB arguments", 120, partial(_backlog, size=20_000)),
    "track-started": Shape(
        "Backlog with `track_started`", 120, partial(_backlog, task=with_started)
    ),
    "task-events": Shape("Backlog with task events", 120, _backlog_with_events, needs_control=True),
    "after-return": Shape("Backlog with `after_return`", 120, partial(_backlog, task=with_handler)),
    "update-state": Shape("`update_state()` in a loop", 400, _progress),
    "forget-group": Shape("`forget()` of a group of 200", 200, _forget),
    "group-1000": Shape("Group of 1,000", 1000, partial(_workflow, group)),
    "chord-1000": Shape(
        "Chord of 1,000", 1000, partial(_workflow, lambda header: chord(header, empty.s()))
    ),
    "chain-50": Shape("Chain of 50", 50, partial(_workflow, chain)),
    "delay-loop": Shape("`delay()` in a loop", 150, _publishes),
    "round-trip": Shape("`delay().get()`", 60, _round_trips),
    "large-argument": Shape(
        "`delay().get()` with a 1 MB argument", 6, partial(_round_trips, size=1_000_000)
    ),
    "poll-state": Shape("Polling a task's state", 300, _polls),
    "light-load": Shape(f"{LIGHT_RATE} tasks per second", 50, _light_load, is_paced=True),
}


def _release_results() -> None:
    """Have Redis's client unsubscribe and read its pending messages before the next shape."""
    gc.collect()
    empty.delay().get(interval=WAIT_S)


def main() -> None:
    """Run the phases that standard input requests."""
    if ON_POSTGRESQL:  # otherwise only a forked process keeps its database connection
        app.backend.session_manager.forked = True
    phases = None
    for name in map(str.strip, sys.stdin):
        if phases is None:
            RUNS.write_bytes(b"")
            phases = SHAPES[name].phases(SHAPES[name].units)
        start = time.perf_counter()
        try:
            next(phases)
        except StopIteration:
            phases = None
            _release_results()
        print(time.perf_counter() - start, flush=True)


if "BUSY_WORKLOAD" in os.environ:  # signals are global, and the benchmark imports this module
    app.set_default()
    worker_ready.connect(lambda **_: Path(f"ready-{os.getpid()}").touch(), weak=False)
    if ON_POSTGRESQL:
        app.conf.update(POSTGRESQL_SETTINGS)
    elif CELERY_DEFAULTS not in os.environ:
        safe_defaults(app)
if __name__ == "__main__":
    main()
