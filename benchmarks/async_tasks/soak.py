"""Checks that a worker's memory, threads, files and database connections stay level.

One worker with `safe_defaults` runs the tasks of `soak_app` and stores their results. Of every 100,
two fail, two retry, and one reaches its soft time limit during a query. The tasks are published in
tenths, and the worker is sampled when it has finished each.

glibc caches up to 240 KiB of freed memory per thread, and 200 threads fill those caches slowly.
That would hide a leak, so they are off unless GLIBC_TUNABLES is set, even to an empty string.
"""

import os
from pathlib import Path
from typing import NamedTuple

import psycopg

from benchmarks.async_tasks import processes
from benchmarks.async_tasks.processes import HttpServer
from benchmarks.meter import resident_mb
from benchmarks.peers import Peer
from benchmarks.production_load import python_process
from tests.kombu_transport.lifecycle.backends import postgresql
from tests.support.cluster import eventually

GROWTH_MAX = 1.05
"""Limit on each figure's peak in the last three tenths, relative to its peak before."""


class Usage(NamedTuple):
    memory_mb: float
    threads: int
    descriptors: int
    connections: int


def _usage(pid: int, database: str) -> Usage:
    others = "backend_type = 'client backend' AND pid != pg_backend_pid()"
    with psycopg.connect(database) as connection:
        rows = connection.execute(f"SELECT pid FROM pg_stat_activity WHERE {others}").fetchall()
    threads, descriptors = (len(os.listdir(f"/proc/{pid}/{each}")) for each in ("task", "fd"))
    return Usage(round(resident_mb(pid), 1), threads, descriptors, len(rows))


def _wait_for_failures(log: Path, tasks: int) -> None:
    def has_logged_all() -> bool:
        return log.read_text().count("raised unexpected") >= tasks * 3 // 100

    eventually(has_logged_all, 60, "the planned failures")


def soak(broker: Peer, server: HttpServer, folder: Path, settings: dict[str, str]) -> None:
    """Run `ASYNC_TASKS` tasks ten times, and exit with an error if the worker's usage grows."""
    tenth, log, samples = int(settings["ASYNC_TASKS"]), folder / "worker.log", []
    command = processes.celery_worker("soak_app", int(settings["ASYNC_SLOTS"]))
    with postgresql(folder) as entry:
        database = "postgresql://{USER}@{HOST}:{PORT}/{NAME}".format_map(entry)
        settings = {**settings, "ASYNC_DATABASE": database}
        with python_process(broker, log, *command, **settings) as worker:
            for done in range(tenth, 11 * tenth, tenth):
                processes.publish(broker, folder / "producer.log", "soak_app", settings)
                server.wait_for(done, worker, log)
                _wait_for_failures(log, done)
                samples.append(_usage(worker.pid, database))
                print(f"{done:>9,} tasks: {samples[-1]}", flush=True)
    for error in ("ValueError", "SoftTimeLimitExceeded", ""):
        print(f"{error or 'All'} failures:", log.read_text().count(f"raised unexpected: {error}"))
    for name, values in zip(Usage._fields, zip(*samples, strict=True), strict=True):
        if max(values[-3:]) > GROWTH_MAX * max(values[:-3]):
            raise SystemExit(f"Not level: {name}")
