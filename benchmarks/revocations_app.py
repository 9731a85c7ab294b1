"""The Celery application and the client process of `benchmarks.revocations`.

This file is copied out of the checkout, so that it can run with any version of RaftMQ. As a script,
it reads a case and a number of tasks per line, and responds to that and the next line with a time.
"""

import fcntl
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from celery import Celery, chain, chord, group, uuid
from celery.signals import task_revoked, worker_ready

from raftmq import Client, safe_defaults

PROCESSES = 2
BARRIER, RUNS, REVOKED = map(Path, ("barrier", "runs", "revoked"))

app = Celery(
    "revocations",
    broker=os.environ.get("STEADY_BROKER_URL", "memory://"),
    backend=os.environ.get("STEADY_RESULTS_URL"),
    set_as_current=False,
)


def _count(file: Path) -> None:
    with file.open("ab") as opened:
        opened.write(b"x")


def _wait_for(file: Path, count: int) -> None:
    while file.stat().st_size < count:  # the benchmark enforces the timeout
        time.sleep(0.005)


@app.task(name="run", shared=False)
def run(*_: object) -> None:
    _count(RUNS)
    with BARRIER.open() as barrier:
        fcntl.flock(barrier, fcntl.LOCK_SH)


@app.task(name="fail", shared=False)
def fail() -> None:
    raise ValueError


def _as_operator(ids: list[str]) -> None:
    with Client(app.conf.broker_url) as client:
        client.revoke_tasks(ids)


def _send_group(count: int) -> list[str]:
    return [each.id for each in group(run.s() for _ in range(count)).delay()]


def _send_chord(count: int) -> list[str]:
    return [each.id for each in chord([run.s() for _ in range(count)], run.s()).delay().parent]


def _send_chain(count: int) -> list[str]:
    ids = [uuid() for _ in range(count)]
    chain(fail.s(), *(run.s().set(task_id=id) for id in ids)).delay()
    return ids


Case = tuple[Callable[[int], list[str]], Callable[[list[str]], object] | None]
CASES: dict[str, Case] = {
    "list": (_send_group, lambda ids: app.control.revoke(ids)),
    "operator": (_send_group, _as_operator),
    "chord": (_send_chord, _as_operator),
    "chain": (_send_chain, None),
}


def _measure(case: str, count: int) -> Iterator[float]:
    """Yield the seconds until a new task has started, and then until all others are final."""
    send, revoke = CASES[case]
    RUNS.write_bytes(b"")
    REVOKED.write_bytes(b"")
    with BARRIER.open("w") as barrier:
        fcntl.flock(barrier, fcntl.LOCK_EX)
        for occupied in range(PROCESSES):
            run.delay()
            _wait_for(RUNS, occupied + 1)
        app.control.ping(limit=1)
        ids = send(count)
        if revoke is not None:
            revoke(ids)
    start = time.perf_counter()
    run.delay()
    _wait_for(RUNS, PROCESSES + 1)
    waited = time.perf_counter() - start
    if revoke is None:
        app.ResultSet([app.AsyncResult(id) for id in ids]).join_native(propagate=False)
    else:
        _wait_for(REVOKED, count)
    finished = time.perf_counter() - start
    yield from (waited, finished)


def main() -> None:
    """Run the cases that standard input requests."""
    for case, count in map(str.split, sys.stdin):
        waited, finished = _measure(case, int(count))
        print(waited, flush=True)
        sys.stdin.readline()
        print(finished, flush=True)


def _on_revoked(**_: Any) -> None:
    _count(REVOKED)


if "BUSY_WORKLOAD" in os.environ:  # signals are global, and the benchmark imports this module
    app.set_default()
    worker_ready.connect(lambda **_: Path(f"ready-{os.getpid()}").touch(), weak=False)
    task_revoked.connect(_on_revoked)
    safe_defaults(app)
if __name__ == "__main__":
    main()
