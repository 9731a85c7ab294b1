"""`make bench-overload`: fills small file systems under real nodes, and lets a worker recover them.

    python -m benchmarks.full_disks [FILLER ...]

Each case first stores one kind of data, and then sends chains until `delay()` fails. It runs on one
and on three nodes, with and without a restart of all nodes while they are full. Needs root.
"""

import itertools
import random
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from celery import chain

import kombu_transport.errors
from benchmarks.overload import DAY_S, result_of, task_id
from broker.actions.tasks.purge_results import PurgeResults
from broker.client import Client
from broker.errors import StorageFull
from broker.wire.task_ends import EndState, TaskEnd
from tests.end_to_end.storage.disks import small
from tests.kombu_transport.results.support import app_on_cluster, unsettled, worker_of
from tests.support import results_app as tasks
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

DISK_BYTES = 64 << 20
VALUE_BYTES = 50_000
DISK_VALUES = DISK_BYTES // VALUE_BYTES
noise = random.Random(1).randbytes


def results(client: Client) -> None:
    for number in range(DISK_VALUES // 2):
        with suppress(StorageFull):
            client.results.put(result_of(number)[0], noise(VALUE_BYTES), ttl=DAY_S, final=True)


def cache_values(client: Client) -> None:
    cache = client.cache("values")
    with suppress(StorageFull):
        for number in itertools.count():
            cache.put(str(number), noise(VALUE_BYTES), ttl=DAY_S)


def dead_letters(client: Client) -> None:
    """Fill only 60% of the disk, because only an operator may delete dead letters."""
    client.declare_queue("dead")
    to_dead = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    client.declare_queue("rejected", arguments=to_dead)
    channel = client.channel()
    for _ in range(DISK_VALUES * 6 // 10):
        client.publish(noise(VALUE_BYTES), "", "rejected")
        channel.get("rejected").reject()


def history(client: Client) -> None:
    client.declare_queue("failing")
    for number in range(DISK_BYTES // 4000):
        end = TaskEnd("fail", task_id(number), EndState.FAILURE, traceback=noise(4000).hex())
        client.tasks.record("failing", end)


FILLERS: dict[str, Callable[[Client], None]] = {
    "chains": lambda client: None,
    **{filler.__name__: filler for filler in (results, cache_values, dead_letters, history)},
}


def run_case(folder: Path, filler: str, nodes: int, restarts: bool) -> str:
    text, sent = noise(VALUE_BYTES // 2).hex(), []
    with ExitStack() as stack:
        for number in range(1, nodes + 1):
            stack.enter_context(contextmanager(small)(folder / f"n{number}" / "data", DISK_BYTES))
        cluster = stack.enter_context(Cluster(folder, nodes=nodes, shards=4))
        cluster.wait_ready()
        with Client(cluster.url, timeout=60) as client:
            FILLERS[filler](client)
        stack.enter_context(entry_points_installed(folder / "installed"))
        app = stack.enter_context(app_on_cluster(cluster.url))

        def send() -> bool:
            with suppress(kombu_transport.errors.StorageFull):
                sent.append(chain(tasks.add.s("a", "b"), tasks.add.s(text))().id)
                return True
            return False

        def send_or_purge() -> bool:
            """Delete the results once no backlog is left, because they then fill the disk."""
            if send():
                return True
            if not unsettled(cluster, queue):
                PurgeResults(older_than="0s").act(app.backend.client)
            return False

        def is_rejected_for_good() -> bool:
            """Return whether publishing still fails after the old history is deleted."""
            while send():
                pass
            time.sleep(3)
            return not send()

        eventually(is_rejected_for_good, 120, "the disk to be full")
        start = time.perf_counter()
        assert not send()
        rejected_ms, backlog = 1000 * (time.perf_counter() - start), len(sent)
        if restarts:
            for node in cluster.nodes:
                cluster.kill(node)
            for node in cluster.nodes:
                cluster.restart(node)
            cluster.wait_ready()
        queue = app.conf.task_default_queue
        assert cluster.queue(queue).ready == backlog
        start = time.perf_counter()
        with worker_of(cluster.url, folder, queue, pool="solo") as worker:
            eventually(send_or_purge, 180, "publishing to resume")
            resumed_s = time.perf_counter() - start
            # Results may be evicted, so only the worker's log proves that each step ran.
            eventually(lambda: worker.log().count(" succeeded in ") == 2 * len(sent), 180, "all")
            eventually(send_or_purge, 60, "publishing after the backlog has drained")
            assert app.AsyncResult(sent[-1]).get(timeout=30) == f"ab{text}"
        assert len(cluster.running) == nodes
    return f"{backlog} | {rejected_ms:.0f} ms | {resumed_s:.0f} s"


def main() -> None:
    print("| filled with | nodes | restart | chains | `delay()` fails in | publishing resumes in |")
    print("|---|---|---|---|---|---|")
    for filler, nodes, restarts in itertools.product(sys.argv[1:] or FILLERS, (1, 3), (0, 1)):
        with tempfile.TemporaryDirectory(prefix="raftmq-full-") as name:
            row = run_case(Path(name), filler, nodes, bool(restarts))
        print(f"| {filler} | {nodes} | {'yes' if restarts else 'no'} | {row} |", flush=True)


if __name__ == "__main__":
    main()
