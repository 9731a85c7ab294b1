"""Read-only queries on the replicated state of one shard's queues."""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import chain, repeat

from broker.services.queues.fairness.demand import demand_of
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.fairness.purge import preview_step
from broker.services.queues.fairness.scheduler import FairScheduler
from broker.services.queues.finalize.pending import PendingFinalizations
from broker.services.queues.pages import (
    browse,
    describe_message,
    in_flight_count,
    oldest_ready_id,
    tally,
)
from broker.services.queues.queue import Queue
from broker.services.queues.set_aside.waits import SetAsideTasks
from broker.services.queues.state import ShardQueues
from broker.services.queues.task_keys import TaskKeyLog
from broker.services.queues.unique.unique_queue import UniqueQueue
from broker.services.queues.waiting import WORKER_ID
from broker.wire import effects as fx
from broker.wire.keys import PurgeQuestion, PurgeStep
from broker.wire.queues import (
    AWAITED,
    MessageState,
    QueueTally,
    Seen,
    Transfer,
)
from broker.wire.settings import (
    QueueSettings,
)

USE_RECORD_INTERVAL_MS = 60_000
"""Minimum interval between the log entries that record a message count as a use of a queue.

Counting a queue's messages restarts its idle expiry; see `QueueStateView.count`.
"""

SEARCHED_QUEUES_MAX = 64
"""With more queues in a shard, reading a message from disk is faster than looking in each queue."""


class QueueStateView:
    """A live view of a `QueueMachine`'s state, which stays valid when a checkpoint is loaded."""

    def __init__(self, state: ShardQueues) -> None:
        self._state = state

    def has_queue(self, queue: int) -> bool:
        return queue in self._state.queues

    def queues(self) -> Iterator[int]:
        """Return the ids of this shard's queues, oldest first."""
        return iter(self._state.queues)

    def settings(self, queue: int) -> tuple[QueueSettings, int]:
        """Return a queue's settings, and the metadata shard index from which they were derived."""
        found = self._state.queues[queue]
        return found.settings, found.settings_index

    def counts(self, queue: int) -> tuple[int, int, int]:
        """Return a queue's (ready, in flight, consumers) counts, or zeros if it is unknown."""
        found = self._state.queues.get(queue)
        if found is None:
            return 0, 0, 0
        return found.ready, in_flight_count(found), len(found.consumers)

    def count(self, queue: int, now_ms: int) -> tuple[int, int] | None:
        """Return a queue's (ready, consumers) counts, or None if a `Count` command is needed.

        Counting a queue's messages resets its idle timer, and only a command can record that. A
        command is therefore needed if the queue can expire. It is also needed if the queue is
        unknown or retired. A queue without consumers needs an occasional command too, because a
        policy may give it an expiry later.
        """
        found = self._state.queues.get(queue)
        if found is None or found.retired or found.expires_at() is not None:
            return None
        if not found.consumers and now_ms - found.touched_ms >= USE_RECORD_INTERVAL_MS:
            return None
        return found.ready, len(found.consumers)

    def has_workers(self, queue: int) -> bool:
        """Return whether a Celery worker has ever consumed from the queue."""
        found = self._state.queues.get(queue)
        return found is not None and found.ends_tasks

    @property
    def finalization_enabled(self) -> bool:
        """Whether the shard has applied `EndsBegin`."""
        return self._state.ends.is_on

    @property
    def pending_finalizations(self) -> Mapping[tuple[str, str], PendingFinalizations]:
        """The pending finalizations, by (virtual host, queue name)."""
        return self._state.ends.by_name

    def find_removed(self, key: int, vhost: str) -> list[tuple[str, int, int, str]]:
        """Find the removed messages with this task key that are pending finalization.

        Each item of the result is (queue name, message id, `Ending`, detail).
        """
        if not self.pending_finalizations:
            return []
        ids = self._state.keys.find_any((key & ~AWAITED, key | AWAITED))
        return [
            (name, id, *ending)
            for id in ids
            for (host, name), pending in self.pending_finalizations.items()
            if host == vhost and (ending := pending.ending_of(id)) is not None
        ]

    def queue(self, queue: int) -> Queue | None:
        """Return a queue for reading, or None if it is unknown."""
        return self._state.queues.get(queue)

    def consumer_counts(self) -> Iterator[tuple[int, int]]:
        """Yield (number of consumers, session) for the sessions that have used a queue."""
        return ((len(each.consumers), id) for id, each in self._state.sessions.items())

    def all_queues(self) -> Iterator[Queue]:
        """Return the shard's queues for reading."""
        return iter(self._state.queues.values())

    def tally(self, queue: int) -> QueueTally:
        """Return a queue's message counts by state, or zeros if the queue is unknown."""
        found = self._state.queues.get(queue)
        return QueueTally() if found is None else tally(found)

    def length(self, queue: int) -> int:
        """Return the number of messages in an existing queue, excluding those in flight."""
        found = self._state.queues[queue]
        return found.ready + found.scheduled + found.parked + found.transfers.count(queue)

    def backlogs(self, also: Container[int]) -> list[tuple[int, int, int]]:
        """Return (queue, ready, ID of the oldest ready message or 0) for the non-empty queues.

        The queues in `also` are included even if they have no ready messages.
        """
        return [
            (id, queue.ready, oldest_ready_id(queue) if queue.ready else 0)
            for id, queue in self._state.queues.items()
            if queue.ready or id in also
        ]

    def demand(self, queue: int, now_ms: int) -> int:
        """Return how many more worker slots a queue could use, or 0 if it is unknown."""
        found = self._state.queues.get(queue)
        return 0 if found is None else demand_of(found, now_ms)

    def scheduler_of(self, queue: int) -> FairScheduler | None:
        """Return a queue's scheduler for reading, or None if it has no fairness keys or limits."""
        found = self._state.queues.get(queue)
        if not isinstance(found, KeyedQueue):
            return None
        return None if isinstance(found, UniqueQueue) and not found.uses_keys else found.scheduler

    def read_ahead_hints(self, queue: int, id: int) -> tuple[bool, bool]:
        """Return `has_backlog` and `may_buffer` for the `MessageDelivery` of a message."""
        found = self._state.queues.get(queue)
        if found is None:
            return False, False
        settings = found.settings
        is_restricted = (
            settings.limits is not None
            or settings.delivery_limit is not None
            or settings.single_active
            or found.aside is not None
        )
        if not is_restricted and isinstance(found, KeyedQueue):
            scheduler = found.scheduler
            # `key_for` can create a key, which only `apply` may do.
            number = scheduler.key_of.second_of(id)
            key = scheduler.by_name.get("") if number is None else scheduler.by_number.get(number)
            is_restricted = key is not None and bool(key.settings.running or key.settings.rate)
        return found.filled != 0, not is_restricted

    def preview_key_purge(self, question: PurgeQuestion) -> PurgeStep:
        """Count the messages that the next step of a fairness key's purge would remove."""
        return preview_step(self._state.queues.get(question.queue), question.key, question.after)

    def set_aside_in(self, queue: int) -> SetAsideTasks | None:
        """Return a queue's paused and declined tasks for reading, or None if it has none."""
        found = self._state.queues.get(queue)
        return None if found is None else found.aside

    def ready_after(self, queue: int, after: Mapping[int, int], most: int) -> list[tuple[int, int]]:
        """Return up to `most` (priority, ID) pairs of ready messages, highest priority first.

        `after` maps a priority to the ID up to which its messages are skipped.
        """
        found: list[tuple[int, int]] = []
        for priority, ready in reversed(list(enumerate(self._state.queues[queue].by_priority))):
            ids = ready.after(after.get(priority, -1), most - len(found)) if ready else ()
            found += zip(repeat(priority), ids)
        return found

    def browse(
        self,
        queue: int,
        state: MessageState,
        after: tuple[int, ...] | None,
        limit: int,
        key: str = "",
        marked: bool = False,
    ) -> tuple[list[Seen], tuple[int, ...] | None]:
        """Return a page of a queue's messages and the next page's cursor; see `pages.py`."""
        found = self._state.queues.get(queue)
        return ([], None) if found is None else browse(found, state, after, limit, key, marked)

    def message_state(self, queue: int, id: int) -> Seen | None:
        """Return the state of a message, or None if it is not in this queue."""
        found = self._state.queues.get(queue)
        return None if found is None else describe_message(found, id)

    def find(
        self, key: int, published_to: Callable[[int], Iterable[int]] | None = None
    ) -> list[tuple[int, int, MessageState]]:
        """Find the messages with this task key, sorted by message id and then by queue.

        Each item of the result is (queue id, message id, state). `published_to` returns the queues
        to which a message was published, which saves looking in all of them if there are many.
        """
        is_many = len(self._state.queues) > SEARCHED_QUEUES_MAX
        return [
            (queue, id, seen.state)
            for id in self._state.keys.find_any((key & ~AWAITED, key | AWAITED))
            for queue, seen in self.locate(
                id, published_to(id) if published_to and is_many else self._state.queues
            )
        ]

    def queues_with(self, low: int, high: int) -> list[int]:
        """Return the queues that may have waiting, in-flight or marked messages in [low, high]."""
        return [
            queue.id
            for queue in self._state.queues.values()
            if queue.count_between(low, high)
            or ((pending := queue.pending_finalizations) is not None and pending.marked)
        ]

    def locate(
        self, id: int, published_to: Iterable[int], heirs: Callable[[], list[int]] | None = None
    ) -> list[tuple[int, Seen]]:
        """Return the queues that have a message, ascending, and its state in each.

        If one of its queues has been deleted, look in `heirs`, or else in all queues.
        """
        queues, places = self._state.queues, set(published_to)
        for queue in places:
            # A queue inherits the marked tasks of a deleted queue with the same name.
            if queue not in queues or queues[queue].retired:
                places = {*heirs(), *(places & queues.keys())} if heirs else set(queues)
                break
        return [
            (queue, seen)
            for queue in sorted(places)
            if (seen := describe_message(queues[queue], id)) is not None
        ]

    @property
    def task_keys(self) -> TaskKeyLog:
        """The log that `find` searches. Extending its index does not change the state."""
        return self._state.keys

    def pending_transfers(self, after: int, limit: int) -> list[Transfer]:
        """Return the first `limit` pending transfers with numbers above `after`."""
        return self._state.transfers.after(after, limit)

    @property
    def transfer_count(self) -> int:
        """The number of pending transfers, including those from deleted queues."""
        return len(self._state.transfers)

    @property
    def transfer_floor(self) -> int:
        """The lowest pending transfer number, or the next number if none are pending."""
        return self._state.transfers.floor

    @property
    def transfer_numbers(self) -> range:
        """The transfer numbers from the lowest pending one up to the most recently assigned one."""
        return range(self._state.transfers.floor, self._state.transfers.next)

    def is_unused(self, queue: int) -> bool:
        """Return whether the queue may be deleted because it is no longer in use."""
        found = self._state.queues.get(queue)
        return found is not None and found.is_unused

    def unused_queues(self) -> list[int]:
        """Return the ids of the queues that are unused or retired."""
        queues = self._state.queues.values()
        return [queue.id for queue in queues if queue.is_unused or queue.retired]

    def is_retired(self, queue: int) -> bool:
        """Return whether the queue appears deleted to clients but has not been removed yet."""
        found = self._state.queues.get(queue)
        return found is not None and found.retired

    def holds(self, queue: int, id: int) -> bool:
        """Return whether a message is in the queue, or is still being transferred out of it."""
        state = self._state
        found = state.queues.get(queue)
        if found is not None and found.holds(id):
            return True
        return state.transfers.number_of(queue, id) is not None

    def messages(self, queue: int) -> Iterator[int]:
        """Return the ids of a queue's messages, in any state and in no particular order."""
        found = self._state.queues.get(queue)
        waiting = iter(()) if found is None else found.messages()
        return chain(waiting, self._state.transfers.ids(queue))

    def in_flight_messages(self, session: int) -> list[tuple[int, int, int]]:
        """Return (queue, consumer, message id) for every message in flight to a session.

        The consumer is -1 if the message was fetched, and -2 if its task has started.
        """
        found = self._state.sessions.get(session)
        if found is None:
            return []
        return [(holder.queue, holder.id, id) for holder in found.all() for id in holder.held]

    def delivers_to(self, session: int) -> bool:
        """Return whether a session has a consumer whose prefetch window is open."""
        return any(each.window for each in self._state.session(session).consumers.values())

    def is_current(self, delivery: fx.Deliver) -> bool:
        """Return whether this delivery is still in flight to its session."""
        queue = self._state.queues.get(delivery.queue)
        holder = None if queue is None else queue.holder_of(delivery.id, delivery.token)
        return holder is not None and holder.session == delivery.session

    def in_flight_counts(self, session: int) -> list[tuple[int, bool]]:
        """Return (in-flight count, started) for each of a session's consumers.

        `started` means that the tasks are running and will not be redelivered.
        """
        found = self._state.sessions.get(session)
        holders = () if found is None else found.all()
        return [(len(holder.held), holder.id == WORKER_ID) for holder in holders]
