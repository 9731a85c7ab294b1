"""The Celery application and the producer process of `benchmarks.production_load`.

This file is copied out of the checkout and uses only released names, so that it can run with any
version of RaftMQ. As a script, it reads one JSON line per load: for each thread, the times in
seconds at which to call `delay()`. It responds with a [start, duration] pair for each call.
"""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from celery import Celery
from celery.signals import worker_ready

from kombu_transport import safe_defaults

BROKER = "STEADY_BROKER_URL"
RESULTS = "STEADY_RESULTS_URL"
STARTS = "starts"
"""File in the working directory with a line per task: when it was sent, and when it started."""
THREADS = 4
TASK_S = 0.01
START_S = 120.0
"""Worker startup timeout. With RabbitMQ's quorum queues, it first declares 28 delay queues."""

app = Celery(
    "steady",
    broker=os.environ.get(BROKER, "memory://"),
    backend=os.environ.get(RESULTS),
    set_as_current=False,
)
safe_defaults(app)  # the other brokers get the same Celery settings, and publisher confirms
app.conf.task_default_queue = "bench-steady"
if os.environ.get(BROKER, "").startswith("amqp"):
    app.conf.task_default_queue_type = "quorum"


@app.task(name="steady.work", shared=False)
def work(sent: float) -> float:
    """Record the start on the monotonic clock, which all processes share, and then sleep."""
    started = time.monotonic()
    with Path(STARTS).open("a") as starts:
        starts.write(f"{sent!r} {started!r}\n")
    time.sleep(TASK_S)
    return sent


def _report_ready(**_: object) -> None:
    Path(f"ready-{os.getpid()}").touch()


if BROKER in os.environ:  # the signal is global, and the benchmark itself imports this module
    worker_ready.connect(_report_ready)


def _send(origin: float, arrivals: list[float]) -> list[tuple[float, float]]:
    calls = []
    for arrival in arrivals:
        time.sleep(max(0.0, origin + arrival - time.monotonic()))
        sent = time.monotonic()
        work.delay(sent)
        calls.append((sent, time.monotonic() - sent))
    return calls


def _check_round_trip() -> None:
    sent = time.monotonic()
    assert work.delay(sent).get(timeout=START_S) == sent


def main() -> None:
    """Check that results are stored, and then send each load that standard input describes."""
    _check_round_trip()
    with ExitStack() as stack:
        # The threads outlive a load, because Celery connects to the result backend per thread.
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(THREADS)]
        for line in sys.stdin:
            origin = time.monotonic()
            sending = [
                thread.submit(_send, origin, arrivals)
                for thread, arrivals in zip(threads, json.loads(line), strict=True)
            ]
            print(json.dumps([call for each in sending for call in each.result()]), flush=True)


if __name__ == "__main__":
    main()
