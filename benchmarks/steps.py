"""`make bench-steps`: measures what the IDs of workflow steps cost a node.

Tasks with and without a step ID alternate on one shard, whose index has been filled first. Each
task is a Celery message that is published, delivered, and acknowledged with the record of its run,
with or without a stored result. A full index is also measured in isolation.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path
from random import getrandbits
from statistics import median
from uuid import uuid4

import msgspec

from benchmarks.celery_load import celery_payload
from benchmarks.meter import process_cpu_s, resident_mb
from broker.client import Client, Delivery
from broker.services.queues.machine import QueueMachine
from broker.services.queues.step_ids import GENERATION_STEPS
from broker.wire.features import NEWEST
from broker.wire.queues import ENDS_TASKS, QueueCreate
from broker.wire.resends import RESEND
from broker.wire.task_ends import RESULT_KEY, EndState, TaskEnd
from tests.broker.services.queues.machines import machine
from tests.support.cluster import Cluster

TASK = "shop.pack"
PAYLOAD = celery_payload(TASK, str(uuid4()))
QUEUES = {"plain": {}, "limited": {"x-max-length": 1_000_000}}
"""A queue with a length limit takes the slow path even without a step."""
CASES = (
    *(("plain", width, True) for width in (1, 8, 32)),
    ("plain", 500, False),
    *(("limited", width, True) for width in (8, 32)),
)
"""The queue, the number of concurrent tasks, and whether they store results."""
STEPS_PER_S = 3000


def run_tasks(client: Client, queue: str, count: int, *, has_step: bool, stores: bool) -> None:
    for _ in range(count):
        options: dict[str, object] = {"key": getrandbits(63)}
        if has_step:
            options[RESEND] = [[], getrandbits(63), 600_000]
        client.publish_nowait(PAYLOAD, routing_key=queue, options=options)
    for _ in range(count):
        delivery = client.next_event(30.0)
        assert isinstance(delivery, Delivery)
        id = str(uuid4())
        if stores:
            client.results.put_nowait(RESULT_KEY + id, bytes(200), ttl=86_400)
        end = TaskEnd(TASK, id, EndState.SUCCESS, 2000, 4, delivery.message.sent_ms, "w1", "(1, 2)")
        delivery.end = msgspec.msgpack.encode(end)
        delivery.ack()


def measure_cpu(client: Client, pids: list[int], filled: int, rounds: int) -> None:
    for queue, arguments in QUEUES.items():
        client.declare_queue(queue, arguments=arguments)
        (channel := client.channel()).set_prefetch(1000)
        channel.consume(queue, arguments={ENDS_TASKS: True})
    for _ in range(filled // 1000):
        run_tasks(client, "plain", 1000, has_step=True, stores=False)

    def cpu_us(queue: str, width: int, stores: bool, has_step: bool) -> float:
        began, repeats = sum(map(process_cpu_s, pids)), max(4, min(150, 1000 // width))
        for _ in range(repeats):
            run_tasks(client, queue, width, has_step=has_step, stores=stores)
        return 1e6 * (sum(map(process_cpu_s, pids)) - began) / (width * repeats)

    for case in CASES:
        rows = [(cpu_us(*case, False), cpu_us(*case, True)) for _ in range(rounds)]
        plain, ratio = median(row[0] for row in rows), median(b / a for a, b in rows)
        name = f"{case[0]} queue, {case[1]} at once, {'with' if case[2] else 'no'} results"
        print(f"{name}: {plain:.0f} us without a step, {ratio:.3f} times that with one", flush=True)


def measure_index() -> None:
    """Feed an index for six generations, and then checkpoint it at its largest."""
    shard, before_mb, peak_mb, longest_s = machine(), resident_mb(os.getpid()), 0.0, 0.0
    shard.features = NEWEST
    shard.apply(1, 0, [QueueCreate(1, 0, None)])
    state = shard[QueueMachine]._state
    index, queue = state.steps, state.queues[1]
    for first in range(0, 6 * GENERATION_STEPS, 100):
        shard.apply(shard.applied + 1, 1000 * first // STEPS_PER_S, [])
        began = time.process_time()
        for step in range(first, first + 100):
            index.add(index.renew(queue, step))
        longest_s = max(longest_s, time.process_time() - began)
        peak_mb = max(peak_mb, resident_mb(os.getpid()) - before_mb)
    print(f"{len(index):,} IDs: at most {peak_mb:.1f} MiB, and {1e3 * longest_s:.1f} ms per 100")
    times = [time.process_time()]
    pieces, size = shard.snapshot_pieces(), 0
    times.append(time.process_time())
    for piece in pieces:
        size += len(piece)
    times.append(time.process_time())
    data = shard.snapshot()
    times.append(time.process_time())
    shard.restore(data)
    capture, encode, restore = times[1] - times[0], times[2] - times[1], time.process_time()
    print(
        f"checkpoint of {size / (1 << 20):.1f} MiB: captured in {1e3 * capture:.1f} ms, encoded "
        f"in {1e3 * encode:.1f} ms, restored in {1e3 * (restore - times[3]):.1f} ms"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.steps", description=__doc__)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--filled", type=int, default=750_000, help="steps before measuring")
    parser.add_argument("--rounds", type=int, default=41)
    given = parser.parse_args()
    measure_index()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-steps-") as folder,
        Cluster(Path(folder), nodes=given.nodes, shards=2) as cluster,
    ):
        cluster.wait_ready()
        pids = [node.process.pid for node in cluster.nodes if node.process is not None]
        with Client(cluster.url, timeout=60.0) as client:
            measure_cpu(client, pids, given.filled, given.rounds)


if __name__ == "__main__":
    main()
