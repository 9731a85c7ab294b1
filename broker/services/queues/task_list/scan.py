"""One step of a scan for unfinished tasks, which reads one shard for a few milliseconds.

A step is limited by counting units of work. One unit corresponds to about a microsecond.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from heapq import merge
from itertools import chain, islice
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import View
from broker.protocol import headers_of
from broker.services.queues.dead_letters import MOVED
from broker.services.queues.fairness.scheduler import FairScheduler
from broker.services.queues.machine import QueueMachine
from broker.services.queues.pages import describe_message
from broker.services.queues.queue import Queue
from broker.services.queues.task_list import sources
from broker.services.queues.task_list.retry_index import RetryIndex
from broker.services.queues.task_list.sources import Source
from broker.services.queues.unique.unique_queue import UniqueQueue
from broker.services.queues.waiting import WORKER_ID
from broker.tasks.model.dead_letters import QueueUse, is_dead_letter
from broker.tasks.model.header_filter import HeaderFilter, describe
from broker.tasks.model.headers import Headers, eta_ms, retries_in, string_in
from broker.tasks.model.status import Status, message_evidence, message_reason
from broker.wire import live_tasks as wire
from broker.wire.commands import command_id
from broker.wire.keys import KEY, KEYS_PER_QUEUE_MAX
from broker.wire.live_tasks import LiveTask, ScannedTasks, ScanQuestion, ScanStep, Stage
from broker.wire.queues import DEATHS, OPERATOR_QUEUES, MessageView, Seen, task_key
from broker.wire.set_aside import PAUSED

UNITS_MAX: Final = 3500
READ_UNITS: Final = 8
ROW_UNITS: Final = 20
BYTES_PER_UNIT: Final = 1024
INDEXED_MIN: Final = 100
"""Number of delayed messages from which a queue's retries are indexed."""
SAMPLES_MAX: Final = 200
"""Maximum number of queues without workers whose first message is read to see if it is a task.

Further queues are assumed to contain tasks.
"""
DEAD_SAMPLES_MAX: Final = 4
"""Number of further messages read at the head of a queue that starts with a dead letter."""
_MAY_HAVE: Final[Mapping[Stage, Callable[[Queue], object]]] = {
    Stage.IN_FLIGHT: lambda queue: queue.checked_out,
    Stage.WAITING: lambda queue: queue.filled or queue.attributes or queue.pending_finalizations,
    Stage.DELAYED: lambda queue: queue.attributes,
}
"""Cheap tests that rule out most queues, because every step visits all of a shard's queues."""


class TaskScan:
    """Answers one `ScanQuestion` on a shard that this node leads."""

    def __init__(
        self, cluster: Cluster, view: View, question: ScanQuestion, indexes: dict[int, RetryIndex]
    ) -> None:
        """Prepare the step. `indexes` are the shard's, by queue id, and outlive it."""
        self._indexes = indexes
        self._cluster, self._view, self._question = cluster, view, question
        self._machine = view.machine[QueueMachine].view
        self._filter = HeaderFilter(question.filter)
        self._queues: dict[int, tuple[Queue, str]] = {}
        self._units = self._samples = 0
        self._read_before = view.bytes_read()

    def run(self) -> ScanStep:
        """Read messages until the page is full, the budget is spent or none are left."""
        question, view = self._question, self._view
        step = ScanStep(found := ScannedTasks())
        for id in [id for id in self._indexes if not self._machine.has_queue(id)]:
            del self._indexes[id]
        positions = merge(*self._streams(found))
        self._units, self._read_before = 0, view.bytes_read()
        for position in positions:
            found.scanned += 1
            self._read(step, position)
            if not self._spend(0) or 0 < question.limit <= len(found.rows):
                found.next = position if next(positions, None) else None
                break
        return step

    def _spend(self, units: int) -> bool:
        """Record units of work, and return whether the budget allows more."""
        self._units += units
        read = self._view.bytes_read() - self._read_before
        return self._units + read // BYTES_PER_UNIT < UNITS_MAX

    def _streams(self, found: ScannedTasks) -> Iterator[Iterator[tuple[int, int, int]]]:
        """Yield the sequences of positions to read, and count the tasks that need no reading."""
        question = self._question
        is_first = question.after is None
        counts_unread = (
            not question.limit and question.stage is Stage.WAITING and self._filter.is_only_key
        )
        for queue in filter(_MAY_HAVE[question.stage], self._machine.all_queues()):
            unread = []
            for source in self._sources(queue):
                if counts_unread and (source.has_one_key or not question.filter.key):
                    found.matched += source.size * is_first
                else:
                    found.candidates += source.size * is_first
                    unread.append(source)
            for source in self._only_retries(queue, unread):
                yield _positions(source, queue.id, question.after or (0, 0, 0))

    def _only_retries(self, queue: Queue, delayed: list[Source]) -> list[Source]:
        """Narrow a long sequence down to its retries, if only they are wanted and all are known."""
        question = self._question
        if question.stage is not Stage.DELAYED or not question.filter.is_retry:
            return delayed
        # A unique task's message can be delayed again, which the index would miss.
        if isinstance(queue, UniqueQueue) or sum(each.size for each in delayed) < INDEXED_MIN:
            return delayed
        index = self._indexes.setdefault(queue.id, RetryIndex())
        source = index.update(queue, lambda each: retries_in(self._headers(each)) > 0, self._spend)
        return delayed if source is None else [source]

    def _headers(self, id: int) -> Headers:
        payload = self._view.message(id).payload
        self._units += READ_UNITS + len(payload) // BYTES_PER_UNIT
        return headers_of(payload)

    def _sources(self, queue: Queue) -> list[Source]:
        """Return a queue's messages in the requested stage, unless the filter rules them out."""
        stage, wanted = self._question.stage, self._question.filter
        record = self._cluster.topology.queue_by_id(queue.id)
        if record is None or record.vhost != self._question.vhost or record.name in OPERATOR_QUEUES:
            return []
        found: Iterable[Source]
        if stage is Stage.IN_FLIGHT:
            found = sources.in_flight_sources(queue, wanted.session)
        else:
            scheduler = self._machine.scheduler_of(queue.id)
            known = {} if scheduler is None else scheduler.by_name
            key = known.get(wanted.key) if wanted.key else None
            # A queue with too many fairness keys does not track the new ones.
            lacks_key = wanted.key and key is None and len(known) < KEYS_PER_QUEUE_MAX
            if lacks_key or wanted.queue not in ("", record.name):
                return []
            is_waiting = stage is Stage.WAITING
            found = (
                sources.waiting_sources(queue, scheduler, key)
                if is_waiting
                else sources.delayed_sources(queue)
            )
        filled = [source for source in found if source.size]
        if not filled or not self._has_live_tasks(queue, record.name, filled[0]):
            return []
        self._queues[queue.id] = queue, record.name
        return filled

    def _has_live_tasks(self, queue: Queue, name: str, source: Source) -> bool:
        """Return whether a queue is for tasks, as opposed to other messages or dead letters."""
        if (queue.ends_tasks and queue.consumers) or self._samples >= SAMPLES_MAX:
            return True
        self._samples += 1
        first = (id for _, id in islice(source.after((0, 0)), 1 + DEAD_SAMPLES_MAX))
        newest = (ready.last for ready in queue.by_priority if ready)
        for id in chain(first, newest):
            seen, headers = describe_message(queue, id), headers_of(self._view.message(id).payload)
            assert seen is not None
            if not is_dead_letter(self._message(name, seen, headers), lambda _: _use_of(queue)):
                return queue.ends_tasks or "task" in headers
        return False

    def _message(self, queue: str, seen: Seen, headers: Headers) -> MessageView:
        """Return the parts of a message that determine its task's status."""
        sent_ms, deaths = self._view.machine.time_of(seen.id), headers.get(DEATHS)
        return MessageView(
            queue=queue,
            id=seen.id,
            state=seen.state.value,
            priority=seen.priority,
            deliveries=seen.count,
            published_ms=sent_ms,
            age_ms=max(0, self._cluster.unix_ms - sent_ms),
            exchange="",
            routing_key="",
            bytes=0,
            due_ms=seen.due_ms,
            expires_ms=seen.expires_ms,
            revoked=seen.revoked,
            lost=seen.lost,
            calls=seen.calls,
            held=seen.held,
            moved=bool(deaths) and MOVED in (self._view.message(seen.id).options or ()),
            headers=dict(headers),
            deaths=[each for each in deaths if type(each) is dict] if type(deaths) is list else [],
        )

    def _read(self, step: ScanStep, position: tuple[int, int, int]) -> None:
        """Read one message, and count it or add it to the page if it matches."""
        question, found = self._question, step.found
        _, id, queue_id = position
        queue, name = self._queues[queue_id]
        headers = self._headers(self._listed_call(queue, id))
        is_match = question.filter.queue in ("", name) and self._filter.matches(headers)
        if not question.limit:
            found.matched += is_match
            found.retries += is_match and retries_in(headers) > 0
        elif is_match or question.stage is Stage.IN_FLIGHT:
            seen = describe_message(queue, id)
            assert seen is not None
            found.rows.append(row := self._row(queue, seen, headers, is_match=is_match))
            step.positions.append(position)
            self._units += ROW_UNITS + len(row.arguments) // 4

    def _listed_call(self, queue: Queue, id: int) -> int:
        """Of a unique task's waiting calls, return the requested one or else the one that runs."""
        if not isinstance(queue, UniqueQueue) or (copy := queue.calls.copy_of(id)) is None:
            return id
        calls = queue.calls.copies.get(copy[0], {})
        newest = next(reversed(calls), id)
        return next((each for each in self._requested_ids if each in calls), newest)

    @cached_property
    def _requested_ids(self) -> list[int]:
        """The IDs of the messages of the task that the filter names, if any."""
        task_id = self._question.filter.task_id or self._question.filter.text
        return [id for _, id, _ in self._machine.find(task_key(task_id))] if task_id else []

    def _row(self, queue: Queue, seen: Seen, headers: Headers, *, is_match: bool) -> LiveTask:
        machine = self._view.machine
        message = self._message(self._queues[queue.id][1], seen, headers)
        row = LiveTask(
            message.queue,
            seen.id,
            message.published_ms,
            max(0, eta_ms(message) or 0),
            retries_in(headers),
            string_in(headers, "id"),
            is_match=is_match,
        )
        if is_match:
            row.task, row.arguments, _ = describe(headers)
            row.key, row.root_id = string_in(headers, KEY), string_in(headers, "root_id")
        if self._question.stage is Stage.IN_FLIGHT:
            row.session, row.has_started = seen.session, seen.consumer == WORKER_ID
            row.delivered_ms = machine.time_of(command_id(seen.since, 0))
            row.obstacle = wire.REVOKED if seen.revoked_in_flight else ""
        else:
            row.obstacle = self._obstacle(queue, seen, message)
        return row

    def _obstacle(self, queue: Queue, seen: Seen, message: MessageView) -> str:
        status = message_evidence(message, lambda _: _use_of(queue)).status
        if status is Status.REVOKED:
            return message_reason(message, status)
        if status is not Status.QUEUED:
            return {Status.LOST: wire.LOST, Status.DEAD: wire.DEAD}.get(status, "")
        if seen.held:
            return seen.set_aside or wire.UNIQUE
        if queue.settings.paused:
            return PAUSED
        scheduler = self._machine.scheduler_of(queue.id)
        now_ms = self._cluster.rate_ms(self._view.shard)
        return "" if scheduler is None else _limit_on(scheduler, seen.id, now_ms)


def _use_of(queue: Queue) -> QueueUse:
    forwards = queue.settings.dead_exchange is not None
    return QueueUse(bool(queue.consumers), queue.ends_tasks, forwards)


def _limit_on(scheduler: FairScheduler, id: int, now_ms: int) -> str:
    # `FairScheduler.key_for` would create the default key, and a query must not change the state.
    number = scheduler.key_of.second_of(id)
    key = scheduler.by_name.get("") if number is None else scheduler.by_number.get(number)
    limit = "" if key is None else scheduler.blocking_limit(key, now_ms)
    return limit and (wire.ON_HOLD if limit == "hold" else wire.LIMITED)


def _positions(
    source: Source, queue: int, after: tuple[int, int, int]
) -> Iterator[tuple[int, int, int]]:
    """Yield (due time, message id, queue id) for the messages that follow the cursor."""
    due_ms, id, last_queue = after
    # A message that is in several queues has the same id in each.
    start = due_ms, max(0, id - 1) if queue > last_queue else id
    return ((due_ms, id, queue) for due_ms, id in source.after(start))
