"""Proposes the commands with which a shard leader drives the finalization of removed tasks.

- `EndsSort` adds newly removed tasks to the history, and keeps those whose result may be awaited.
- `EndsWake` delivers merged calls to workers once the call that they were merged into has left the
  queue.
- `EndsForget` discards the tasks of a deleted queue, if no worker has finalized them for a day.

Each shard has at most one of these commands pending, and a node proposes at most one per tick.
Purging a million tasks therefore takes a small share of the node's time for several minutes. See
`pending.py` for the states.
"""

from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.run_records import logged_run_record
from broker.core.metadata.records import QueueRecord
from broker.core.shard.shard import Shard
from broker.protocol import Content, content_of, headers_of
from broker.services.queues.finalize.pending import HOUR_MS, PendingFinalizations, RemovalCause
from broker.services.queues.machine import QueueMachine
from broker.tasks.model.dead_letters import was_finalized
from broker.tasks.model.headers import build_run_record
from broker.tasks.model.links import message_followers
from broker.wire import commands as c
from broker.wire.queues import (
    BEAT_DUE,
    BEAT_REQUESTED,
    DEAD_LETTER,
    OPERATOR_QUEUES,
    Ending,
    MessageState,
    removal_reason,
)
from broker.wire.task_ends import MESSAGE_MAX, EndState, encode_end, truncate_text
from broker.wire.unique import SUPERSEDED

BATCH_MAX: Final = 250
"""Maximum number of messages in one `EndsSort` or `EndsWake`."""
READ_MAX: Final = 4 << 20
"""Approximate maximum number of message bytes that are read to build one `EndsSort` command."""
EXAMINED_MAX: Final = 1000
"""Maximum number of deduplicated (merged) calls that the leader checks per shard in one tick."""
RETENTION_MS: Final = 24 * HOUR_MS
"""How long a removed task waits to be finalized if its queue is deleted or is not for workers.

Nothing else could erase such a task. In other queues, it waits as long as a ready task would.
"""
_NO_CALLBACKS: Final = b'{"callbacks": null, "errbacks": null, "chain": null, "chord": null}]'
"""Suffix of a task's JSON body if the task has no callbacks, chain or chord."""


@dataclass(slots=True)
class _LeaderState:
    """Tracks finalization progress on a shard that this node leads. It is not replicated."""

    shard: Shard
    is_busy: bool = False  #: a proposed command has not been applied yet
    names: list[tuple[str, str]] = field(default_factory=list)  #: queues remaining in this round
    following: dict[tuple[str, str], list[int]] = field(default_factory=dict)
    """The merged calls that remain to be examined in this round, by queue."""
    sort_next: set[tuple[str, str]] = field(default_factory=set)
    """Queues that have unclassified messages and whose last command was not an `EndsSort`."""


class FinalizationProposer:
    """Proposes finalization commands for the shards that this node leads."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._led: dict[int, _LeaderState] = {}

    def lead(self, shard: Shard) -> None:
        self._led[shard.number] = _LeaderState(shard)

    def follow(self, number: int) -> None:
        self._led.pop(number, None)

    def on_applied(self, number: int) -> None:
        """Record that a shard has applied its pending finalization command."""
        if (led := self._led.get(number)) is not None:
            led.is_busy = False

    def tick(self) -> None:
        """Propose at most one command, visiting shards and their queues round-robin."""
        for number, led in self._led.items():
            if led.is_busy or not led.shard.in_service:
                continue
            if (command := self._next_command(led)) is not None:
                led.is_busy = True
                led.shard.submit(command)
                self._led[number] = self._led.pop(number)
                return

    def _next_command(self, led: _LeaderState) -> c.AnyCommand | None:
        by_name = led.shard.machine[QueueMachine].view.pending_finalizations
        if not led.names:
            led.names = list(by_name)
            led.following = {name: ids for name, ids in led.following.items() if name in by_name}
            led.sort_next &= by_name.keys()
        looked = 0
        while led.names and looked < EXAMINED_MAX:
            name = led.names.pop()
            if (pending := by_name.get(name)) is None:
                continue
            looked += 1 + len(pending.following)
            if (command := self._command_for(led, name, pending)) is not None:
                return command
        return None

    def _command_for(
        self, led: _LeaderState, name: tuple[str, str], pending: PendingFinalizations
    ) -> c.AnyCommand | None:
        """Return the next finalization command for a queue, or None if there is nothing to do.

        `EndsSort` alternates with the other commands, so that neither kind starves.
        """
        if pending.unsorted and name in led.sort_next:
            led.sort_next.remove(name)
            return self._classify_command(led.shard, name, pending)
        command = self._wake_command(led, name, pending) or self._forget_command(name, pending)
        if not pending.unsorted:
            return command
        if command is not None:
            led.sort_next.add(name)
        return command or self._classify_command(led.shard, name, pending)

    def _wake_command(
        self, led: _LeaderState, name: tuple[str, str], pending: PendingFinalizations
    ) -> c.EndsWake | None:
        if not pending.following:
            return None
        left = led.following[name] = led.following.get(name) or list(reversed(pending.following))
        queues = led.shard.machine[QueueMachine].view
        record = self._cluster.topology.queue_named(*name)
        due: list[int] = []
        for _ in range(min(len(left), EXAMINED_MAX)):
            id = left.pop()
            again_ms = pending.following.get(id)
            if again_ms is None or again_ms > self._cluster.unix_ms:
                continue
            first = (
                None
                if record is None
                else queues.message_state(record.id, pending.merged[id].message)
            )
            if first is None or first.state is MessageState.PARKED:
                due.append(id)
                if len(due) == BATCH_MAX:
                    break
        return c.EndsWake(*name, tuple(due)) if due else None

    def _forget_command(
        self, name: tuple[str, str], pending: PendingFinalizations
    ) -> c.EndsForget | None:
        now_ms = self._cluster.unix_ms
        has_queue = self._cluster.topology.queue_named(*name) is not None
        if has_queue and name[1] not in OPERATOR_QUEUES:
            return None
        oldest_ms = pending.oldest_ms(has_queue=has_queue)
        if oldest_ms is None or oldest_ms > now_ms - RETENTION_MS:
            return None
        return c.EndsForget(*name, now_ms - RETENTION_MS, has_queue)

    def _classify_command(
        self, shard: Shard, name: tuple[str, str], pending: PendingFinalizations
    ) -> c.EndsSort:
        record = self._cluster.topology.queue_named(*name)
        ids: list[int] = []
        ends: list[bytes] = []
        awaited: list[int] = []
        read_max, size = shard.bytes_read + READ_MAX, 0
        for id, cause in pending.unsorted.next_batch(BATCH_MAX):
            message = shard.message(id)
            task = _decode_task(message.payload)
            ids.append(id)
            if task is None or not self._needs_finalization(
                shard, record, cause, message, task, had_workers=pending.had_workers
            ):
                ends.append(b"")
            else:
                detail = pending.merged[id].task_id if id in pending.merged else cause.by
                end = _encode_history_record(task, cause.ending, detail, shard.time_of(id))
                ends.append(logged_run_record(self._cluster, end))
                if _may_be_awaited(task):
                    awaited.append(id)
            size += len(message.payload)
            if shard.bytes_read + size >= read_max:
                break
        return c.EndsSort(*name, tuple(ids), tuple(ends), tuple(awaited), size)

    def _needs_finalization(
        self,
        shard: Shard,
        record: QueueRecord | None,
        cause: RemovalCause,
        message: c.Enqueue,
        task: Content,
        *,
        had_workers: bool,
    ) -> bool:
        """Return whether a removed task still needs a final state from this queue.

        Return False if the task already has a final state or will reach a worker through another
        queue.
        """
        queues, headers = shard.machine[QueueMachine].view, task.headers
        if cause.ending == Ending.MERGED or cause.by == SUPERSEDED:
            # No caller waits for a periodic task, and a duplicate is often the same call, sent by
            # two schedulers.
            return BEAT_DUE not in headers or BEAT_REQUESTED in headers
        has_workers = had_workers or (record is not None and queues.has_workers(record.id))
        if was_finalized(headers, had_workers=has_workers):
            return False
        if cause.by != DEAD_LETTER or record is None or not queues.has_queue(record.id):
            return True
        is_over = cause.ending == Ending.EXPIRED and headers.get("expires") is not None
        if not is_over and not has_workers:
            return False  # this is a delay queue, so the task will still run
        settings, _ = queues.settings(record.id)
        if settings.dead_exchange is None:
            return True
        key = message.routing_key if settings.dead_key is None else settings.dead_key
        targets = self._cluster.topology.route(
            record.vhost, settings.dead_exchange, key, partial(headers_of, message.payload)
        )
        records = [self._cluster.topology.queue_by_id(queue) for _, queue in targets or ()]
        return not any(
            self._can_reach_worker(each, is_over=is_over) for each in records if each is not None
        )

    def _can_reach_worker(self, target: QueueRecord, *, is_over: bool) -> bool:
        """Return whether a dead letter in `target` can reach a worker without intervention.

        `is_over` means that the task's `expires` time has passed. The task can then no longer run,
        so it must reach a worker that can finalize it.
        """
        shard = self._cluster.shards.get(target.shard)
        # This node has no replica to check. Assume that the task runs unless it has expired,
        # because a task that will run must not be marked as revoked.
        if shard is None:
            return not is_over
        queues = shard.machine[QueueMachine].view
        if queues.has_workers(target.id):
            return True
        settings = self._cluster.topology.effective_settings(target).settings
        passes_on = settings.dead_exchange is not None and settings.ttl_ms is not None
        return not is_over and (passes_on or queues.counts(target.id)[2] > 0)


def _decode_task(payload: bytes) -> Content | None:
    """Return a message's content if it is a Celery task, otherwise None."""
    content = content_of(payload)
    is_task = isinstance(content.headers.get("task"), str) and "id" in content.headers
    return content if is_task else None


def _may_be_awaited(task: Content) -> bool:
    """Return whether anything may depend on the task: a result, a callback or a group.

    The result is also true if the body is not in the usual JSON form, because only a worker can
    decode such a body.
    """
    headers = task.headers
    is_alone = headers.get("ignore_result") is True and headers.get("group") is None
    return not (is_alone and task.body.endswith(_NO_CALLBACKS))


def _encode_history_record(task: Content, ending: int, detail: str, sent_ms: int) -> bytes:
    state = EndState.MERGED if ending == Ending.MERGED else EndState.REVOKED
    end = build_run_record(task.headers, state, sent_ms)
    end.message = truncate_text(removal_reason(ending, detail), MESSAGE_MAX)
    if not task.body.endswith(_NO_CALLBACKS):
        end.followers = message_followers(task.body, task.properties, end.group_id)
    return encode_end(end)
