"""`make bench-busy-worker`: measures how fast a worker with `safe_defaults` drains a backlog.

    python -m benchmarks.busy_worker --conditions cloud --workloads plain,chains
    python -m benchmarks.busy_worker --brokers raftmq-3 --other CHECKOUT

One prefork worker with two processes runs 10 ms tasks and stores their results. Only tasks that
start after the whole backlog is published count. The brokers alternate in each round. RabbitMQ uses
quorum queues and stores results in Redis. For RabbitMQ 4, put DIR/bin first on the PATH after
`micromamba create -p DIR -c conda-forge rabbitmq-server`.

Conditions:
    local          this machine's disk and loopback interface
    cloud          2 ms more per fsync on every server; needs a C compiler
    network        1 ms more per round trip on every connection; needs root, /dev/net/tun and `ip`
    cloud+network  both

Workloads:
    plain          independent tasks in one queue
    chains         chains of four tasks
    fairness       ten fairness keys, which the other brokers ignore
    two-queues     the worker consumes from two queues
    sentry         every task is traced, and nothing is exported; needs sentry-sdk
    opentelemetry  likewise; needs opentelemetry-sdk and opentelemetry-instrumentation-celery
"""

import argparse
import os
import select
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from unittest.mock import patch

from benchmarks import blocks, busy_app, peers
from benchmarks.busy_report import Drain, Results, Run, drain_of, summary
from benchmarks.network_delay import PrivateNetwork
from benchmarks.optimized_python import run_optimized
from benchmarks.peers import Peer
from benchmarks.production_app import START_S
from benchmarks.production_load import (
    count,
    parse_with_brokers,
    pids_when_ready,
    python_process,
    some_of,
)
from tests.end_to_end.storage.stalls import build_library, c_compiler
from tests.support.cluster import eventually

PROGRAM = "python -m benchmarks.busy_worker"
APPLICATION = Path(busy_app.__file__)
PROCESSES = 2
FSYNC_MS = 2
ROUND_TRIP_S = 0.001
WARM_UP_TASKS = 200
"""Size of the untimed first backlog, during which clients connect and move to their leaders."""
TIMED_TASKS_MIN = 50
CONDITIONS = ("local", "cloud", "network", "cloud+network")
PACKAGES = {
    "sentry": ["sentry-sdk"],
    "opentelemetry": ["opentelemetry-sdk", "opentelemetry-instrumentation-celery"],
}
WORKLOADS = ("plain", "chains", "fairness", "two-queues", *PACKAGES)


@dataclass(frozen=True, slots=True)
class Contestant:
    """A broker with its worker and its producer."""

    name: str
    folder: Path
    producer: subprocess.Popen[bytes]

    def publish(self, tasks: int) -> float:
        """Publish a backlog, and return the time of its last confirm."""
        (self.folder / busy_app.RUNS).write_text("")
        return self.request(str(tasks))

    def request(self, command: str) -> float:
        """Send a line to the producer, and return the number with which it responds."""
        requests, output = self.producer.stdin, self.producer.stdout
        assert requests is not None
        assert output is not None
        if self.producer.poll() is None:
            os.write(requests.fileno(), f"{command}\n".encode())
        line = output.readline() if select.select([output], [], [], START_S)[0] else b""
        if not line:
            logs = "\n".join(log.read_text() for log in self.folder.glob("*.log"))
            raise SystemExit(f"The producer for {self.name} failed or hangs:\n{logs}")
        return float(line)

    def wait_for(self, tasks: int) -> list[Run]:
        """Wait until the backlog is drained, and return its runs."""
        file = self.folder / busy_app.RUNS
        eventually(
            lambda: file.read_text().count("\n") >= tasks, START_S, f"the worker of {self.name}"
        )
        lines = map(str.split, file.read_text().splitlines())
        return [Run(int(pid), float(start), float(end)) for pid, start, end in lines]

    def measure(self, tasks: int) -> Drain:
        """Run one round."""
        published = self.publish(tasks)
        timed = [run for run in self.wait_for(tasks) if run.start > published]
        if len(timed) < TIMED_TASKS_MIN:
            raise SystemExit(f"{self.name} had a backlog of only {len(timed)}: increase --tasks.")
        return drain_of(timed)


@contextmanager
def started(
    brokers: Sequence[Peer], folder: Path, workload: str, application: Path
) -> Iterator[list[Contestant]]:
    """Start the application's worker and producer for each broker."""
    command = ["-m", "celery", "-A", application.stem, "worker", "--without-mingle"]
    command += ["--concurrency", str(PROCESSES), "--hostname", workload, "--loglevel", "WARNING"]
    with ExitStack() as stack:

        def start(broker: Peer, log: Path, *words: str) -> subprocess.Popen[bytes]:
            return stack.enter_context(python_process(broker, log, *words, BUSY_WORKLOAD=workload))

        contestants, workers = [], {}
        for number, broker in enumerate(brokers):
            place = folder / f"{workload}-{number}"
            place.mkdir()
            shutil.copy(application, place)
            workers[place / "worker.log"] = start(broker, place / "worker.log", *command)
            producer = start(broker, place / "producer.log", application.name)
            contestants.append(Contestant(broker.name, place, producer))
        for log, worker in workers.items():
            pids_when_ready(worker, log)
        yield contestants


@contextmanager
def deployed(brokers: Sequence[Peer], folder: Path, workload: str) -> Iterator[list[Contestant]]:
    """Start and warm up a worker and a producer for each broker."""
    with started(brokers, folder, workload, APPLICATION) as contestants:
        for each in contestants:
            each.publish(0)  # waits for the producer's own check, whose task must not be counted
            each.publish(WARM_UP_TASKS)
        for each in contestants:
            each.wait_for(WARM_UP_TASKS)
        yield contestants


@contextmanager
def cloud_disks(brokers: Sequence[Peer], folder: Path) -> Iterator[None]:
    """Delay the servers' fsyncs through the library that they have preloaded."""
    with ExitStack() as stack:
        for pid in (pid for broker in brokers for pid in broker.target.pids):
            assert "stalling_disk" in Path(f"/proc/{pid}/maps").read_text()
            control = Path(f"/proc/{pid}/cwd/slow").resolve()
            assert control.is_relative_to(folder.resolve()), control
            control.write_text(str(FSYNC_MS))
            stack.callback(control.unlink, missing_ok=True)
        yield


def rotated(contestants: list[Contestant], round_number: int) -> list[Contestant]:
    """Return the order for a round, so that no broker is always the first."""
    first = round_number % len(contestants)
    return contestants[first:] + contestants[:first]


def _alternate(row: str, contestants: list[Contestant], rounds: int, tasks: int) -> Results:
    drains: dict[str, list[Drain]] = {each.name: [] for each in contestants}
    for number in range(rounds):
        for each in rotated(contestants, number):
            drains[each.name].append(drain := each.measure(tasks))
            print(f"{row}, round {number + 1}: {each.name}: {drain}", flush=True)
    return {row: drains}


def _needs(part: str, given: argparse.Namespace) -> bool:
    return any(part in condition for condition in given.conditions)


def _enter_network() -> PrivateNetwork:
    try:
        network = PrivateNetwork(ROUND_TRIP_S)
    except OSError as error:
        raise SystemExit(f"The network delay needs root, /dev/net/tun and ip: {error}") from error
    print(f"A delayed round trip takes {1e3 * network.measure_round_trip_s():.2f} ms.", flush=True)
    return network


def measure(given: argparse.Namespace, folder: Path) -> Results:
    """Run every workload under every condition, starting the servers only once."""
    network = _enter_network() if _needs("network", given) else None
    preload = {"LD_PRELOAD": str(build_library(folder))} if _needs("cloud", given) else {}
    checkouts = {"": given.here} | ({" (other)": given.other} if given.other else {})
    results: Results = {}
    with ExitStack() as stack:
        with patch.dict(os.environ, preload):
            brokers = stack.enter_context(peers.running(folder, {}, 0, 0, given.brokers, checkouts))
        for workload in given.workloads:
            with deployed(brokers, folder, workload) as contestants:
                for condition in given.conditions:
                    with (
                        cloud_disks(brokers, folder) if "cloud" in condition else nullcontext(),
                        network.delayed() if network and "network" in condition else nullcontext(),
                    ):
                        row = f"{workload}, {condition}"
                        results |= _alternate(row, contestants, given.rounds, given.tasks)
    return results


def arguments(words: list[str]) -> argparse.Namespace:
    """Return the options, exiting immediately if they are invalid."""
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    default = "default: %(default)s"
    parser.add_argument(
        "--conditions", type=some_of(CONDITIONS), default="local,cloud", help=default
    )
    parser.add_argument("--workloads", type=some_of(WORKLOADS), default="plain", help=default)
    parser.add_argument("--rounds", type=count, default=3, help=default)
    parser.add_argument("--tasks", type=count, default=400, help=f"per round; {default}")
    given = parse_with_brokers(parser, words, ("raftmq-3", "redis", "rabbitmq"))
    if not 100 <= given.tasks <= 4000:
        parser.error("--tasks: expected 100 to 4000")
    if _needs("cloud", given) and not c_compiler():
        parser.error("--conditions: cloud needs a C compiler")
    for workload in given.workloads:
        for package in PACKAGES.get(workload, ()):
            if not list(metadata.distributions(name=package)):
                parser.error(f"--workloads: {workload} needs the package {package}")
    return given


def main() -> None:
    """Run the benchmark and print the results."""
    given = arguments(sys.argv[1:])
    run_optimized()
    peers.clean_up_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="raftmq-busy-") as name:
        results = measure(given, Path(name))
    print(f"\nOn {blocks.machine()}:\n\n{summary(results)}")


if __name__ == "__main__":
    main()
