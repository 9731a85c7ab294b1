"""`make bench-history`: measures searches in a history of five million tasks on three real nodes.

    fill --> steady 1,000 tasks/s --> searches --> publish latency with and without a history

A client acts as the workers by settling each message with a task record. There are 20 task names
and 30 workers. One task in 200 fails, and its record includes a traceback and the message.
"""

import argparse
import multiprocessing
import random
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.depth import disk_mb, memory
from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.timed_cluster import TimedCluster
from broker.client import Client, Delivery, EndState, Outcome, TaskFilter, erase_runs
from broker.wire.task_ends import KeptMessage, TaskEnd, encode_end
from tests.support.cluster import Cluster

QUEUE = "celery"
BATCH = 500
RATE = 1000
REPEATS = 7
TRACEBACK = "".join(
    f'  File "/app/shop/part{n}.py", line {n}, in step\n    go()\n' for n in range(12)
)


def id_of(number: int) -> str:
    return str(uuid.UUID(int=random.Random(number).getrandbits(128)))


def record(number: int, id: str, sent_ms: int) -> bytes:
    name, worker = f"shop.tasks.step{number % 20}", f"w{number % 30}@web{number % 3}"
    ran_us, waited_ms, arguments = number * 7919 % 900_000, number % 700, f"({number}, 'EUR')"
    end = TaskEnd(name, id, EndState.SUCCESS, ran_us, waited_ms, sent_ms, worker, arguments)
    if number % 200 == 7:
        end.state, end.error, end.message = EndState.FAILURE, "LookupError", f"no order {number}"
        end.traceback = TRACEBACK
        end.kept = KeptMessage("", QUEUE, 0, f"{id} {TRACEBACK}".encode())
    return encode_end(end)


def work(url: str, first: int, count: int, rate: int = 0, recorded: bool = True) -> None:
    """Publish, consume and finalize `count` tasks at `rate` per second (0 for unlimited)."""
    with Client(url, timeout=60.0) as client:
        client.declare_queue(QUEUE)
        channel, batch, began = client.channel(), rate // 100 or BATCH, time.monotonic()
        channel.set_prefetch(4 * BATCH)
        channel.consume(QUEUE)
        for start in range(first, first + count, batch):
            for _ in range(batch):
                client.publish_nowait(b"task", routing_key=QUEUE, options={"key": start})
            taken = [client.next_event(60.0) for _ in range(batch)]
            for number, each in enumerate(taken, start):
                assert isinstance(each, Delivery), each
                id = id_of(number) if number < 10 else str(uuid.uuid4())
                each.end = record(number, id, each.message.sent_ms) if recorded else b""
            channel.settle(taken, Outcome.ACK)
            if rate:
                time.sleep(max(0.0, began + (start + batch - first) / rate - time.monotonic()))


@contextmanager
def running(cluster: Cluster) -> Iterator[Cluster]:
    cluster.start()
    try:
        cluster.wait_ready(120.0)
        yield cluster
    finally:
        for node in cluster.running:
            cluster.terminate(node)


@contextmanager
def steady(url: str, first: int, *, recorded: bool = True) -> Iterator[None]:
    """Finalize `RATE` tasks per second in a background process."""
    process = multiprocessing.get_context("spawn").Process(
        target=work, args=(url, first, 3600 * RATE, RATE, recorded)
    )
    process.start()
    try:
        time.sleep(3.0)
        yield
    finally:
        process.kill()
        process.join()


def timed_ms(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return 1000 * (time.perf_counter() - began)


def search(client: Client) -> None:
    tasks, failed = client.tasks, (EndState.FAILURE,)
    print(f"\n{'search':<34}{'first page ms':>14}{'runs on it':>11}{'full page or end ms':>21}")
    for name, wanted in {
        "all": TaskFilter(),
        "failed": TaskFilter(states=failed),
        "failed, of one task": TaskFilter(states=failed, task="step7"),
        "failed, of a task that never did": TaskFilter(states=failed, task="step8"),
        "one worker": TaskFilter(worker="w7@web1"),
        "order 4711, among the oldest": TaskFilter(text="4711"),
        "the id of the oldest task": TaskFilter(task_id=id_of(0)),
        "a word that no task has": TaskFilter(text="nowhere"),
    }.items():
        first = [timed_ms(lambda w=wanted: tasks.history(w)) for _ in range(REPEATS)]
        whole = [timed_ms(lambda w=wanted: tasks.history(w, within=None)) for _ in range(3)]
        count = len(tasks.history(wanted).runs)
        print(f"{name:<34}{max(first):14.0f}{count:11}{statistics.median(whole):21.0f}")
    for name, call in (("failures by cause, all", tasks.failures), ("numbers", tasks.numbers)):
        print(f"{name:<34}{'':25}{statistics.median(timed_ms(call) for _ in range(3)):21.0f}")


def erase(client: Client) -> None:
    for name, wanted in {
        "order 4711": TaskFilter(text="4711"),
        "all failures, in every block": TaskFilter(states=(EndState.FAILURE,)),
    }.items():
        began = time.perf_counter()
        runs = erase_runs(client, wanted).runs
        print(f"erasing {name}: {runs:,} runs in {time.perf_counter() - began:.1f} s")


def publishing(urls: list[str]) -> float:
    """Return the ratio of the first cluster's confirmed publish latency to the second's."""
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(url)) for url in urls]
        for client in clients:
            client.declare_queue("other")
        turns: list[list[float]] = [[], []]
        for number in range(120):
            client = clients[side := (number + 1) // 2 % 2]
            publish = lambda client=client: client.publish(bytes(1024), "", "other")  # noqa: E731
            turns[side].append(statistics.mean(timed_ms(publish) for _ in range(50)))
        for client in clients:
            client.purge_queue("other")
    return statistics.median(one / other for one, other in zip(*turns, strict=True))


def turns(cluster: TimedCluster, what: str, since: float) -> None:
    noted = cluster.long_turns(since)
    print(f"{what}: {sum(ms > 10 for ms in noted)} iterations used over 10 ms of CPU in "
          f"{time.time() - since:.0f} s; the longest, in ms: {noted[:5]}")  # fmt: skip


def main() -> None:
    """Run the benchmark and print the results."""
    run_optimized()
    parser = argparse.ArgumentParser(prog="python -m benchmarks.history", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--tasks", type=int, default=5_000_000)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-history-") as folder, ExitStack() as stack:
        cluster = TimedCluster(Path(folder) / "full", shards=8)
        stack.enter_context(running(cluster))
        empty_mb = memory(cluster.running).anonymous
        fill_s = timed_ms(lambda: work(cluster.url, 0, given.tasks)) / 1000
        client = stack.enter_context(Client(cluster.url, timeout=60.0))
        size = client.tasks.size()
        print(
            f"{describe_python()}: {size.tasks:,} tasks ended in {fill_s:.0f} s\n"
            f"history {size.bytes / (1 << 20):.0f} MiB, {size.bytes / size.tasks:.0f} bytes each; "
            f"file of a node {disk_mb(cluster):.0f} MiB\n"
            f"memory of the leader {memory(cluster.running).anonymous:.0f} MiB, "
            f"at the start {empty_mb:.0f} MiB"
        )
        with steady(cluster.url, given.tasks):
            began = time.time()
            time.sleep(65.0)  # long enough for a consistency audit and a checkpoint
            turns(cluster, "without searches", began)
            began = time.time()
            search(client)
            turns(cluster, "with searches", began)
            began = time.time()
            erase(client)
            turns(cluster, "with erasures", began)
            other = stack.enter_context(running(TimedCluster(Path(folder) / "empty", shards=8)))
            with steady(other.url, 0, recorded=False):
                ratio = publishing([cluster.url, other.url])
            print(f"a confirmed publish takes {ratio:.2f} times as long as without a history")


if __name__ == "__main__":
    main()
