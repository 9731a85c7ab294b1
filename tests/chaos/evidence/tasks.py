"""Runs Celery tasks on a real cluster while its nodes, workers, connections and disks fail.

    sender --links--> three nodes --links--> two workers, whose tasks record each run

Every confirmed task must eventually run. It may run more than once if a worker or its session was
lost, but then all runs but one must be marked as redelivered.
"""

import random
import threading
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from amqp.exceptions import AMQPError
from kombu import Producer
from kombu.exceptions import KombuError

from tests.chaos.faults import Fault, Faults
from tests.chaos.log import now_ms
from tests.chaos.processes import AnyProcess
from tests.chaos.small_disk import SmallDisk
from tests.kombu_transport.application import note
from tests.support.celery_app import app
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, ClusterError, eventually
from tests.support.link import Link

APPLICATION = "tests.kombu_transport.application"
LINKS_HOST = "127.0.0.2"
"""The address that nodes advertise. The links listen there, on the nodes' port numbers."""
WORKERS = 2
PACE_S = 0.01
SLOW_EVERY, SLOW_S = 20, 0.25
"""Some tasks are slow, so that faults often hit a worker while it runs one."""
CUT_S = (0.2, 8.0)
"""Range of durations for a cut connection, which can exceed the grace period."""
FULL_S = 20.0
"""Time to wait for a node with a full disk to go out of service."""
GRACE_S = 90.0
"""Time after the last fault within which all tasks must have run."""


class TaskReport(NamedTuple):
    """The results of one run, which passed if `violations` is empty."""

    confirmed: int
    unconfirmed: int  #: tasks whose publish raised an error; they may have run
    repeated: int  #: runs of tasks that had run before
    faults: Counter[str]
    violations: list[str]


def run(directory: Path, *, seconds: float, seed: int) -> TaskReport:
    """Run the workload for `seconds`, and write its logs to `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    seen = directory / "seen"
    with ExitStack() as stack:
        cluster = Cluster(directory, settings={"RAFTMQ_ADVERTISE_HOST": LINKS_HOST})
        small = cluster.nodes[-1]
        disk = SmallDisk(small.directory / "disk", stack)
        small.data_dir = small.directory / "disk" / "data"
        stack.enter_context(cluster)
        cluster.wait_ready()
        links = [
            stack.enter_context(Link(node.address, LINKS_HOST, node.port)) for node in cluster.nodes
        ]
        url = f"raftmq://{','.join(link.address for link in links)}//"
        workers = Workers(url, directory, stack)
        sender = Sender(url, seen)
        eventually(lambda: sender.confirmed, GRACE_S, "a confirmed task")
        faults = TaskFaults(
            cluster,
            [cluster.queue("celery").shard],
            "workers",
            workers.living,
            random.Random(seed),
            workers.replace_dead,
        )
        faults.links, faults.disk = links, disk
        try:
            faults.run(now_ms() + seconds * 1000)
        finally:
            sender.stop()
        violations = [*workers.violations, *sender.violations, *_drain(cluster)]
    runs = lines_of(seen)
    violations += check_deliveries(
        sender.confirmed, ((int(line[0]), line[3] == "True") for line in runs)
    )
    numbers = {line[0] for line in runs}
    return TaskReport(
        len(sender.confirmed),
        sender.unconfirmed,
        len(runs) - len(numbers),
        faults.counts,
        violations,
    )


def check_deliveries(confirmed: Iterable[int], runs: Iterable[tuple[int, bool]]) -> list[str]:
    """Return the violations. Each of `runs` is a task's number and its redelivered flag."""
    marks: defaultdict[int, list[bool]] = defaultdict(list)
    for number, redelivered in runs:
        marks[number].append(redelivered)
    lost = [number for number in confirmed if number not in marks]
    twice = [number for number, known in marks.items() if known.count(False) > 1]
    return [
        *(f"task {number} was confirmed and never ran" for number in lost),
        *(f"task {number} ran twice without being marked as redelivered" for number in twice),
    ]


def _drain(cluster: Cluster) -> list[str]:
    """Wait until the queue is empty; return a violation if it does not drain."""
    cluster.wait_ready()

    def empty() -> bool:
        queue = cluster.queue("celery")
        return not (queue.ready or queue.checked_out or queue.scheduled)

    try:
        eventually(empty, GRACE_S, "an empty queue")
    except ClusterError as error:
        return [f"the queue did not drain: {error}: {cluster.queue('celery')}"]
    return []


class Sender:
    """Publishes tasks from a background thread until it is stopped."""

    def __init__(self, url: str, seen: Path) -> None:
        """Start publishing. The tasks record their runs in the file `seen`."""
        self.confirmed: list[int] = []
        self.unconfirmed = 0
        self.violations: list[str] = []
        self._url, self._seen, self._number = url, seen, 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        self._thread.join(GRACE_S)
        if self._thread.is_alive():
            self.violations.append(f"a task is still being sent {GRACE_S:g} s after the end")

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                with app.connection_for_write(self._url) as connection:
                    self._send(app.amqp.Producer(connection))
            except KombuError, AMQPError, OSError:
                self.unconfirmed += 1
            except Exception as error:  # noqa: BLE001  the thread would die silently
                self.violations.append(f"sending a task raised {error!r}")
                return

    def _send(self, producer: Producer) -> None:
        while not self._stop.wait(PACE_S):
            self._number += 1
            arguments = (str(self._seen), self._number, 0 if self._number % SLOW_EVERY else SLOW_S)
            note.apply_async(arguments, producer=producer)
            self.confirmed.append(self._number)


class Workers:
    """Two solo workers, which are restarted after being killed."""

    def __init__(self, url: str, directory: Path, stack: ExitStack) -> None:
        self.violations: list[str] = []
        names = [f"w{number + 1}" for number in range(WORKERS)]
        self._workers = [
            stack.enter_context(
                Worker(url, directory, name=name, pool="solo", application=APPLICATION, mingle=True)
            )
            for name in names
        ]

    def living(self) -> list[AnyProcess]:
        processes = [worker.process for worker in self._workers]
        return [each for each in processes if each is not None and each.poll() is None]

    def replace_dead(self) -> None:
        for worker in self._workers:
            code = None if worker.process is None else worker.process.poll()
            if code is None:
                continue
            if code != -9:
                self.violations.append(f"worker {worker.name} ended with code {code}")
            worker.start()


class TaskFaults(Faults):
    """A fault injector that also cuts connections and fills a disk."""

    links: list[Link]
    disk: SmallDisk  #: of the last node

    def _of_nodes(self) -> list[Fault]:
        of_processes = [*dict.fromkeys(super()._of_nodes())]
        return [*of_processes, self._cut, *([self._fill_disk] if self.disk.mounted else [])]

    def _cut(self) -> None:
        """Cut off a random subset of the nodes from all clients."""
        links = self._random.sample(self.links, self._random.randint(1, len(self.links)))
        for link in links:
            link.cut()
        self.counts["connections to a node cut"] += len(links)
        self._pass(CUT_S)
        for link in links:
            link.restore()

    def _fill_disk(self) -> None:
        node = self._cluster.nodes[-1]
        self.disk.fill()
        self.counts["disks filled up"] += 1
        try:
            eventually(lambda: self._poll() or node.http("/ready")[0] != 200, FULL_S, "an outage")
        finally:
            self.disk.free()
        self._await_ready()
