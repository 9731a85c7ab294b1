"""`make bench NAME=schedule-checks`: measures the CPU that the health checks of schedules use.

One node leads all shards and runs the checks. Its history is filled to the size limit with large
records, of which one in 200 is a failure. The runs of the entries are spread over all of it.
"""

import argparse
import base64
import os
import tempfile
import time
import uuid
from pathlib import Path

from benchmarks.history import BATCH, QUEUE, running, timed_ms
from benchmarks.meter import process_cpu_s
from benchmarks.optimized_python import describe_python, run_optimized
from broker.actions.tasks.list_schedules import ListSchedule, ListScheduleWarnings
from broker.actions.tasks.list_workflows import ListWorkflows
from broker.actions.webhooks import SetWebhook
from broker.client import Client, EndState, Outcome
from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import Entry, EntryRecord, run_task_id
from broker.wire.task_ends import TaskEnd, encode_end
from tests.support.cluster import Cluster
from tests.support.receiver import Receiver

RECORD_BYTES = 850
"""Approximate size of a record in the history."""


def fill(client, roots, failing):
    """Record runs until the history starts to delete some."""
    client.declare_queue(QUEUE)
    channel, left, number = client.channel(), list(roots), 0
    spacing = int(0.8 * client.tasks.size().bytes_max / RECORD_BYTES / len(roots))
    channel.set_prefetch(4 * BATCH)
    channel.consume(QUEUE)
    while left or not client.tasks.size().runs_since_ms:
        for _ in range(BATCH):
            client.publish_nowait(b"task", routing_key=QUEUE)
        taken = [client.next_event(60.0) for _ in range(BATCH)]
        for each in taken:
            number += 1
            root = left.pop() if left and number % spacing == 0 else ""
            fails = root in failing if root else number % 200 == 7
            state = EndState.FAILURE if fails else EndState.SUCCESS
            text = base64.b64encode(os.urandom(750), b"ab").decode()
            end = TaskEnd("step", str(uuid.uuid4()), state, sent_ms=1, arguments=text, root_id=root)
            each.end = encode_end(end)
        channel.settle(taken, Outcome.ACK)


def cpu_share(node, seconds):
    before = process_cpu_s(node.process.pid)
    time.sleep(seconds)
    return (process_cpu_s(node.process.pid) - before) / seconds


def main():
    run_optimized()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=1000)
    parser.add_argument("--failing", type=int, default=100)
    parser.add_argument("--history-mib", type=int, default=1024)
    parser.add_argument("--minutes", type=int, default=3)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-checks-") as folder,
        running(Cluster(Path(folder), nodes=1, shards=8, settings={"no_proxy": "*"})) as cluster,
        Client(cluster.url, timeout=60.0) as client,
        Receiver() as receiver,
    ):
        client.tasks.keep(bytes_max=given.history_mib << 20)
        store, now = ScheduleStore(client, "shop"), time.time_ns() // 1000
        ids = {f"job{n}": run_task_id("shop", f"job{n}", "1") for n in range(given.entries)}
        store.set(dict.fromkeys(ids, Entry(task="job", every=86_400)))
        store.save_records({name: EntryRecord(now, 1, 0, id, now) for name, id in ids.items()})
        fill(client, ids.values(), set(sorted(ids.values())[: given.failing]))
        size, node = client.tasks.size(), cluster.nodes[0]
        print(f"{describe_python()}: {size.tasks:,} runs, {size.bytes >> 20:,} MiB")
        assert len(ListScheduleWarnings().act(client)) == given.failing
        for action in (ListScheduleWarnings(), ListSchedule(), ListWorkflows()):
            print(f"{action.command}: {timed_ms(lambda a=action: a.act(client)):,.0f} ms")
        shares = []
        for heartbeat in (True, False):  # a heartbeat alone runs all checks but those of schedules
            SetWebhook(receiver.url, heartbeat).act(client)
            time.sleep(90)
            shares.append(cpu_share(node, 60 * given.minutes))
        print(f"share of a core without and with the checks: {shares[0]:.2%}, {shares[1]:.2%}")


if __name__ == "__main__":
    main()
