"""Identifies the calls of paused tasks for the state machine, which does not read payloads.

A node marks the calls that are published during a pause. The shard leader finds all others, such as
an existing backlog, by checking each delivery before it is sent. A pause therefore applies to
workers of every version. When it finds one, it also checks the next ready messages, so that a
backlog is set aside in batches instead of one prefetch window at a time.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from broker.core.shard.shard import Shard
from broker.services.queues.machine import QueueMachine
from broker.services.queues.set_aside.task_names import find_task_names
from broker.services.queues.set_aside.waits import SetAsideTasks
from broker.wire.effects import Deliver
from broker.wire.set_aside import SetAside

SCAN_MAX: Final = 500
SCAN_BYTES_MAX: Final = 2 << 20


@dataclass(slots=True)
class _Scan:
    """The progress of checking one queue's ready messages."""

    since: int  #: the newest pause that the scan has considered
    token: int = 0  #: the delivery that triggered the last batch
    after: dict[int, int] = field(default_factory=dict)  #: priority -> last ID checked


class PausedTaskFilter:
    """Withholds the deliveries of paused tasks on the shards that this node leads."""

    def __init__(self) -> None:
        self._scans: dict[int, _Scan] = {}  #: by queue
        self.withheld: set[tuple[int, int, int, int]] = set()
        """(shard, queue, ID, token) of the deliveries whose `SetAside` has not been applied yet.

        That command takes the message back even if the task has been resumed in the meantime, so
        resending the delivery would run the task twice.
        """

    def intercept(
        self, shard: Shard, aside: SetAsideTasks | None, delivery: Deliver, payload: bytes
    ) -> bool:
        """Return whether a delivery must not be sent, and if so propose to set it aside."""
        if self.withheld and _key(shard, delivery) in self.withheld:
            return True
        if aside is None or delivery.ending:
            return False
        task = _withheld_name(aside, delivery.id, payload)
        # A delivery from before the pause may have reached the worker, even if it is being resent.
        if not task or delivery.token < aside.pauses[task].since:
            return False
        self._scan_ahead(shard, aside, delivery)
        shard.submit(SetAside(delivery.queue, task, (delivery.id,), delivery.token))
        self.withheld.add(_key(shard, delivery))
        return True

    def _scan_ahead(self, shard: Shard, aside: SetAsideTasks, delivery: Deliver) -> None:
        queue, since = delivery.queue, max(pause.since for pause in aside.pauses.values())
        scan = self._scans.get(queue)
        if scan is None or scan.since != since:
            scan = self._scans[queue] = _Scan(since)
        if scan.token == delivery.token:  # scan once per log entry
            return
        scan.token, size = delivery.token, 0
        found: dict[str, list[int]] = defaultdict(list)
        queues = shard.machine[QueueMachine].view
        for priority, id in queues.ready_after(queue, scan.after, SCAN_MAX):
            payload = shard.message(id).payload
            scan.after[priority], size = id, size + len(payload)
            if task := _withheld_name(aside, id, payload):
                found[task].append(id)
            if size >= SCAN_BYTES_MAX:
                break
        for task, ids in found.items():
            shard.submit(SetAside(queue, task, tuple(ids)))

    def on_applied(self, number: int, command: SetAside) -> None:
        self.withheld.discard((number, command.queue, command.ids[0], command.token))

    def follow(self, number: int) -> None:
        """Forget a shard's proposals, which the next leader has applied or will never apply."""
        self.withheld = {key for key in self.withheld if key[0] != number}

    def forget(self, queue: int) -> None:
        self._scans.pop(queue, None)


def _withheld_name(aside: SetAsideTasks, id: int, payload: bytes) -> str:
    for name in find_task_names(payload, aside.pauses):
        if aside.withholds(name, id):
            return name
    return ""


def _key(shard: Shard, delivery: Deliver) -> tuple[int, int, int, int]:
    return shard.number, delivery.queue, delivery.id, delivery.token
