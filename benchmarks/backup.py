"""`make bench-backup`: backs up a million messages under load, then restores and verifies them.

    fill --> load only --> load and `raftmq backup` --> `raftmq restore` --> check each message

The load consists of one client that publishes sequentially and times each confirm, and one that
publishes in batches.
"""

import argparse
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from broker.client import Client
from tests.support.cluster import ROOT, Cluster, python_environment

QUEUES = 8
PAGE = 1000
DIGITS = 9
"""Preview length, longer than any message number."""
ALONE_S = 15.0


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backup", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--bytes", type=int, default=100, help="size of each body")
    parser.add_argument("--rate", type=int, default=1000, help="background messages per second")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-backup-") as folder:
        file = Path(folder) / "backup"
        with Cluster(Path(folder) / "old", shards=8) as cluster:
            cluster.wait_ready()
            load = Load(cluster.url, given.bytes)
            load.fill(given.messages)
            with load.running(given.rate):
                time.sleep(ALONE_S)
                alone, load.confirms_s = load.confirms_s, []
                sure = load.confirmed()
                took_s = timed(lambda: raftmq("backup", str(file), "--url", cluster.url))
                beside = load.confirms_s
        print(
            f"backup: {took_s:.1f} s, {file.stat().st_size / (1 << 20):,.0f} MiB\n"
            f"confirms alone:  {described(alone)}\nduring backup:   {described(beside)}",
            flush=True,
        )
        new = Cluster(Path(folder) / "new", nodes=1, shards=8)
        words = new.arguments(new.nodes[0])
        options = words[words.index("node") + 1 :]
        restored_s = timed(lambda: raftmq("restore", str(file), *options))
        with new:
            new.wait_ready()
            found = listed(new.url, sure)
        missing = [set(range(count)) - found.get(name, set()) for name, count in sure.items()]
        print(
            f"restore: {restored_s:.1f} s\n{sum(sure.values()):,} messages were confirmed before "
            f"the backup began; {sum(map(len, missing)):,} of them are missing"
        )


def described(confirms_s: list[float]) -> str:
    """Format the count, median, p99 and maximum of the confirm latencies."""
    ordered = sorted(confirms_s)
    return (
        f"{len(ordered):,}, median {1000 * ordered[len(ordered) // 2]:.1f} ms, p99 "
        f"{1000 * ordered[len(ordered) * 99 // 100]:.0f} ms, slowest {1000 * ordered[-1]:.0f} ms"
    )


class Load:
    """Load generator that publishes consecutively numbered messages to each queue."""

    def __init__(self, url: str, size: int) -> None:
        self._url, self._size = url, size
        self._sent = {f"q{number}": 0 for number in range(QUEUES)} | {"single": 0}
        self._confirmed = dict(self._sent)
        self.confirms_s: list[float] = []
        self._stop = threading.Event()
        with Client(url) as client:
            for name in self._sent:
                client.declare_queue(name)

    def confirmed(self) -> dict[str, int]:
        """Return the number of confirmed messages per queue."""
        return dict(self._confirmed)

    def fill(self, count: int) -> None:
        """Publish `count` messages in batches."""
        with Client(self._url, timeout=60.0) as client:
            for _ in range(20):
                self._many(client, count // 20)

    @contextmanager
    def running(self, rate: int) -> Iterator[None]:
        """Run the sequential publisher, plus a background load of `rate` messages per second."""
        threads = [
            threading.Thread(target=self._one_by_one),
            threading.Thread(target=self._beside, args=(rate,)),
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            for thread in threads:
                thread.join()

    def _one_by_one(self) -> None:
        with Client(self._url, timeout=60.0) as client:
            while not self._stop.is_set():
                self.confirms_s.append(timed(lambda: self._publish(client.publish, "single")))
                self._confirmed["single"] = self._sent["single"]

    def _beside(self, rate: int) -> None:
        with Client(self._url, timeout=60.0) as client:
            while not self._stop.wait(0.1):
                self._many(client, rate // 10)

    def _many(self, client: Client, count: int) -> None:
        for number in range(count):
            self._publish(client.publish_nowait, f"q{number % QUEUES}")
        client.flush()
        self._confirmed |= {name: n for name, n in self._sent.items() if name != "single"}

    def _publish(self, publish: Callable[..., object], name: str) -> None:
        publish((b"%d " % self._sent[name]).ljust(self._size, b"."), routing_key=name)
        self._sent[name] += 1


def listed(url: str, queues: Iterable[str]) -> dict[str, set[int]]:
    """Return the message numbers in each queue, asserting that none is duplicated."""
    found: dict[str, set[int]] = {}
    with Client(url, timeout=60.0) as client:
        for name in queues:
            numbers, after = found.setdefault(name, set()), None
            while True:
                page = client.browse(name, after=after, limit=PAGE, preview=DIGITS)
                new = {int(message.body.split(" ")[0]) for message in page.messages}
                assert len(new) == len(page.messages) and not new & numbers, name
                numbers |= new
                if (after := page.next) is None:
                    break
    return found


def timed(act: Callable[[], object]) -> float:
    """Call `act` and return the elapsed seconds."""
    began = time.monotonic()
    act()
    return time.monotonic() - began


def raftmq(*words: str) -> None:
    """Run a `raftmq` command without capturing its output."""
    command = [sys.executable, "-m", "broker.cli", *words]
    subprocess.run(command, cwd=ROOT, env=python_environment(), check=True)


if __name__ == "__main__":
    main()
