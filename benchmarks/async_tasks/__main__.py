"""`make bench NAME=async-tasks`: measures one worker process on tasks that await an HTTP server.

    python -m benchmarks.async_tasks --slots 200 --results stored
    python -m benchmarks.async_tasks --contenders raftmq --brokers raftmq-3 --other CHECKOUT
    python -m benchmarks.async_tasks --soak 100000

Each task makes one request, which takes 50 ms. For each measurement, a producer fills a new queue
and exits, and a new worker drains it. The HTTP server counts the tasks, without the first and the
last ones. The contenders alternate. All log warnings only, and use the same HTTP library. Redis
does not persist anything. Memory is the resident size of the process that runs the tasks.

Contenders:
    raftmq            `async_task` with `safe_defaults`, in Celery's threads pool
    redis             the same on Redis
    redis-defaults    likewise, with Celery's early acknowledgement and prefetch multiplier of 4
    asyncio-run       `asyncio.run()` in the same pool on Redis, with an HTTP client per task
    asyncio-run-defaults  likewise, with Celery's defaults
    dramatiq          async actors on Redis, with a thread per slot
    taskiq            Redis streams, with uvloop if it is installed

Dramatiq and Taskiq are optional: `.venv/bin/pip install dramatiq taskiq-redis`.
"""

import argparse
import sys
import tempfile
import uuid
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import blocks, peers
from benchmarks.async_tasks import processes
from benchmarks.async_tasks.processes import PACKAGE, HttpServer, celery_worker
from benchmarks.meter import Meter, process_cpu_s, resident_mb
from benchmarks.optimized_python import run_optimized
from benchmarks.peers import Peer
from benchmarks.production_load import count, parse_with_brokers, python_process, some_of

UNTIMED_PER_SLOT = 3
"""Tasks before and after the timed ones, so that all slots are busy and the queue is not empty."""


class Contender(NamedTuple):
    name: str
    application: str
    worker: Callable[[int], list[str]]  #: returns Python's arguments for a number of slots
    on_raftmq: bool = False
    package: str = "celery"
    style: str = ""  #: how Celery runs the coroutine
    safe: bool = False  #: whether Celery has `safe_defaults`


def _celery(style: str, *, safe: bool, on_raftmq: bool = False) -> Contender:
    name = f"`{style}`" if safe else f"`{style}`, Celery's defaults"
    worker = partial(celery_worker, "celery_app")
    return Contender(name, "celery_app", worker, on_raftmq, style=style, safe=safe)


def _dramatiq_worker(slots: int) -> list[str]:
    options = f"--processes 1 --threads {slots} --skip-logging"  # Python then logs warnings only
    return f"-m dramatiq {PACKAGE}.dramatiq_app {options}".split()


def _taskiq_worker(slots: int) -> list[str]:
    options = f"--workers 1 --max-async-tasks {slots} --max-prefetch {slots} --log-level WARNING"
    return f"-m taskiq worker {PACKAGE}.taskiq_app:broker {options}".split()


CONTENDERS = {
    "raftmq": _celery("async_task", safe=True, on_raftmq=True),
    "redis": _celery("async_task", safe=True),
    "redis-defaults": _celery("async_task", safe=False),
    "asyncio-run": _celery("asyncio.run()", safe=True),
    "asyncio-run-defaults": _celery("asyncio.run()", safe=False),
    "dramatiq": Contender("Dramatiq", "dramatiq_app", _dramatiq_worker, package="dramatiq"),
    "taskiq": Contender("Taskiq", "taskiq_app", _taskiq_worker, package="taskiq_redis"),
}


class Figures(NamedTuple):
    rate: float
    worker_ms: float  #: CPU time per task
    broker_ms: float
    memory_mb: float
    other_cores: float  #: the HTTP server and unrelated processes

    def cells(self) -> list[str]:
        return list(map(format, self, (",.0f", ".2f", ".2f", ".0f", ".2f")))


COLUMNS = "Tasks/s", "Worker CPU per task, ms", "Broker CPU per task, ms", "MiB", "Other cores"


def _settings(
    server: HttpServer, slots: int, tasks: int, given: argparse.Namespace
) -> dict[str, str]:
    return {
        "ASYNC_URL": server.url,
        "ASYNC_QUEUE": f"bench-{uuid.uuid4().hex}",
        "ASYNC_SLOTS": str(slots),
        "ASYNC_TASKS": str(tasks),
        "ASYNC_RESULTS": given.results,
        "ASYNC_CLIENT": given.client,
    }


def measure(
    contender: Contender, broker: Peer, server: HttpServer, slots: int, given: argparse.Namespace
) -> Figures:
    """Fill a queue, and drain it with a new worker."""
    untimed, log = UNTIMED_PER_SLOT * slots, given.folder / "worker.log"
    settings = _settings(server, slots, given.tasks + 2 * untimed, given)
    settings |= {"ASYNC_STYLE": contender.style, "ASYNC_SAFE": "1" if contender.safe else ""}
    processes.publish(broker, given.folder / "producer.log", contender.application, settings)
    server.reset()
    with python_process(broker, log, *contender.worker(slots), **settings) as worker:
        server.wait_for(untimed, worker, log)
        pids = processes.with_children(worker)
        with Meter(broker.target.pids) as meter:
            before = sum(map(process_cpu_s, pids))
            server.wait_for(untimed + given.tasks, worker, log)
            meter.more_client_cpu_s = worker_s = sum(map(process_cpu_s, pids)) - before
        memory = max(map(resident_mb, pids))
        server.wait_for(given.tasks + 2 * untimed, worker, log)
        worker.terminate()  # after a kill, the broker would have work during the next measurement
        worker.wait(processes.TIMEOUT_S)
    if "Traceback" in (output := log.read_text()):
        raise SystemExit(f"{contender.name} logged an error:\n{output[-5000:]}")
    worker_ms, broker_ms = (1e3 * each / given.tasks for each in (worker_s, meter.server_cpu_s))
    others = max(0.0, meter.other_cpu_s / meter.seconds)
    return Figures(given.tasks / meter.seconds, worker_ms, broker_ms, memory, others)


def compare(brokers: list[Peer], server: HttpServer, slots: int, given: argparse.Namespace) -> str:
    """Run the rounds, and return a table of medians with the first contender's relative rate."""
    entries = [
        (f"{contender.name} on {broker.name}", contender, broker)
        for contender in map(CONTENDERS.__getitem__, given.contenders)
        for broker in brokers
        if contender.on_raftmq == bool(broker.nodes)
    ]
    if not entries:
        raise SystemExit("None of --contenders is installed and runs on one of --brokers.")
    rounds: dict[str, list[Figures]] = {name: [] for name, _, _ in entries}
    for number in range(given.rounds):
        first = number % len(entries)
        for name, contender, broker in entries[first:] + entries[:first]:
            rounds[name].append(figures := measure(contender, broker, server, slots, given))
            print(f"{slots} slots, round {number + 1}: {name}:", *figures.cells(), flush=True)
    lines = [[f"{slots} slots", *COLUMNS, "First row's rate as a multiple (range)"]]
    for name, own in rounds.items():
        ratios = [a.rate / b.rate for a, b in zip(rounds[entries[0][0]], own, strict=True)]
        ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        lines.append([name, *Figures(*map(median, zip(*own, strict=True))).cells(), ratio])
    return blocks.markdown(lines)


def _counts(text: str) -> list[int]:
    return [count(each.strip()) for each in text.split(",")]


def arguments(words: list[str]) -> argparse.Namespace:
    """Return the options, without the contenders that are not installed."""
    parser = argparse.ArgumentParser(prog=f"python -m {PACKAGE}", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    add, default = parser.add_argument, "default: %(default)s"
    add("--contenders", type=some_of(CONTENDERS), default=list(CONTENDERS), help="default: all")
    add("--slots", type=_counts, default="200,500", help=default)
    add("--rounds", type=count, default=3, help=default)
    add("--tasks", type=count, default=4000, help=f"timed per round; {default}")
    add("--results", choices=("ignored", "stored"), default="ignored", help=default)
    add("--client", choices=("aiohttp", "httpx"), default="aiohttp", help=default)
    add("--soak", type=count, metavar="TASKS", help="run soak.py on the first broker and slots")
    given = parse_with_brokers(parser, words, ("raftmq-3", "redis"))
    if "rabbitmq" in given.brokers:
        parser.error("--brokers: no contender runs on rabbitmq")
    if given.soak and given.soak % 1000:
        parser.error("--soak: expected a multiple of 1000")
    for key in list(given.contenders):
        if not find_spec(package := CONTENDERS[key].package):
            print(f"Skipping {key}, which is not installed: .venv/bin/pip install {package}")
            given.contenders.remove(key)
    return given


def main() -> None:
    """Run the benchmark and print the results."""
    run_optimized()
    given = arguments(sys.argv[1:])
    peers.clean_up_on_sigterm()
    checkouts = {"": given.here} | ({" (other)": given.other} if given.other else {})
    with tempfile.TemporaryDirectory(prefix="raftmq-async-") as name:
        given.folder = Path(name)
        with (
            peers.running(given.folder, {}, 0, 0, given.brokers, checkouts) as brokers,
            processes.http_server(brokers[0], given.folder) as server,
        ):
            if given.soak:
                from benchmarks.async_tasks.soak import soak  # needs psycopg

                settings = _settings(server, given.slots[0], given.soak // 10, given)
                soak(brokers[0], server, given.folder, settings)
                return
            tables = [compare(brokers, server, slots, given) for slots in given.slots]
    print(f"\nOn {blocks.machine()}, with {given.client} and results {given.results}:")
    print("", *tables, sep="\n\n")


if __name__ == "__main__":
    main()
