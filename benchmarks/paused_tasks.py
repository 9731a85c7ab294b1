"""`make bench-paused-tasks`: measures other tasks in a queue that has a million paused ones.

Three queues on one node are measured alternately: one in a virtual host without pauses, one that
has no calls of the paused task, and one whose backlog was paused after it had been published.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.history import timed_ms
from benchmarks.meter import process_cpu_s
from benchmarks.timed_cluster import TimedCluster
from broker.client import Client, Delivery
from broker.protocol import Content, encode_content
from broker.wire.queues import ENDS_TASKS
from tests.support.cluster import eventually

EMPTY, DEEP = "empty", "deep"
PAUSED, OTHER = "shop.send_mail", "shop.resize_image"
PREFETCH = 200
BATCH = 1000
WAIT_S = 600.0
DASHBOARD_PATHS = (
    "/overview",
    "/tasks?counts=true&state=scheduled",
    "/tasks?counts=true&state=queued",
)

Cost = tuple[float, float]
"""Tasks per second, and the node's CPU time per task in microseconds."""


def payload_of(task: str) -> bytes:
    headers = {"lang": "py", "task": task, "id": 36 * "0", "argsrepr": "(1,)", "retries": 0}
    return encode_content(Content({"content_type": "application/json"}, headers, bytes(100)))


class Bench:
    def __init__(self, cluster: TimedCluster, client: Client, tasks: int) -> None:
        self.cluster, self.client, self.tasks = cluster, client, tasks

    def publish(self, queue: str, task: str, count: int) -> None:
        payload = payload_of(task)
        for _ in range(count):
            self.client.publish_nowait(payload, routing_key=queue)

    def cpu_s(self) -> float:
        process = self.cluster.nodes[0].process
        assert process is not None
        return process_cpu_s(process.pid)

    def run_other_tasks(self, queue: str) -> Cost:
        began, cpu_s = time.monotonic(), self.cpu_s()
        for _ in range(self.tasks // BATCH):
            self.publish(queue, OTHER, BATCH)
            for _ in range(BATCH):
                event = self.client.next_event(30.0)
                assert isinstance(event, Delivery) and event.content.headers["task"] == OTHER
                event.ack()
        return self.tasks / (time.monotonic() - began), 1e6 * (self.cpu_s() - cpu_s) / self.tasks

    def report_duration(self, what: str, act: Callable[[], object], scheduled: int) -> None:
        """Print how long it takes until the deep queue has `scheduled` messages set aside."""
        began, cpu_s = time.time(), self.cpu_s()
        act()
        eventually(lambda: self.cluster.queue(DEEP).scheduled == scheduled, WAIT_S, what)
        stalls_ms = [round(each) for each in self.cluster.long_turns(began)[:10]]
        print(
            f"{what}: {time.time() - began:.1f} s, {self.cpu_s() - cpu_s:.1f} s of CPU, "
            f"longest loop iterations {stalls_ms} ms",
            flush=True,
        )

    def report_dashboard(self) -> None:
        """Print the median response time of the routes that show the paused backlog."""
        node = self.cluster.nodes[0]
        for path in DASHBOARD_PATHS:
            assert node.http(path)[0] == 200
            times_ms = [timed_ms(partial(node.http, path)) for _ in range(5)]
            print(f"GET {path}: {median(times_ms):.0f} ms", flush=True)

    def measure(self, plain: Bench, paused: int, rounds: int) -> None:
        client = self.client
        channels = {queue: client.channel() for queue in (EMPTY, DEEP)}
        for queue, channel in channels.items():
            client.declare_queue(queue)
            channel.set_prefetch(PREFETCH)
        for done in range(0, paused, 10 * BATCH):
            self.publish(DEEP, PAUSED, min(10 * BATCH, paused - done))
            client.flush()
        channels[EMPTY].consume(EMPTY, arguments={ENDS_TASKS: True})
        plain.client.declare_queue(EMPTY)
        (channel := plain.client.channel()).set_prefetch(PREFETCH)
        channel.consume(EMPTY, arguments={ENDS_TASKS: True})

        client.pause_task(PAUSED)
        self.run_other_tasks(EMPTY)  # the pause takes effect shortly after it is confirmed
        self.report_duration(
            f"setting {paused:,} tasks aside",
            lambda: channels[DEEP].consume(DEEP, arguments={ENDS_TASKS: True}),
            paused,
        )
        cases = ((plain, EMPTY), (self, EMPTY), (self, DEEP))
        rows = [[bench.run_other_tasks(queue) for bench, queue in cases] for _ in range(rounds)]
        self.report_dashboard()
        channels[DEEP].close()
        self.report_duration("resuming them", lambda: client.resume_task(PAUSED), 0)

        rate, cpu_us = (median(row[0][at] for row in rows) for at in (0, 1))
        print(f"no pause: {rate:,.0f} tasks/s, {cpu_us:.1f} us of the node's CPU each")
        for case, count in enumerate((0, paused), start=1):
            rate, cpu = (median(row[case][at] / row[0][at] for row in rows) for at in (0, 1))
            print(f"{count:,} paused calls: throughput {rate:.2f}, CPU {cpu:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.paused_tasks", description=__doc__)
    parser.add_argument("--paused", type=int, default=1_000_000)
    parser.add_argument("--tasks", type=int, default=10_000, help="other tasks per round")
    parser.add_argument("--rounds", type=int, default=11)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-paused-") as folder,
        TimedCluster(Path(folder), nodes=1, shards=2) as cluster,
    ):
        cluster.wait_ready()
        other_url = f"raftmq://{cluster.nodes[0].address}/other"
        with Client(cluster.url, timeout=60.0) as client, Client(other_url) as other:
            plain = Bench(cluster, other, given.tasks)
            Bench(cluster, client, given.tasks).measure(plain, given.paused, given.rounds)


if __name__ == "__main__":
    main()
