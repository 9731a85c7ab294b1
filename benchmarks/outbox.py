"""`make bench-outbox`: measures the transactional outbox under a sustained load.

    python -m benchmarks.outbox [--per-second 500] [--seconds 20] [--tasks 1]

Several processes commit Django transactions on PostgreSQL at a fixed total rate. Each transaction
inserts an order and sends `--tasks` tasks to one local node, while a sweeper runs. A shorter run
without tasks comes first, to show the latency that the outbox adds. PostgreSQL has `fsync` off, and
the application has Celery's default settings and no workers.
"""

import argparse
import logging
import multiprocessing
import os
import statistics
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import django
from celery import Celery
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

from broker.client import Client
from broker.wire.deduplication import RELEASED_IDS, RELEASED_WINDOW_MS
from kombu_transport.outbox import outbox
from kombu_transport.outbox.relay import Relay
from kombu_transport.outbox.rows import TABLE_NAME
from kombu_transport.outbox.sweeper import Sweeper
from tests.kombu_transport.lifecycle.backends import postgresql
from tests.support.cluster import Cluster, eventually

PROCESSES = 8
BASELINE_S = 3
WARNINGS = BufferingHandler(1_000_000)
RELEASED: list[str] = []


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outbox", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--per-second", type=int, default=500, help="tasks per second")
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--tasks", type=int, default=1, help="tasks per transaction")
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-outbox-") as folder,
        postgresql(Path(folder)) as database,
        Cluster(Path(folder), nodes=1) as cluster,
    ):
        cluster.wait_ready()
        settings.configure(
            INSTALLED_APPS=["kombu_transport.outbox"], DATABASES={"default": database}
        )
        django.setup()
        call_command("migrate", verbosity=0)
        _execute("CREATE TABLE orders (id serial PRIMARY KEY)")
        connection.close()
        logging.getLogger("kombu_transport.outbox").addHandler(WARNINGS)
        _track_released_ids()
        _measure(cluster, given.per_second // given.tasks, given.seconds, given.tasks)


def _measure(cluster: Cluster, rate: int, seconds: int, tasks: int) -> None:
    sweeper, largest = Sweeper(Celery("shop", broker=cluster.url)), 0
    with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("fork")) as pool:

        def start(seconds: int, tasks: int) -> list[Any]:
            first = time.monotonic() + 1
            times = [first + each / rate for each in range(rate * seconds)]
            shares = [times[each::PROCESSES] for each in range(PROCESSES)]
            return [pool.submit(_commit, cluster.url, share, tasks) for share in shares]

        baseline = [each for run in start(BASELINE_S, 0) for each in run.result()[0]]
        threading.Thread(target=sweeper.run, daemon=True).start()
        began, runs = time.monotonic() + 1, start(seconds, tasks)
        while not all(run.done() for run in runs):
            largest = max(largest, _row_count())
            time.sleep(0.1)
        elapsed = time.monotonic() - began
    eventually(lambda: not _row_count(), 60, "the outbox to be empty")
    sweeper.stop()
    latencies = [each for run in runs for each in run.result()[0]]
    warnings = [each for run in runs for each in run.result()[1]] + _take_warnings()
    sent = len(latencies) * tasks
    with Client(cluster.url) as client:
        queued = client.declare_queue("celery", passive=True).messages
    print(f"committed {sent} tasks at {sent / elapsed:.0f} per second; {queued} are queued")
    rejections = sum("was rejected" in each for each in warnings)
    print(f"rejections: {rejections}; other warnings: {len(warnings) - rejections}")
    print(f"largest table: {largest} rows")
    for name, values in (("without tasks", baseline), ("with the outbox", latencies)):
        cuts = statistics.quantiles(values, n=100)
        print(f"transaction {name}: p50 {cuts[49] * 1000:.1f} ms, p99 {cuts[98] * 1000:.1f} ms")
    released = sum(run.result()[2] for run in runs) + len(RELEASED)
    print(
        f"deduplication IDs: {queued}, of which {queued - released} stay for a day; the others "
        f"were released, which levels off at {sent / elapsed * RELEASED_WINDOW_MS / 1000:.0f}"
    )
    print(f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


def _commit(url: str, times: list[float], tasks: int) -> tuple[list[float], list[str], int]:
    """Commit a transaction at each time, and return the durations, warnings and released IDs."""
    app, durations = Celery("shop", broker=url), []
    RELEASED.clear()
    for due in times:
        time.sleep(max(0.0, due - time.monotonic()))
        began = time.monotonic()
        if began > times[-1] + 1:  # the machine cannot sustain the rate
            break
        with transaction.atomic(), outbox():
            order = _execute("INSERT INTO orders DEFAULT VALUES RETURNING id")
            for _ in range(tasks):
                app.send_task("ship", [order])
        durations.append(time.monotonic() - began)
    return durations, _take_warnings(), len(RELEASED)


def _track_released_ids() -> None:
    """Record the IDs that publishers release, because a node does not report how many it tracks."""
    build_options = Relay._options

    def build_and_record(*arguments: Any) -> dict[str, Any]:
        options = build_options(*arguments)
        RELEASED.extend(options.get(RELEASED_IDS, ()))
        return options

    Relay._options = build_and_record


def _take_warnings() -> list[str]:
    messages = [record.getMessage() for record in WARNINGS.buffer]
    WARNINGS.flush()
    return messages


def _row_count() -> int:
    return _execute(f"SELECT count(*) FROM {TABLE_NAME}")


def _execute(statement: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


if __name__ == "__main__":
    main()
