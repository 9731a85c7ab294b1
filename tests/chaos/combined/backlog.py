"""Tasks that wait throughout a run, so that every restart, snapshot and rebuild is a large one."""

import time
from collections import Counter
from collections.abc import Iterator

from benchmarks.size.contents import BACKLOG, WAIT_S, WAITING, declare, publish, send_all, task_id
from broker.client import Client
from tests.chaos.combined.app import MAIN

DISK_BYTES_PER_TASK = 2000
CHECKPOINT_BYTES_PER_TASK = 42
TENANTS = 1000
DELAY_MS = 7 * 86_400_000


class Backlog:
    """A quarter has an ETA in the workload's queue. The rest is in a queue without workers."""

    def __init__(self, size: int) -> None:
        self.scheduled, self.ready = range(size // 4), range(size // 4, size)

    def send(self, address: str) -> None:
        send_all(address, map(declare, (BACKLOG, MAIN)))
        due_ms = int(time.time() * 1000) + DELAY_MS
        ids = (task_id(WAITING, n) for n in self.scheduled)
        send_all(address, (publish(MAIN, id, not_before_ms=due_ms) for id in ids))
        keyed = ((task_id(WAITING, n), f"tenant-{n % TENANTS}") for n in self.ready)
        send_all(address, (publish(BACKLOG, id, key) for id, key in keyed))

    def violations(self, client: Client) -> Iterator[str]:
        """Read every message, and report the tasks that are not queued exactly once."""
        for queue, state, numbers in (
            (MAIN, "scheduled", self.scheduled),
            (BACKLOG, "ready", self.ready),
        ):
            surplus = Counter(_task_ids(client, queue, state))
            surplus.subtract(task_id(WAITING, n) for n in numbers)
            for what, ids in (("missing", -surplus), ("extra", +surplus)):
                if ids:
                    yield f"{queue} has {ids.total()} {what} {state} tasks, such as {min(ids)}"


def _task_ids(client: Client, queue: str, state: str) -> Iterator[str]:
    page = None
    while page is None or page.next is not None:
        page = client.browse(queue, state, page and page.next, 1000, timeout=WAIT_S)
        yield from (each.task_id for each in page.messages)
