"""`make bench-task-list`: measures the task list with 1 million queued and 5 million finished.

Each figure is the time of one HTTP request for 50 tasks together with the counts of all states.
The queued tasks are spread over three queues, 20 names and 100 fairness keys. In addition, 100,000
tasks are scheduled, one in ten of them a retry, and 1,000 are in flight.
"""

import argparse
import json
import statistics
import tempfile
import time
import urllib.request
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from benchmarks.history import running, timed_ms, turns, work
from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.timed_cluster import TimedCluster
from broker.client import Client, Content
from broker.protocol import task_key

QUEUES = ("mail", "reports", "imports")
IN_FLIGHT = 1000
REPEATS = 7
GOAL_MS = 300
STATES = ("running", "queued", "scheduled", "retrying", "failed", "succeeded", "")
FILTERS: dict[str, dict[str, str]] = {
    "none": {},
    "task": {"task": "step7"},
    "queue": {"queue": "mail"},
    "key": {"key": "tenant-7"},
    "rare key": {"key": "rare"},
    "rare task": {"task": "nowhere"},
    "rare text": {"text": "999007"},
}


def publish(client: Client, count: int, *, delay_ms: int = 0) -> None:
    """Publish tasks with the headers that Celery sends. The last one has a rare fairness key."""
    now_ms = int(time.time() * 1000)
    for number in range(count):
        id = str(uuid.uuid4())
        headers = {
            **dict.fromkeys(("shadow", "eta", "expires", "group", "group_index", "parent_id")),
            "lang": "py",
            "task": f"shop.tasks.step{number % 20}",
            "id": id,
            "root_id": id,
            "retries": int(bool(delay_ms) and number % 10 == 7),
            "timelimit": [None, None],
            "argsrepr": f"({number}, 'EUR')",
            "kwargsrepr": "{}",
            "origin": "gen4711@web1",
            "x-key": "rare" if number == count - 1 else f"tenant-{number % 100}",
        }
        options = {"key": task_key(id)}
        if delay_ms:
            options["not_before_ms"] = now_ms + delay_ms + number * 7919 % delay_ms
        content = Content({"correlation_id": id}, headers, b'[[%d, "EUR"], {}, {}]' % number)
        client.publish_nowait(content, routing_key=QUEUES[number % len(QUEUES)], options=options)
        if number % 2000 == 0:
            client.flush()
    client.flush()


def request(url: str, query: dict[str, str]) -> dict[str, Any]:
    given = urlencode({name: value for name, value in query.items() if value})
    with urllib.request.urlopen(f"{url}/tasks?counts=true&{given}", timeout=60) as response:
        page: dict[str, Any] = json.load(response)
    return page


def measure(url: str) -> float:
    """Print the median time of each state with each filter, and return the highest."""
    print(f"\n{'median ms (rows)':<18}{''.join(f'{name:>12}' for name in FILTERS)}")
    medians, slowest = [], 0.0
    for state in STATES:
        cells = []
        for filters in FILTERS.values():
            query = {"state": state, **filters}
            times = [timed_ms(lambda q=query: request(url, q)) for _ in range(REPEATS)]
            page = request(url, query)
            medians.append(statistics.median(times))
            slowest = max(slowest, *times)
            cells.append(f"{medians[-1]:.0f} ({len(page['tasks'])}{'+' * page['partial']})")
        print(f"{state or 'all finished':<18}{''.join(f'{cell:>12}' for cell in cells)}")
    print(f"+ marks a partial page. The slowest single request took {slowest:.0f} ms.")
    print(f"counts: {request(url, {'limit': '0'})['counts']}")
    return max(medians)


def main() -> None:
    """Run the benchmark, print the results, and exit with 1 if the goal is missed."""
    run_optimized()
    parser = argparse.ArgumentParser(prog="python -m benchmarks.task_list", description=__doc__)
    parser.add_argument("--finished", type=int, default=5_000_000)
    parser.add_argument("--queued", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, default=1)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-task-list-") as folder, ExitStack() as stack:
        cluster = stack.enter_context(running(TimedCluster(Path(folder), given.nodes, shards=8)))
        began = time.time()
        work(cluster.url, 0, given.finished)
        client = stack.enter_context(Client(cluster.url, timeout=60.0))
        for queue in QUEUES:
            client.declare_queue(queue)
        publish(client, given.queued + IN_FLIGHT)
        publish(client, given.queued // 10, delay_ms=86_400_000)
        channel = client.channel()
        channel.set_prefetch(IN_FLIGHT)
        channel.consume(QUEUES[0])
        for _ in range(IN_FLIGHT):
            client.next_event(60.0)
        print(
            f"{describe_python()}, nodes={given.nodes}: {client.tasks.size().tasks:,} finished and "
            f"{given.queued:,} queued tasks after {time.time() - began:.0f} s"
        )
        began = time.time()
        highest = measure(cluster.nodes[0].http_url)
        turns(cluster, "while listing", began)
    print(f"highest median: {highest:.0f} ms; the goal is {GOAL_MS} ms")
    raise SystemExit(highest > GOAL_MS)


if __name__ == "__main__":
    main()
