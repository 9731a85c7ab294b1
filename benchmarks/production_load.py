"""Measures Celery under steady load, where tasks arrive one at a time at mostly idle workers.

    python -m benchmarks.production_load --brokers raftmq-3,rabbitmq --rates 20 --rounds 2
    python -m benchmarks.production_load --brokers raftmq-3 --other CHECKOUT

Four threads call `delay()` at random times. Two prefork workers with four processes each, late
acknowledgement and a prefetch multiplier of 1 run a 10 ms task and store its result. The brokers
alternate, and get the same arrival times. This command only prints the figures and their ratios;
`make bench-report ONLY=steady` writes them to the documentation.

The time to start is counted from the call of `delay()`. Server CPU covers all nodes, and the Redis
that stores RabbitMQ's results. Idle usage, measured with the workers connected, is subtracted from
the CPU time per task. RabbitMQ uses a quorum queue and publisher confirms.

With --other, each selected RaftMQ cluster also runs with the nodes, workers and producer of
another checkout.
"""

import argparse
import json
import math
import os
import random
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks import blocks, figures, peers, production_app, production_report
from benchmarks.figures import RATES, SteadyLoad, Window
from benchmarks.meter import machine_cpu_s, process_cpu_s
from benchmarks.optimized_python import run_optimized
from benchmarks.peers import Peer
from benchmarks.production_app import BROKER, RESULTS, START_S, STARTS, TASK_S, THREADS
from tests.support.cluster import ROOT, die_with_parent, eventually, python_environment

PROGRAM = "python -m benchmarks.production_load"
APPLICATION = Path(production_app.__file__)
WORKERS = 2
PROCESSES = 4
WARM_UP = (40, 2.0)
"""Rate and seconds of the first load, in which clients connect and move to their leaders."""
LEAD_IN_S = 0.5
"""Untimed load before each window, so that a broker is not measured while it wakes up."""
SETTLE_S = 1.0
IDLE_S = 4.0
"""A multiple of the 2 s between a worker's heartbeats, so that their share is always the same."""
LATE_S = 60.0
"""Time allowed for sending and starting the tasks of a load after its last arrival."""
METRICS = {figures.ITERATIONS: "raftmq_turns_total", figures.FSYNCS: "raftmq_commits_total"}

Arrivals = list[list[float]]


def arrivals(rate: int, seconds: float, seed: int) -> Arrivals:
    """Return each thread's sorted arrival times: a Poisson process with a fixed number of tasks."""
    source = random.Random(f"{rate} {seed}")
    times = [source.uniform(0, seconds) for _ in range(math.ceil(rate * seconds))]
    return [sorted(times[thread::THREADS]) for thread in range(THREADS)]


@dataclass(frozen=True, slots=True)
class Deployment:
    """A broker with its workers and its producer."""

    broker: Peer
    folder: Path
    producer: subprocess.Popen[bytes]
    workers: list[int]  #: process IDs of the workers and their pools

    def cpu_s(self) -> list[float]:
        """Return the CPU seconds used so far by the servers, the workers and the producer."""
        servers = [*self.broker.target.pids, *self.broker.result_pids]
        return [
            sum(map(process_cpu_s, pids)) for pids in (servers, self.workers, [self.producer.pid])
        ]

    def send(self, load: Arrivals) -> None:
        """Start a load without waiting for it."""
        assert self.producer.stdin is not None
        self.producer.stdin.write(json.dumps(load).encode() + b"\n")
        self.producer.stdin.flush()

    def finish(self, timeout_s: float) -> tuple[list[float], list[float]]:
        """Wait for the load, and return each task's `delay()` latency and time to start."""
        output = self.producer.stdout
        assert output is not None
        line = output.readline() if select.select([output], [], [], timeout_s)[0] else b""
        if not line:
            log = (self.folder / "producer.log").read_text()
            raise SystemExit(f"The producer for {self.broker.name} failed or hangs:\n{log}")
        calls = dict(json.loads(line))
        eventually(
            lambda: calls.keys() <= self._starts().keys(),
            LATE_S,
            f"the workers of {self.broker.name} to start all tasks",
        )
        time.sleep(5 * TASK_S)  # for the last result and acknowledgement
        starts = self._starts()
        (self.folder / STARTS).write_text("")
        return list(calls.values()), [starts[sent] - sent for sent in calls]

    def _starts(self) -> dict[float, float]:
        """Return when each task first started, by the time at which it was sent."""
        *lines, _incomplete = (self.folder / STARTS).read_text().split("\n")
        return {float(sent): float(started) for sent, started in map(str.split, reversed(lines))}

    def measure(self, rate: int, seconds: float, seed: int, idle: list[float]) -> Window:
        """Run one load. `idle` is the idle CPU usage in cores, in the order of `cpu_s`."""
        self.send(arrivals(rate, LEAD_IN_S, -1))
        self.finish(LATE_S)
        counted = self._counters()  # outside the CPU measurement, because /metrics is not free
        began, before = time.monotonic(), self.cpu_s()
        self.send(arrivals(rate, seconds, seed))
        delays, starts = self.finish(seconds + LATE_S)
        elapsed, after = time.monotonic() - began, self.cpu_s()
        servers, workers, producer = (
            1e3 * (now - then - cores * elapsed)
            for now, then, cores in zip(after, before, idle, strict=True)
        )
        totals = {figures.SERVER_CPU: servers} if self.broker.target.pids else {}
        totals |= {figures.WORKER_CPU: workers, figures.PRODUCER_CPU: producer}
        totals |= {name: count - counted[name] for name, count in self._counters().items()}
        return Window(delays, starts, totals)

    def _counters(self) -> dict[str, float]:
        nodes = self.broker.nodes
        return {
            name: sum(node.metric(metric) for node in nodes)
            for name, metric in METRICS.items()
            if nodes
        }


@contextmanager
def python_process(
    broker: Peer, log: Path, *words: str, **settings: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python with the broker's checkout, and kill it and its children on exit."""
    settings |= {BROKER: broker.target.url, RESULTS: broker.results, **broker.settings}
    with (
        log.open("wb") as file,
        subprocess.Popen(
            [sys.executable, *words],
            cwd=log.parent,
            env=python_environment(PYTHONPATH=str(broker.code), **settings),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if words[0].endswith(".py") else file,
            stderr=file,
            start_new_session=True,
            preexec_fn=die_with_parent,
        ) as process,
    ):
        try:
            yield process
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)


def _start_worker(stack: ExitStack, broker: Peer, log: Path) -> subprocess.Popen[bytes]:
    return stack.enter_context(
        python_process(
            *(broker, log, "-m", "celery", "-A", APPLICATION.stem, "worker", "--without-mingle"),
            *("--concurrency", str(PROCESSES), "--hostname", log.stem, "--loglevel", "WARNING"),
        )
    )


def pids_when_ready(worker: subprocess.Popen[bytes], log: Path) -> list[int]:
    """Wait until a worker consumes, and return the process IDs of it and its pool."""

    def is_ready() -> bool:
        if worker.poll() is not None:
            raise SystemExit(f"A worker exited:\n{log.read_text()}")
        return log.with_name(f"ready-{worker.pid}").exists()

    eventually(is_ready, START_S, f"a worker, see {log}")
    pool = Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text()
    return [worker.pid, *map(int, pool.split())]


@contextmanager
def deployed(brokers: Sequence[Peer], folder: Path) -> Iterator[list[Deployment]]:
    """Start and warm up the workers and a producer for each broker."""
    with ExitStack() as stack:
        started = []
        for number, broker in enumerate(brokers):
            place = folder / f"steady-{number}"
            place.mkdir()
            shutil.copy(APPLICATION, place)
            logs = [place / f"worker{each}.log" for each in range(WORKERS)]
            workers = {log: _start_worker(stack, broker, log) for log in logs}
            producer = python_process(broker, place / "producer.log", APPLICATION.name)
            started.append((broker, place, stack.enter_context(producer), workers))
        deployments = []
        for broker, place, process, workers in started:
            pids = [pid for log, each in workers.items() for pid in pids_when_ready(each, log)]
            deployments.append(Deployment(broker, place, process, pids))
        for deployment in deployments:
            deployment.send(arrivals(*WARM_UP, -1))
        for deployment in deployments:
            deployment.finish(START_S)
        yield deployments


def _idle(seen: SteadyLoad, deployments: list[Deployment]) -> dict[str, list[float]]:
    """Record and return each deployment's idle CPU usage, and record that of other programs."""
    time.sleep(SETTLE_S)
    before, machine = [each.cpu_s() for each in deployments], machine_cpu_s()
    time.sleep(IDLE_S)
    idle = {}
    for each, earlier in zip(deployments, before, strict=True):
        cores = [(now - then) / IDLE_S for now, then in zip(each.cpu_s(), earlier, strict=True)]
        idle[each.broker.name] = cores
        if each.broker.target.pids:
            seen.idle.setdefault(each.broker.name, []).append(cores[0])
    own = sum(map(sum, idle.values()))
    seen.background.append(own)
    seen.others.append(max(0.0, (machine_cpu_s() - machine) / IDLE_S - own))
    return idle


def measure(
    seen: SteadyLoad, brokers: Sequence[Peer], folder: Path, rates: Sequence[int], rounds: int
) -> Iterator[None]:
    """Record the measurements in `seen`, yielding after each round.

    The other brokers stay idle meanwhile. Suspending them would cause elections and reconnections
    at the start of their next window.
    """
    for broker in brokers:
        if not broker.results:
            print(f"Skipping {broker.name} under steady load: it needs Redis for its results.")
    with deployed([broker for broker in brokers if broker.results], folder) as deployments:
        seen.brokers = [each.broker.name for each in deployments]
        for number in range(rounds):
            print(f"steady load: round {number + 1} of {rounds}", flush=True)
            idle = _idle(seen, deployments)
            first = number % len(deployments)  # rotate, so that no broker is always the first
            for rate in rates:
                for each in deployments[first:] + deployments[:first]:
                    window = each.measure(rate, seen.seconds, number, idle[each.broker.name])
                    windows = seen.windows.setdefault(rate, {})
                    windows.setdefault(each.broker.name, []).append(window)
            yield


def count(text: str) -> int:
    """Parse a command-line value that must be a positive integer."""
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of 1 or more")
    return int(text)


def _rates(text: str) -> list[int]:
    return list(dict.fromkeys(count(each.strip()) for each in text.split(",")))


def some_of(choices: Collection[str]) -> Callable[[str], list[str]]:
    """Return a parser for a comma-separated selection from `choices`."""

    def parse(text: str) -> list[str]:
        names = list(dict.fromkeys(each.strip() for each in text.lower().split(",")))
        for name in names:
            if name not in choices:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(choices)}")
        return names

    return parse


def _checkout(text: str) -> Path:
    for package in ("broker", "kombu_transport", "raftlog"):
        if not Path(text, package).is_dir():  # Python would fall back to the installed version
            raise argparse.ArgumentTypeError(f"{text} is not a checkout: it lacks {package}/")
    return Path(text).resolve()


def arguments(words: list[str]) -> argparse.Namespace:
    """Return the options, exiting immediately if they are invalid."""
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rates", type=_rates, default=RATES, help="tasks per second, as 20,100")
    parser.add_argument("--seconds", type=count, default=5, help="per broker, rate and round")
    parser.add_argument("--rounds", type=count, default=2)
    return parse_with_brokers(parser, words, peers.KINDS)


def parse_with_brokers(
    parser: argparse.ArgumentParser, words: list[str], usual: Sequence[str]
) -> argparse.Namespace:
    """Add the options that select brokers, by default the installed `usual` ones, and parse."""
    installed = peers.installed()
    default = [kind for kind in usual if kind in installed]
    parser.add_argument(
        "--brokers", type=some_of(peers.KINDS), default=default, help=",".join(peers.KINDS)
    )
    parser.add_argument("--other", type=_checkout, help="another checkout to compare with")
    parser.add_argument("--here", type=_checkout, default=ROOT, help="replaces this checkout")
    given = parser.parse_args(words)
    if missing := [kind for kind in given.brokers if kind not in installed]:
        parser.error(f"--brokers: {missing[0]} is not installed; see benchmarks/comparison.py")
    if "rabbitmq" in given.brokers and "redis" not in installed:
        parser.error("--brokers: rabbitmq needs Redis for its results")
    if (given.other or given.here != ROOT) and not set(given.brokers) & set(peers.NODES):
        parser.error("--other and --here need raftmq-3 or raftmq-1 in --brokers")
    return given


def main() -> None:
    """Run the benchmark and print the results."""
    given = arguments(sys.argv[1:])
    run_optimized()
    peers.clean_up_on_sigterm()
    seen = SteadyLoad(given.seconds)
    checkouts = {"": given.here} | ({" (other)": given.other} if given.other else {})
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-steady-") as name,
        peers.running(Path(name), {}, 0, 0, given.brokers, checkouts) as brokers,
    ):
        list(measure(seen, brokers, Path(name), given.rates, given.rounds))
    print(f"\nOn {blocks.machine()}:\n{production_report.summary(seen)}")


if __name__ == "__main__":
    main()
