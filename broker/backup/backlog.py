"""Describes the work that a restored cluster will deliver, which may already have been done."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from broker.backup.file_format import Backup
from broker.backup.overdue_entries import RestoredValues, overdue_entries
from broker.backup.restored_state import RestoredCluster, load_machine
from broker.core.metadata.machine import MetadataMachine
from broker.core.metadata.records import QueueRecord
from broker.core.metadata.restore_pause import is_exempt
from broker.core.shard.machine import ShardMachine
from broker.services.cache.machine import CacheMachine
from broker.services.queues.machine import QueueMachine
from broker.services.queues.pages import tally
from broker.services.queues.queue import Queue
from broker.tables import table
from broker.text.formatting import count_text, timestamp_text
from broker.wire.plans import TOPOLOGY

ROWS_MAX: Final = 20
"""Maximum number of queues, and of schedule entries, to list. The totals include the others."""


class QueueBacklog(NamedTuple):
    """The waiting messages of a restored queue."""

    vhost: str
    name: str
    queued: int  #: ready or being moved
    overdue: int  #: scheduled for a time that has passed
    later: int  #: scheduled for a later time, or set aside
    unfinalized: int


def describe_backlog(backup: Backup, cluster: RestoredCluster, now_ms: int) -> str:
    """Return a report of the messages and schedule entries that are waiting at `now_ms`."""
    machines = [load_machine(cluster, shard.number) for shard in cluster.shards]
    queues = [
        _count(record, queue, now_ms)
        for record in machines[TOPOLOGY][MetadataMachine].topology.queues()
        if not is_exempt(record)
        and (queue := machines[record.shard][QueueMachine].view.queue(record.id)) is not None
    ]
    queues = [each for each in queues if any(each[2:])]
    queues.sort(key=lambda each: -each.queued - each.overdue)
    shards = list(zip(cluster.shards, machines, strict=True))
    entries = sorted(
        (timestamp_text(entry.next_ms or 0), vhost, entry.scheduler, entry.name, entry.task)
        for vhost in _find_vhosts(machines)
        for entry in overdue_entries(RestoredValues(backup, shards, vhost), now_ms)
    )
    queued = count_text(sum(each.queued for each in queues), "message")
    overdue = count_text(sum(each.overdue for each in queues), "scheduled message")
    noun = "entry" if len(entries) == 1 else "entries"
    parts = (
        f"Queued: {queued}. Overdue: {overdue} and {len(entries):,} schedule {noun}.",
        _short_table(("VHOST", "QUEUE", "QUEUED", "OVERDUE", "LATER", "LOST OR REMOVED"), queues),
        _short_table(("DUE", "VHOST", "APP", "ENTRY", "TASK"), entries),
    )
    return "\n\n".join(filter(None, parts))


def _count(record: QueueRecord, queue: Queue, now_ms: int) -> QueueBacklog:
    columns = () if queue.attributes is None else queue.attributes.scheduled
    overdue = sum(each.count_due_between(0, now_ms) for each in columns if each is not None)
    counts = tally(queue)
    queued, later = counts.ready + counts.departing, counts.scheduled - overdue
    return QueueBacklog(record.vhost, record.name, queued, overdue, later, counts.unended)


def _find_vhosts(machines: Sequence[ShardMachine]) -> set[str]:
    """Return the virtual hosts that have declarations or cached values, and the default one."""
    vhosts = {"/", *machines[TOPOLOGY][MetadataMachine].topology.vhosts()}
    for machine in machines:
        after = b""
        while keys := machine[CacheMachine].scan(b"", after, 1):
            vhost = keys[0].partition(b"\0")[0]
            vhosts.add(vhost.decode())
            after = vhost + b"\1"
    return vhosts


def _short_table(heads: tuple[str, ...], rows: Sequence[tuple[str | int, ...]]) -> str:
    more = f"\nand {len(rows) - ROWS_MAX:,} more" if len(rows) > ROWS_MAX else ""
    return table(heads, rows[:ROWS_MAX]) + more if rows else ""
