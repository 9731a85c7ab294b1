"""Client process for `versions.py`, run as a script so that it imports that version's `broker`.

caller.py URL         reads lines of "WORKLOAD COUNT" and prints, for each, a JSON line
                      with the seconds per call and the total CPU seconds
caller.py URL worker  runs the Celery worker for the task workloads
"""

import ctypes
import itertools
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial

from celery import Celery

import kombu_transport  # noqa: F401  registers raftmq:// where no entry point does
from broker.client import Client

BODY = b"x" * 1024
QUEUE = "versions"
THREADS = 8
WAIT_S = 60.0
PR_SET_PDEATHSIG = 1


class Tasks:
    """Celery application that starts its worker on first use."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.app = Celery("versions", broker=url, backend=url)
        self.app.conf.update(task_default_queue="versions-tasks")
        self.add = self.app.task(_add, name="versions.add")

    @cached_property
    def worker(self) -> subprocess.Popen[bytes]:
        """Worker process that runs one task at a time."""
        return subprocess.Popen(
            [sys.executable, __file__, self.url, "worker"],
            stdout=sys.stderr,
            preexec_fn=lambda: ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
        )

    def run(self) -> None:
        """Send one task and wait for its result."""
        assert self.worker.poll() is None
        assert self.add.delay(2, 3).get(timeout=WAIT_S) == 5

    def run_many(self, count: int) -> None:
        """Send `count` tasks, then wait for all results."""
        assert self.worker.poll() is None
        results = [self.add.delay(number, 1) for number in range(count)]
        assert [each.get(timeout=WAIT_S) for each in results] == list(range(1, count + 1))


class Threads:
    """Thread pool with one client per thread."""

    def __init__(self, url: str) -> None:
        self.clients = [Client(url) for _ in range(THREADS)]
        self.pool = ThreadPoolExecutor(THREADS)

    def publish(self, count: int) -> None:
        """Publish `count` messages in total, with each thread waiting for every confirm."""

        def share(number: int) -> None:
            for _ in range(number, count, THREADS):
                self.clients[number].publish(BODY, "", QUEUE)

        list(self.pool.map(share, range(THREADS)))


def main(url: str) -> None:
    """Run the workloads requested on standard input until it is closed."""
    with Client(url) as client:
        client.declare_queue(QUEUE)
        lock = client.lock(QUEUE, ttl=30.0)
        tasks, numbers = Tasks(url), itertools.count()

        def pair() -> None:
            lock.acquire()
            lock.release()

        def publish() -> None:
            client.publish(BODY, "", QUEUE)

        def declare() -> None:
            name = f"{QUEUE}-{next(numbers)}"
            client.declare_exchange(name, "direct")
            client.declare_queue(name)
            client.bind_queue(name, name, name)

        work: dict[str, Callable[[], None]] = {
            "publish": publish,
            "lock": pair,
            "declare": declare,
            "task": tasks.run,
        }
        many: dict[str, Callable[[int], None]] = {
            "threads": Threads(url).publish,
            "pipeline": lambda count: _pipeline(client, count),
            "consume": lambda count: _consume(client, count),
            "tasks": tasks.run_many,
        }
        for line in sys.stdin:
            name, calls = line.split()
            cpu_s = time.process_time()
            if name in many:
                taken = [_timed(partial(many[name], int(calls))) / int(calls)]
            else:
                taken = [_timed(work[name]) for _ in range(int(calls))]
            print(json.dumps([taken, time.process_time() - cpu_s]), flush=True)


def _add(x: int, y: int) -> int:
    return x + y


def _pipeline(client: Client, count: int) -> None:
    for _ in range(count):
        client.publish_nowait(BODY, "", QUEUE)
    client.flush()


def _consume(client: Client, count: int) -> None:
    """Consume and acknowledge `count` messages that are already in the queue."""
    channel = client.channel()
    channel.set_prefetch(100)
    channel.consume(QUEUE)
    for _ in range(count):
        client.next_event(timeout=30).ack()
    channel.close()


def _timed(work: Callable[[], None]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


if __name__ == "__main__":
    if sys.argv[2:] == ["worker"]:
        options = ["--pool", "solo", "--loglevel", "ERROR", "--hostname", "versions"]
        Tasks(sys.argv[1]).app.worker_main(["worker", *options])
    else:
        main(sys.argv[1])
