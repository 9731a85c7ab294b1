"""`make bench-stored-schedules`: measures the scheduler with many entries that are set at run time.

    python -m benchmarks.stored_schedules [--entries 100000] [--together 10000] [--nodes 1]

The benchmark stores `--entries` entries that are not due, and measures the memory and idle CPU of
a `celery beat` process and the time that a standby needs to take over. It then makes `--together`
entries due at the same instant while it requests 10 manual runs a second, and finally has
`--per-minute` entries send to one queue every minute. A manual run is an edit whose effect can be
observed, so the time until its task is delivered is an upper bound for applying an edit.
"""

import argparse
import itertools
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from benchmarks.meter import process_cpu_s
from benchmarks.quiet_cluster import quietly_running
from broker.client import Client, Delivery
from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import Entry, EntryRecord
from kombu_transport.beat.options import BeatOptions
from kombu_transport.beat.sender import WINDOW_MARGIN
from kombu_transport.beat.validation import build_entry
from tests.support.celery_app import CONFIGURATION, URL
from tests.support.cluster import ROOT, Cluster, eventually, python_environment

APPLICATION, PROBE = "bench", "probe"
ZONES = ("Europe/Berlin", "America/New_York", "Asia/Tokyo", "UTC")
EDIT_INTERVAL_S = 0.1
LEAD = timedelta(seconds=12)
"""Time allowed for storing the entries that become due together."""
TIMEOUT_S = 120.0


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.stored_schedules", description=__doc__
    )
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--entries", type=int, default=100_000)
    parser.add_argument("--together", type=int, default=10_000)
    parser.add_argument("--per-minute", type=int, default=20_000)
    parser.add_argument("--seconds", type=int, default=15, help="length of each steady phase")
    parser.add_argument("--nodes", type=int, default=1)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-schedules-") as folder,
        quietly_running(Cluster(Path(folder), nodes=given.nodes)) as cluster,
        Client(cluster.url, timeout=TIMEOUT_S) as client,
    ):
        bench = Benchmark(client)
        bench.fill(given.entries)
        with _scheduler(cluster.url, Path(folder, "first.log")) as first:
            bench.probe()
            with _scheduler(cluster.url, log := Path(folder, "second.log")) as second:
                eventually(lambda: "Starting" in log.read_text(), TIMEOUT_S, "the standby")
                bench.take_over(first, second.pid)
                bench.idle(second.pid, given.seconds)
                bench.burst(second.pid, given.together)
                bench.steady(second.pid, given.per_minute, given.seconds)


@contextmanager
def _scheduler(url: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    configuration = json.dumps({"raftmq_beat": {"name": APPLICATION}})
    words = ("-A", "tests.kombu_transport.beat.beat_app", "beat", "-S", "raftmq", "-l", "INFO")
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", "celery", *words],
            cwd=ROOT,
            env=python_environment(**{URL: url, CONFIGURATION: configuration}),
            stdout=output,
            stderr=output,
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def _memory(pid: int) -> str:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    mib = {line[:5]: int(line.split()[1]) / 1024 for line in lines if line.startswith("Vm")}
    return f"{mib['VmRSS']:.0f} MiB resident (peak {mib['VmHWM']:.0f} MiB)"


def _entries(count: int, entry: Entry) -> dict[str, Entry]:
    return {f"report-{number}": replace(entry, args=[number]) for number in range(count)}


class Benchmark:
    """The phases of the benchmark. `pid` is the process ID of the active scheduler."""

    def __init__(self, client: Client) -> None:
        self._client, self._store = client, ScheduleStore(client, APPLICATION)
        names = [f"{PROBE}-{number}" for number in range(100)]
        self._store.set(dict.fromkeys(names, self._entry("@yearly", PROBE, overlap="allow")))
        self._probes = itertools.cycle(names)  # a batch has at most one run of each entry
        client.channel().consume(PROBE)

    def _entry(self, schedule: object, queue: str, **more: Any) -> Entry:
        self._client.declare_queue(queue)
        return build_entry(schedule, "report", options={"queue": queue}, **more)

    def _depth(self, queue: str) -> int:
        return self._client.declare_queue(queue).messages

    def probe(self) -> float:
        """Request a manual run, and return the seconds until its task is delivered."""
        began = time.monotonic()
        self._store.request_run(next(self._probes))
        event = self._client.next_event(TIMEOUT_S)
        assert isinstance(event, Delivery), event
        event.ack()
        return time.monotonic() - began

    def fill(self, count: int) -> None:
        """Store weekly entries with 5,760 different schedules, each of which has run before."""
        now = datetime.now(UTC)
        entries = _entries(count, self._entry("@weekly", "reports", spread=300))
        for number, (name, entry) in enumerate(entries.items()):
            cron = f"{number % 60} {number // 60 % 24} * * {(now.isoweekday() + 3) % 7}"
            entries[name] = replace(entry, cron=cron, timezone=ZONES[number // 1440 % len(ZONES)])
        began = time.monotonic()
        self._store.set(entries)
        print(f"stored {count:,} entries in {time.monotonic() - began:.1f} s", flush=True)
        now_us = time.time_ns() // 1000
        self._store.save_records(
            dict.fromkeys(entries, EntryRecord(now_us, 1, 0, "0" * 36, now_us))
        )

    def take_over(self, active: subprocess.Popen[bytes], pid: int) -> None:
        began, cpu_s = time.monotonic(), process_cpu_s(pid)
        active.terminate()
        active.wait()
        self.probe()
        print(
            f"takeover: first task after {time.monotonic() - began:.1f} s, "
            f"{process_cpu_s(pid) - cpu_s:.1f} CPU seconds",
            flush=True,
        )

    def idle(self, pid: int, seconds: int) -> None:
        cpu_s = process_cpu_s(pid)
        time.sleep(seconds)
        share = (process_cpu_s(pid) - cpu_s) / seconds
        print(f"idle: {share:.2%} of a core, {_memory(pid)}", flush=True)

    def burst(self, pid: int, count: int) -> None:
        due = datetime.now(UTC) + LEAD
        self._store.set(_entries(count, self._entry(due, "burst")))
        time.sleep(due.timestamp() - time.time())  # raises if storing took longer than `LEAD`
        cpu_s = process_cpu_s(pid)
        requested: list[float] = []
        delivered: list[float] = []

        def receive() -> None:
            event = self._client.next_event(TIMEOUT_S)
            assert isinstance(event, Delivery), event
            delivered.append(time.time())
            event.ack()

        with ThreadPoolExecutor(1) as receiver:
            while self._depth("burst") < count:
                time.sleep(max(0, due.timestamp() + len(requested) * EDIT_INTERVAL_S - time.time()))
                requested.append(time.time())
                self._store.request_run(next(self._probes))
                receiver.submit(receive)
            seconds, cpu_s = time.time() - due.timestamp(), process_cpu_s(pid) - cpu_s
        delays = sorted(end - start for start, end in zip(requested, delivered, strict=True))
        print(
            f"{count:,} due together: sent in {seconds:.1f} s, {cpu_s:.1f} CPU seconds; "
            f"{len(delays)} edits applied in p50 {delays[len(delays) // 2]:.2f} s, "
            f"at most {delays[-1]:.2f} s",
            flush=True,
        )

    def steady(self, pid: int, per_minute: int, seconds: int) -> None:
        entry = self._entry("* * * * *", "steady", spread=60, overlap="allow")
        self._store.set(_entries(per_minute, entry))
        self.probe()
        began, cpu_s, before = time.monotonic(), process_cpu_s(pid), self._depth("steady")
        time.sleep(seconds)
        sent, elapsed = self._depth("steady") - before, time.monotonic() - began
        share = (process_cpu_s(pid) - cpu_s) / elapsed
        window_s = max(60, BeatOptions().catch_up) + WINDOW_MARGIN.total_seconds()
        print(
            f"steady: {sent / elapsed * 60:,.0f} tasks a minute, {share:.0%} of a core, "
            f"{_memory(pid)}; a window of {window_s:.0f} s keeps "
            f"{sent / elapsed * window_s:,.0f} deduplication IDs",
            flush=True,
        )


if __name__ == "__main__":
    main()
