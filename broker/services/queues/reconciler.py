"""Reconciles the queues in a node's memory and in the shards it leads with the topology.

A node propagates each metadata change immediately. Because such a command can be lost in a
failover, the node also compares its state machines with the topology once per second.

**Settings** are derived from a queue's arguments and from policies. They carry the index of the
entry that last changed either, so a leader with a stale replica of the metadata shard cannot
overwrite newer settings. An argument that could drop messages waits; see `bounds.py`.

**Unused queues** are auto-delete queues that have lost their last consumer, and queues that have
been idle for too long. They are removed in two steps:

1. `Retire` makes the queue unusable, provided that it is still unused.
2. `QueueRemove` removes the queue from the topology.

The queue's own shard makes the decision, because it tracks the queue's use. A declaration, consumer
or message that arrives before `Retire` keeps the queue alive. After `Retire`, the queue appears not
to exist.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from broker.core.cluster.cluster import Cluster
from broker.core.metadata.records import QueueRecord
from broker.core.sessions.sessions import LocalSessions
from broker.core.sessions.steps import StepRunner
from broker.core.shard.memory import MemoryShard
from broker.core.shard.shard import Shard
from broker.protocol import MEMORY_SHARD
from broker.services.queues.bounds import safe_bounds, with_bounds_in_effect
from broker.services.queues.machine import QueueMachine
from broker.services.queues.places import QueueLocator
from broker.wire import commands as c
from broker.wire.arguments import bounds_of, with_bounds
from broker.wire.base import convert_struct
from broker.wire.commands import encode, index_of
from broker.wire.features import Release
from broker.wire.plans import TOPOLOGY
from broker.wire.settings import NUMBER_MAX, QueueSettings

QUEUES_PER_STEP: Final = 500
"""Number of queues after which the periodic check continues with the next shard in a later step."""
_SPECIAL_QUEUES: Final = (c.UNROUTABLE_TASKS, c.LOST_TASKS)


class QueueReconciler:
    """Keeps the queues that this node leads consistent with the metadata shard."""

    def __init__(self, cluster: Cluster, places: QueueLocator, sessions: LocalSessions) -> None:
        self._sessions = sessions
        self._cluster, self._topology, self._places = cluster, cluster.topology, places
        self._unused: set[int] = set()  #: queues to remove unless they are used again
        self._checks = StepRunner(cluster)

    def create(self, record: QueueRecord) -> None:
        """Create a queue on its shard, ahead of any command that uses it.

        On a replicated shard, the `QueueCreate` command has low priority and is batched with the
        first command that uses the queue.
        """
        shard, topology = self._places.led_shard_of(record), self._topology
        if shard is None:
            return
        self._enable_finalization(shard)
        settings, index = topology.effective_settings(record).settings, topology.policies_index
        create = convert_struct(
            c.QueueCreate, record, queue=record.id, settings=settings, topology=index
        )
        if isinstance(shard, Shard) and self._cluster.config.batch_delay_ms:
            shard.inbox.add_first(encode(create), low_priority=True)
            self._cluster.low_priority = True
        else:
            shard.submit(create)

    def _enable_finalization(self, shard: Shard | MemoryShard) -> None:
        """Enable finalization of removed tasks on a replicated shard."""
        if (
            shard.number != MEMORY_SHARD
            and not shard.machine[QueueMachine].view.finalization_enabled
        ):
            shard.submit(c.EndsBegin())

    def drop_queue(self, queue: int, number: int) -> None:
        """Drop a queue from shard `number`, because it was removed from the topology."""
        self._unused.discard(queue)
        memory, shard = self._cluster.memory, self._cluster.shards.get(number)
        if number == MEMORY_SHARD:
            if memory.waiting or memory.machine[QueueMachine].view.has_queue(queue):
                memory.submit(c.QueueDrop(0, 0, 0, queue))
        elif shard is not None and shard.in_service:
            shard.submit(c.QueueDrop(0, 0, 0, queue))

    def on_session_moved(self, session: int, *, here: bool) -> None:
        """Create or drop the memory queues of a session that moved to or from this node."""
        for record in self._topology.owned_by(session):
            if here:
                self.create(record)
            elif record.shard == MEMORY_SHARD:
                self.drop_queue(record.id, MEMORY_SHARD)

    def reconcile(self, shard: Shard | MemoryShard) -> None:
        """Reconcile the queues of a shard that this node leads with the topology.

        A queue that is missing from the topology has been removed, unless it is newer than this
        node's replica of the metadata shard.
        """
        queues, newest = shard.machine[QueueMachine].view, self._cluster.shard_zero.applied
        if next(queues.queues(), None) is not None:
            self._enable_finalization(shard)
        for queue in list(queues.queues()):
            record = self._topology.queue_by_id(queue)
            is_here = record is not None and self._places.led_shard_of(record) is shard
            if not is_here and index_of(queue) <= newest:
                shard.submit(c.QueueDrop(0, 0, 0, queue))
        for record in self._topology.queues():
            if record.shard == shard.number and not queues.has_queue(record.id):
                self.create(record)
            elif record.shard == shard.number and record.name in _SPECIAL_QUEUES:
                # An earlier release gave it other settings. No policy has changed, so date the
                # settings by the last entry that they reflect.
                self._configure(shard, record, newest)
        self.configure(shard)
        self._unused.update(queues.unused_queues())

    def reconcile_all(self) -> None:
        """Reconcile all shards that this node leads, and advance the removal of unused queues."""
        for _ in self._check():
            pass

    def check_periodically(self) -> None:
        """Do the work of `reconcile_all` in steps, unless the previous check is unfinished."""
        if not self._checks:
            self._checks.start(self._check())

    def _check(self) -> Iterator[None]:
        checked = 0
        for shard in self._cluster.served_shards():
            if checked >= QUEUES_PER_STEP:
                checked = 0
                yield
            if shard in self._cluster.served_shards():
                self.reconcile(shard)
                checked += shard.machine.queue_count
        for queue in sorted(self._unused):
            self._remove(queue)

    # --- settings -------------------------------------------------------------------------

    def configure_all(self) -> None:
        """Update the settings of all queues whose policy has changed."""
        for shard in self._cluster.served_shards():
            self.configure(shard)

    def configure(self, shard: Shard | MemoryShard) -> None:
        """Update the settings of a shard's queues where they are out of date.

        This includes queues that the shard has not created yet, because a pending `QueueCreate` may
        carry old settings.
        """
        topology, newest = self._topology, self._topology.policies_index
        if not newest:
            return  # no settings have ever changed
        for record in topology.queues():
            if record.shard == shard.number and self._places.led_shard_of(record) is shard:
                self._configure(shard, record, newest)

    def configure_queue(self, record: QueueRecord) -> None:
        """Update the settings of one queue, if this node leads its shard."""
        if (shard := self._places.led_shard_of(record)) is not None:
            self._configure(shard, record, self._topology.policies_index)

    def _configure(self, shard: Shard | MemoryShard, record: QueueRecord, newest: int) -> None:
        """Give a queue the settings as of entry `newest`, apart from bounds that must wait."""
        queue = shard.machine[QueueMachine].view.queue(record.id)
        settings, index = (None, 0) if queue is None else (queue.settings, queue.settings_index)
        current = record if queue is None else with_bounds_in_effect(record, queue)
        if index < newest and settings != (wanted := self._settings(current, record)):
            bounds = bounds_of(current.arguments)
            change = None if self._cluster.lacks(Release.V0_6) else c.BoundsChange(bounds, bounds)
            shard.submit(c.Configure(record.id, wanted, newest, change))
        if queue is None or current is record or index > newest:
            return
        # The bounds get a command of their own, because the shard may find that they must wait.
        final = self._topology.effective_settings(record).settings
        before = bounds_of(queue.arguments)
        after = safe_bounds(queue, bounds_of(record.arguments), final)
        if after != before:
            following = replace(record, arguments=with_bounds(record.arguments, after))
            wanted = self._settings(following, record)
            shard.submit(c.Configure(record.id, wanted, newest, c.BoundsChange(before, after)))

    def _settings(self, record: QueueRecord, final: QueueRecord) -> QueueSettings:
        """Return the settings of a queue that may be waiting for the bounds of `final`."""
        settings = self._topology.effective_settings(record).settings
        if record is final or settings.bytes_max is not None:
            return settings
        if self._topology.effective_settings(final).settings.bytes_max is None:
            return settings
        # A queue tracks sizes only under a byte limit, and needs them to find out when it fits.
        return replace(settings, bytes_max=NUMBER_MAX)

    # --- unused queues --------------------------------------------------------------------

    def remove_unused(self, queue: int) -> None:
        """Start or continue the removal of an unused or retired queue."""
        self._unused.add(queue)
        self._remove(queue)

    def _remove(self, queue: int) -> None:
        """Advance a queue's removal by one step, or cancel it if the queue is in use again."""
        record = self._topology.queue_by_id(queue)
        shard = None if record is None else self._places.led_shard_of(record)
        if record is None or shard is None:
            self._unused.discard(queue)
        elif shard.machine[QueueMachine].view.is_retired(queue):
            self._cluster.submit(TOPOLOGY, encode(c.QueueRemove(0, 0, 0, queue)))
        elif shard.machine[QueueMachine].view.is_unused(queue):
            # A memory queue loses its consumers when it moves, until its owner subscribes again.
            if not (record.owner and self._sessions.is_away(record.owner, self._cluster.now_ms)):
                shard.submit(c.Retire(queue))
        else:
            self._unused.discard(queue)
