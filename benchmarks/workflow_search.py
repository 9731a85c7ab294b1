"""`make bench-workflow-search`: finds workflows among a million queued tasks in 2,000 queues.

Each figure is the median CPU time that all nodes spend on a request, beyond what they use when
idle. One queued task in ten is the first step of a chain. Then a node is killed, and the benchmark
waits until searches report no gap.
"""

import argparse
import json
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from celery import Celery, chain, chord

from benchmarks.history import running
from benchmarks.meter import process_cpu_s, resident_mb
from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.timed_cluster import TimedCluster
from broker.actions.tasks.show_timeline import LISTED_DEFAULT, read_timeline_and_stages
from broker.client import Client, Content
from broker.errors import NotFound
from broker.protocol import task_key
from broker.tasks.workflow.status import read_status

GOAL_CPU_S = 0.5
GOAL_RECOVERY_S = 60
CHAIN_STEPS = 5
REPEATS = 3
IDLE_S = 3


def publish(client: Client, count: int, queues: int) -> None:
    for number in range(queues):
        client.declare_queue(f"tenant-{number}")
    for number in range(count):
        id = str(uuid.uuid4())
        headers = {
            **dict.fromkeys(("shadow", "eta", "expires", "group", "group_index", "parent_id")),
            "lang": "py",
            "task": "shop.pay",
            "id": id,
            "root_id": id,
            "retries": 0,
            "argsrepr": f"({number},)",
            "kwargsrepr": "{}",
            "origin": "gen4711@web1",
        }
        steps = [
            {"task": "shop.ship", "args": [], "options": {"task_id": str(uuid.uuid4())}}
            for _ in range(0 if number % 10 else CHAIN_STEPS - 1)
        ]
        links = {"callbacks": None, "errbacks": None, "chain": steps or None, "chord": None}
        properties = {"correlation_id": id, "content_type": "application/json"}
        content = Content(properties, headers, json.dumps([[number], {}, links]).encode())
        queue = f"tenant-{number // 10 % queues}"
        client.publish_nowait(content, routing_key=queue, options={"key": task_key(id)})
        if number % 2000 == 0:
            client.flush()
    client.flush()


def show(client: Client, id: str) -> list[str]:
    """Read what `raftmq task show` does, and return the gaps."""
    try:
        story, stages = read_timeline_and_stages(client, id, LISTED_DEFAULT)
    except NotFound as error:
        return [str(error)]
    return story.gaps + (stages.gaps if stages else ["no stages"])


READERS: dict[str, Callable[[Client, str], list[str]]] = {
    "task show": show,
    "status()": lambda client, wanted: list(read_status(client, wanted).gaps),
}


def measure(cluster: TimedCluster, client: Client, workflows: dict[str, str]) -> bool:
    """Print the cost of reading each workflow, and return whether all met the goal."""

    def cpu_s() -> float:
        return sum(process_cpu_s(node.process.pid) for node in cluster.running if node.process)

    before_s = cpu_s()
    time.sleep(IDLE_S)
    idle_share, is_met = (cpu_s() - before_s) / IDLE_S, True
    for name, id in workflows.items():
        for reader, read in READERS.items():
            times, gaps, began = [], set[str](), time.monotonic()
            for _ in range(REPEATS):
                before_s, start = cpu_s(), time.monotonic()
                gaps.update(read(client, id))
                times.append(max(0, cpu_s() - before_s - idle_share * (time.monotonic() - start)))
            used_s, took_s = statistics.median(times), (time.monotonic() - began) / REPEATS
            print(f"{name:<12}{reader:<10}{used_s:5.2f} s of node CPU in {took_s:4.1f} s", *gaps)
            is_met &= used_s < GOAL_CPU_S and not gaps
    return is_met


def wait_for_index(client: Client, id: str) -> float:
    began = time.monotonic()
    while show(client, id) and time.monotonic() - began < 3 * GOAL_RECOVERY_S:
        time.sleep(5)  # so that the nodes do most of the work without being asked
    return time.monotonic() - began


def main() -> None:
    """Run the benchmark, print the results, and exit with 1 if a goal is missed."""
    run_optimized()
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workflow_search", description=__doc__
    )
    parser.add_argument("--queued", type=int, default=1_000_000)
    parser.add_argument("--queues", type=int, default=2000)
    parser.add_argument("--members", type=int, default=20_000)
    parser.add_argument("--nodes", type=int, default=1)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-workflow-search-") as folder,
        running(cluster := TimedCluster(Path(folder), given.nodes, shards=8)),
        Client(cluster.url, timeout=60.0) as client,
    ):
        app = Celery(broker=cluster.url, backend=cluster.url)

        def steps(**options: str) -> str:
            tasks = [app.signature("shop.step", queue="tenant-0") for _ in range(CHAIN_STEPS)]
            return str(chain(*tasks).apply_async(**options).id)

        parts = [app.signature("shop.part", (n,), queue="tenant-1") for n in range(given.members)]
        began = time.time()
        workflows = {"first": steps(), "chord": chord(parts)(app.signature("shop.total")).id}
        publish(client, given.queued, given.queues)
        workflows |= {"compressed": steps(compression="gzip"), "last": steps()}
        print(f"{describe_python()}, nodes={given.nodes}: queued in {time.time() - began:.0f} s")
        print(f"no gap after {wait_for_index(client, workflows['last']):.0f} s")
        is_met = measure(cluster, client, workflows)
        node = cluster.leader_of_queue("tenant-0")
        cluster.kill(node)
        if given.nodes == 1:
            cluster.restart(node)
            cluster.wait_ready(120.0)
        began = time.time()
        print("after a failover:", *show(client, workflows["last"]))
        wait_for_index(client, workflows["last"])
        print(f"no gap after {(recovery_s := time.time() - began):.0f} s")
        print(f"longest loop iterations in ms: {cluster.long_turns(began)[:5]}")
        is_met &= measure(cluster, client, workflows) and recovery_s < GOAL_RECOVERY_S
        sizes = [resident_mb(node.process.pid) for node in cluster.running if node.process]
        print(f"largest node: {max(sizes):.0f} MB")
    raise SystemExit(0 if is_met else 1)


if __name__ == "__main__":
    main()
