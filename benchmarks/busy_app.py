"""The Celery application and the producer process of `benchmarks.busy_worker`.

This file is copied out of the checkout, so that it can run with any version of RaftMQ. As a script,
it reads a number of tasks per line, publishes them, and responds with the time when it finished.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path

from celery import Celery, chain
from celery.signals import worker_process_init, worker_ready
from kombu import Exchange, Queue

from raftmq import safe_defaults

RUNS = "runs"
"""File in the working directory with a line per task: its process ID, start and end."""
TASK_S = 0.01
CHAIN_STEPS = 4
FAIRNESS_KEYS = 10
THREADS = 8
"""Enough publishers to outrun the worker even if every confirm is slow."""

WORKLOAD = os.environ.get("BUSY_WORKLOAD", "")
BROKER = os.environ.get("STEADY_BROKER_URL", "memory://")
QUEUES = [f"busy-{WORKLOAD}-{number}" for number in range(2 if WORKLOAD == "two-queues" else 1)]

app = Celery(
    "busy", broker=BROKER, backend=os.environ.get("STEADY_RESULTS_URL"), set_as_current=False
)


@app.task(name="busy.work", shared=False)
def work(number: int) -> int:
    """Sleep, and record the run on the monotonic clock, which all processes share."""
    started = time.monotonic()
    time.sleep(TASK_S)
    with Path(RUNS).open("a") as runs:
        runs.write(f"{os.getpid()} {started!r} {time.monotonic()!r}\n")
    return number


def _start_sentry() -> None:
    """Trace every task, and discard the events."""
    sentry = import_module("sentry_sdk")
    discarding = type("Discarding", (sentry.Transport,), {"capture_envelope": lambda *_: None})
    sentry.init(
        "http://key@127.0.0.1/1", transport=discarding, traces_sample_rate=1.0, spotlight=False
    )


def _start_opentelemetry(**_: object) -> None:
    """Trace every task, without an exporter."""
    provider = import_module("opentelemetry.sdk.trace").TracerProvider()
    import_module("opentelemetry.trace").set_tracer_provider(provider)
    import_module("opentelemetry.instrumentation.celery").CeleryInstrumentor().instrument()


def _report_ready(**_: object) -> None:
    Path(f"ready-{os.getpid()}").touch()


def _configure() -> None:
    safe_defaults(app)  # the other brokers get the same Celery settings, and publisher confirms
    arguments = {"x-queue-type": "quorum"} if BROKER.startswith("amqp") else None
    app.conf.update(
        task_queues=[
            Queue(name, Exchange(name), name, queue_arguments=arguments) for name in QUEUES
        ],
        task_default_queue=QUEUES[0],
        broker_connection_retry_on_startup=True,
        # On RabbitMQ, Celery declares 28 delay queues. They are unused, and slow to replicate.
        broker_native_delayed_delivery_queue_type="classic",
    )
    worker_ready.connect(_report_ready)
    if WORKLOAD == "sentry":
        _start_sentry()
    elif WORKLOAD == "opentelemetry":
        worker_process_init.connect(_start_opentelemetry)


def _send(number: int, tasks: int) -> None:
    if WORKLOAD == "fairness":
        work.apply_async((number,), headers={"x-key": f"tenant-{number % FAIRNESS_KEYS}"})
    elif WORKLOAD != "chains":
        work.apply_async((number,), queue=QUEUES[number % len(QUEUES)])
    elif number % CHAIN_STEPS == 0:
        steps = min(CHAIN_STEPS, tasks - number)
        chain(*(work.s() for _ in range(steps))).delay(number)


def main() -> None:
    """Check that results are stored, and then publish each backlog that standard input requests."""
    if WORKLOAD == "opentelemetry":
        _start_opentelemetry()
    assert work.delay(7).get() == 7
    with ThreadPoolExecutor(THREADS) as threads:
        for tasks in map(int, sys.stdin):
            list(threads.map(_send, range(tasks), [tasks] * tasks))
            print(time.monotonic(), flush=True)


if WORKLOAD:  # signals are global, and the benchmark itself imports this module
    _configure()
if __name__ == "__main__":
    main()
