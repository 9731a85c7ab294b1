"""The replicated state machine for one shard's queues."""

from array import array
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, repeat
from typing import Any

from broker.core.shard.contract import (
    Answer,
    Apply,
    Context,
    InFlightMessage,
    Machine,
    MachineState,
    Refusal,
    ReplyAfterEffects,
    SpaceOwner,
)
from broker.core.shard.machine import MISROUTED
from broker.core.shard.sessions import CachedResponse as Remembered
from broker.errors import Code
from broker.services.queues.bounds import is_safe_change
from broker.services.queues.consumers import Subscription, delivery_count_of
from broker.services.queues.fairness.commands import TOO_MANY_KEYS, KeyCommands, can_track_key
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.finalize.pending import (
    WAITING_MAX,
    PendingFinalizations,
    cause_at,
)
from broker.services.queues.queue import ENDING_BY_REASON, Queue
from broker.services.queues.set_aside.commands import SetAsideCommands
from broker.services.queues.state import SessionConsumers, ShardQueues
from broker.services.queues.state_view import QueueStateView
from broker.services.queues.unique.unique_queue import UniqueQueue
from broker.services.queues.waiting import FETCHER_ID, PRIORITY_MASK, SINCE_SHIFT, WORKER_ID
from broker.text.formatting import count_text
from broker.wire import commands as c
from broker.wire import effects as fx
from broker.wire.arguments import with_bounds
from broker.wire.base import Command
from broker.wire.pressure import QUEUE
from broker.wire.pressure import REMOVED as REMOVED_TASKS
from broker.wire.queues import (
    AWAITED,
    DEAD_LETTER,
    REMOVED,
    Ending,
    Transfer,
)
from broker.wire.resends import RESEND_LOGGED, first_attempt_step
from broker.wire.settings import (
    KEY_MAX,
    NO_OPTIONS,
    PRIORITY_MAX,
    MessageOptions,
    QueueSettings,
    options_of,
)
from broker.wire.task_ends import NAME_MAX
from broker.wire.unique import CallKind

DUE_MAX = 4_000
"""Maximum number of scheduled or expired messages that are processed per log entry."""

_OUTCOMES = tuple(int(outcome) for outcome in c.Outcome)
_ACK, _BEGUN, _ENDED = int(c.Outcome.ACK), int(c.Outcome.BEGUN), int(c.Outcome.ENDED)
_DROP, _MARK, _UNMARK = int(c.Outcome.DROP), int(c.Outcome.MARK), int(c.Outcome.UNMARK)


class QueueMachine(Machine):
    """The state of one shard's queues, built by applying the entries of its log."""

    for_clients = (c.Subscribe, c.Unsubscribe, c.Credit, c.Attach, c.Fetch, c.Count)

    def __init__(self, context: Context) -> None:
        self._context = context
        self._state = ShardQueues(context)
        self.view = QueueStateView(self._state)

    def commands(self) -> dict[type[Command], Apply]:
        return {
            c.Enqueue: self._enqueue,
            c.Settle: self._settle,
            c.Subscribe: self._subscribe,
            c.Unsubscribe: self._unsubscribe,
            c.Credit: self._credit,
            c.Attach: self._attach,
            c.ConsumersSuspend: self._state.suspend_consumers,
            c.Fetch: self._fetch,
            c.Purge: self._purge,
            c.Count: self._count,
            c.Remove: self._change_waiting,
            c.Wake: self._change_waiting,
            c.Move: self._change_waiting,
            c.Revoke: self._revoke,
            c.Dismiss: self._dismiss,
            c.QueueDrop: self._drop,
            c.QueueCreate: self._create,
            c.Configure: self._configure,
            c.Retire: self._retire,
            c.Transferred: self._transferred,
            c.EndsBegin: self._enable_finalization,
            c.EndsSort: self._update_finalizations,
            c.EndsWake: self._update_finalizations,
            c.EndsForget: self._update_finalizations,
            **KeyCommands(self._state).commands(),
            **SetAsideCommands(self._state).commands(),
        }

    # --- time -----------------------------------------------------------------------------

    def process_timers(self) -> None:
        state, context = self._state, self._context
        if state.due_queues.next <= context.now_ms or state.rate_timers.next <= context.rate_ms:
            state.process_due(DUE_MAX)
        if state.steps.generations:
            state.steps.drop_expired()

    def end_entry(self, ids_between: Callable[[int, int], array[int]]) -> None:
        """Run incremental cleanup of finalization state, fairness keys and task keys."""
        if self._state.ends.by_name:
            self._state.ends.prune_empty()
        if self._state.keyed:
            self._state.end_entry()
        if self._state.keys.needs_compaction:
            self._state.keys.compact(ids_between)

    def due_ms(self) -> int | None:
        due = self._state.due_queues.earliest(self._state.next_due_of)
        if (steps_due := self._state.steps.due_ms()) is not None:
            due = steps_due if due is None else min(due, steps_due)
        if (rate_due := self.rate_due_ms()) is None:
            return due
        rate_due = max(0, rate_due - self._context.rate_offset_ms)
        return rate_due if due is None else min(due, rate_due)

    def rate_due_ms(self) -> int | None:
        return self._state.rate_timers.earliest(self._state.next_rate_due_of)

    def take_expired(self) -> int:
        """Return how many messages have expired since the last call."""
        transfers = self._state.transfers
        expired, transfers.expired = transfers.expired, 0
        return expired

    def take_unroutable_dropped(self) -> int:
        """Return how many unroutable tasks have been dropped since the last call."""
        transfers = self._state.transfers
        dropped, transfers.unroutable_dropped = transfers.unroutable_dropped, 0
        return dropped

    # --- the shard's queries --------------------------------------------------------------

    def bodiless_count(self) -> int:
        state = self._state
        return len(state.steps) + sum(queue.dedup_id_count for queue in state.queues.values())

    def queue_count(self) -> int:
        return len(self._state.queues)

    def has_ready(self, queue: int) -> bool:
        """Return whether the queue has messages to deliver as soon as a consumer has capacity."""
        found = self._state.queues.get(queue)
        if found is None or found.settings.has_restore_pause:
            return False
        is_routing = found.aside is not None and bool(found.aside.groups.restricted)
        # A unique task's next call is not ready until the running one is acknowledged.
        may_be_held = isinstance(found, UniqueQueue) and len(found.calls.anchors) > 0
        if (found.filled or is_routing or may_be_held) and not found.settings.paused:
            return True
        pending = found.pending_finalizations if found.ends.by_name else None
        return pending is not None and bool(pending.waiting or pending.marked)

    def ids_between(self, low: int, high: int) -> array[int]:
        """Return the distinct ids in [low, high] of messages in any queue or state, ascending.

        The cost is proportional to the number of ids returned plus the number of in-flight
        messages.
        """
        parts = self._queued_between(low, high)
        for pending in self._state.ends.by_name.values():
            pending.between(low, high, parts)
        if len(parts) == 1:
            return parts[0]
        # A message can be in several queues.
        return array("Q", sorted(set(chain.from_iterable(parts))))

    def count_between(self, low: int, high: int) -> int:
        """Count the messages with ids in [low, high], more cheaply than `ids_between`.

        A message that is in several queues is counted once for each queue.
        """
        state = self._state
        queued = sum(queue.count_between(low, high) for queue in state.queues.values())
        queued += sum(
            pending.count_between(low, high) for pending in self._state.ends.by_name.values()
        )
        return queued + state.transfers.count_between(low, high)

    def removed_between(self, low: int, high: int) -> set[int]:
        """Return the ids in [low, high] of removed tasks that are kept only for finalization.

        This excludes messages that are also in another queue, parked or being transferred. It also
        excludes merged calls, because their workflows continue.
        """
        waiting = (
            ids for each in self._state.ends.by_name.values() for _, ids in each.waiting.groups
        )
        removed = {id for ids in waiting for id in ids.between(low, high)}
        if removed:
            removed.difference_update(*self._queued_between(low, high))
            for each in self._state.ends.by_name.values():
                removed -= (each.marked.keys() & removed) | (each.merged.keys() & removed)
        return removed

    def owners(self) -> Iterator[SpaceOwner]:
        for queue in list(self._state.queues.values()):
            yield SpaceOwner.of_parts(
                QUEUE, queue.count_between, queue.between, queue.vhost, queue.name
            )._replace(index_bytes=queue.index_bytes())
        for pending in list(self._state.ends.by_name.values()):
            yield SpaceOwner.of_parts(REMOVED_TASKS, pending.count_between, pending.between)

    def _queued_between(self, low: int, high: int) -> list[array[int]]:
        parts: list[array[int]] = []
        for queue in self._state.queues.values():
            queue.between(low, high, parts)
        self._state.transfers.between(low, high, parts)
        return parts

    def sizes(self) -> dict[str, int]:
        return {"departures": self.view.transfer_count}

    # --- checkpoints ----------------------------------------------------------------------

    def save(self) -> dict[str, Any]:
        return self._state.save()

    def save_session(self, session: int) -> dict[str, Any]:
        return self._state.save_session(session)

    def load(self, state: MachineState) -> None:
        self._state.load(state)

    def check(self) -> None:
        self._state.check()
        assert self._context.sessions.keys() >= self._state.sessions.keys()

    # --- commands -------------------------------------------------------------------------

    def replay_response(self, command: Any, answer: Remembered) -> Remembered:
        """Return the stored response to a retried command.

        If the response is a fetched message that is no longer in flight, return an empty reply
        instead. The message may have been settled, or deleted with its queue, in the meantime.
        """
        if not isinstance(answer, fx.MessageFetched):
            return answer
        queue = self._state.queues.get(answer.queue)
        holder = queue.checked_out.get(answer.id) if queue is not None else None
        if holder is not None and (holder.session, holder.id) == (answer.session, FETCHER_ID):
            return answer
        return fx.Reply(answer.session, answer.seq, None)

    def _create(self, command: c.QueueCreate) -> None:
        """Create a queue, unless it already exists."""
        state = self._state
        if command.queue in state.queues:
            return
        queue = state.queues[command.queue] = Queue(
            id=command.queue,
            flags=command.flags,
            arguments=command.arguments,
            settings=command.settings or QueueSettings(),
            settings_index=command.topology,
            vhost=command.vhost,
            name=command.name,
            context=self._context,
            transfers=state.transfers,
            due_queues=state.due_queues,
            rate_timers=state.rate_timers,
            ends=state.ends,
        )
        queue.touch()
        queue.apply_task_rules()
        if queue.settings.limits is not None:
            state.as_keyed_queue(queue)

    def _configure(self, command: c.Configure) -> None:
        """Change a queue's settings, unless they are more recent or the change must wait."""
        queue = self._state.queues.get(command.queue)
        if queue is None or command.topology < queue.settings_index:
            return
        bounds = command.bounds
        if bounds is not None and not is_safe_change(queue, bounds, command.settings):
            return
        if bounds is not None and bounds.after != bounds.before:
            queue.arguments = with_bounds(queue.arguments, bounds.after)
        elif command.topology == queue.settings_index:
            return
        if command.settings.limits is not None:
            queue = self._state.as_keyed_queue(queue)
        queue.configure(command.settings, command.topology)
        queue.deliver()

    def _retire(self, command: c.Retire) -> None:
        """Make an unused queue unavailable, as the first step in deleting it."""
        queue = self._state.queues.get(command.queue)
        if queue is not None and queue.is_unused and not queue.retired:
            queue.retire()
            self._context.effects.append(fx.Retired(queue.id))

    def _transferred(self, command: c.Transferred) -> None:
        """Remove completed transfers, and return unroutable messages to their source queues."""
        transfers, queues = self._state.transfers, self._state.queues
        for number in command.done:
            transfer = transfers.remove(number)
            self._track_dead_letter(transfer)
            if transfer is not None and isinstance(left := queues.get(transfer.queue), KeyedQueue):
                left.record_possible_departure(transfer.id)
        for number in command.unroutable:
            transfer = transfers.remove(number)
            if transfer is not None and transfer.queue in queues:
                queue = queues[transfer.queue]
                may_release = bool(queue.aside)  # by joining a unique task that is set aside
                queue.restore_unroutable(transfer)
                if may_release:
                    queue.deliver()
            else:
                self._track_dead_letter(transfer)

    def _track_dead_letter(self, transfer: Transfer | None) -> None:
        """Schedule finalization for a task that was dead-lettered without reaching a worker."""
        if transfer is not None and transfer.reason in ENDING_BY_REASON:
            cause = cause_at(self._context.now_ms, ENDING_BY_REASON[transfer.reason], DEAD_LETTER)
            self._state.ends.track_removed(
                transfer.vhost, transfer.name, transfer.id, cause, self._context.rules
            )

    def _enable_finalization(self, command: c.EndsBegin) -> None:
        self._state.ends.is_on = True
        for queue in self._state.queues.values():
            # The consumer may have subscribed before the upgrade.
            for consumer in queue.consumers.values():
                queue.detect_worker(consumer)

    def _update_finalizations(self, command: c.EndsSort | c.EndsWake | c.EndsForget) -> None:
        vhost, name = command.vhost, command.name
        pending = self._state.ends.by_name.get((vhost, name))
        if pending is None:
            return
        marked: list[int] = []  # marked messages that may be discarded
        match command:
            case c.EndsSort():
                self._classify_removed(command, pending)
            case c.EndsWake():
                for id in command.ids:
                    pending.wake(id, self._context.now_ms)
            case c.EndsForget():
                marked = [] if command.has_queue else list(pending.marked)
                pending.discard_before(command.before_ms, has_queue=command.has_queue)
        for queue in self._state.queues.values():
            if queue.name == name and queue.vhost == vhost:
                if isinstance(queue, KeyedQueue):
                    for id in marked:
                        queue.record_possible_departure(id)
                queue.deliver()

    def _classify_removed(self, command: c.EndsSort, pending: PendingFinalizations) -> None:
        """Record removed tasks in the history, and keep those that a worker must finalize.

        Tasks that an earlier command has already handled are skipped.
        """
        self._context.freed_bytes += command.message_bytes
        awaited, room = frozenset(command.awaited), WAITING_MAX - len(pending.waiting)
        if self._context.rules.keeps_all_removed:
            room = len(command.ids)
        for id, end in zip(command.ids, command.ends, strict=False):
            if pending.classify(id, is_awaited=id in awaited, has_room=room > 0):
                room -= id in awaited
                if end:
                    self._context.ledger.record_run_end(command.vhost, command.name, id, end)

    def _enqueue(self, command: c.Enqueue) -> Answer:
        state, options, id = self._state, command.options, self._context.id
        special = command.session < 0
        key, step = None, 0
        if options:
            # Most tasks have no option but the task key and a step, which the fast path handles.
            if len(options) == 2 and command.session > 0 and self._context.rules.indexes_steps:
                step = first_attempt_step(options.get(RESEND_LOGGED))
            key = options.get("key") if step or len(options) == 1 else None
            special = special or type(key) is not int or not 0 <= key <= KEY_MAX
        queues: list[Queue] = []
        for uid in command.queues:
            queue = state.queues.get(uid)
            if queue is None:
                return MISROUTED
            if queue not in queues:
                queues.append(queue)
                if not queue.plain:
                    special = True
        if special:
            return self._enqueue_slow_path(command, queues)
        for queue in queues:
            if queue.filled and queue.ready >= self._context.limits.ready_per_queue_max:
                if step:  # a full queue still confirms a step that it has
                    return self._enqueue_slow_path(command, queues)
                return Refusal(Code.RESOURCE_EXHAUSTED, _queue_full_message(queue.ready))
        if step:
            for queue in queues[:]:
                if digest := state.steps.renew(queue, step):
                    state.steps.add(digest)
                else:
                    queues.remove(queue)
            if not queues:
                return None
        if key is not None:
            state.keys.append(id, key)
        priority = command.priority
        if not 0 <= priority <= PRIORITY_MAX:
            priority = min(max(priority, 0), PRIORITY_MAX)
        for queue in queues:
            queue.put(id, priority)
        return None

    def _enqueue_slow_path(self, command: c.Enqueue, queues: list[Queue]) -> Answer:
        """Enqueue a message on the slow path, which handles options and queue settings.

        A message transferred from another shard has a negative session. That shard already accepted
        it, so it is never rejected here. It is not deduplicated either, because it could be treated
        as a duplicate of itself.
        """
        if any(queue.retired for queue in queues):
            return MISROUTED
        options = options_of(command.options) if command.options else NO_OPTIONS
        priority = min(max(command.priority, 0), PRIORITY_MAX)
        id, size = self._context.id, len(command.payload)
        task_id, others = "", []
        resend = options.resend if command.session > 0 else None
        steps, new_steps = self._state.steps, []
        if resend is not None:
            for attempt in resend.attempts:
                if self._context.ended.has_applied(*attempt):
                    return None
            if resend.step and self._context.rules.indexes_steps:
                for queue in queues[:]:
                    if digest := steps.renew(queue, resend.step):
                        new_steps.append(digest)
                    else:
                        queues.remove(queue)
                resend = None  # the queues do not record it
            else:
                queues = [each for each in queues if not each.has_step(resend)]
        relay, relayed = options.relay, queues
        if command.session >= 0:
            if relay is not None:
                relayed = queues = [each for each in queues if not each.was_relayed(relay)]
            if options.dedup_hash is not None:
                others = [each for each in queues if each.is_duplicate(options.dedup_hash)]
                queues = [each for each in queues if each not in others]
                if options.key is not None and self._state.ends.is_on:
                    task_id = _task_id(command.options)
                if task_id and self._context.rules.rejects_unmerged_duplicates:
                    for queue in others:
                        if text := queue.merge_error(options.dedup_hash, task_id):
                            return Refusal(Code.RESOURCE_EXHAUSTED, text)
            if relay is not None and relay.second is not None:
                for queue in others:  # a duplicate still adds its second ID
                    if text := self._deduplication_error(queue):
                        return Refusal(Code.RESOURCE_EXHAUSTED, text)
            for queue in queues:
                text = self._rejection_reason(queue, options)
                if text:
                    if queue.overflow_error() and queue.dead_letters_rejected:
                        self._assign_key(queue, options).dead_letter_rejected(id, priority)
                    return Refusal(Code.RESOURCE_EXHAUSTED, text)
        if relay is not None and command.session >= 0:
            for queue in relayed:
                queue.record_relayed(relay)
        merged = []
        if task_id and options.dedup_hash is not None and options.key is not None:
            merged = [each.merge(options.dedup_hash, task_id, options.key) for each in others]
        if options.key is not None and (queues or any(merged)):
            self._state.keys.append(id, options.key)
        for digest in new_steps:  # also if merged, because a step outlasts a deduplication ID
            steps.add(digest)
        for queue in queues:
            if resend is not None:
                queue.record_step(resend)
            if command.session >= 0 and options.dedup_hash is not None:
                queue.record_dedup_id(options.dedup_hash, options.dedup_ms, task_id)
            if options.key_name:
                queue = self._assign_key(queue, options)
            elif options.is_exempt and isinstance(queue, KeyedQueue):
                queue.scheduler.exempt(id)
            ttl_ms, call = _ttl_ms(options, queue), options.unique
            if call is not None and (queue.ends_tasks or call.kind is not CallKind.DEAD):
                self._state.as_unique_queue(queue).enqueue_call(
                    id, call, priority, due_ms=options.due_ms, ttl_ms=ttl_ms, size=size
                )
            elif options.task and _is_paused_now(options, queue, id):
                # Workers normally apply a task's `expires`, but none receives a paused call.
                queue.enqueue_paused(id, priority, options.task, _shortest_ttl_ms(options), size)
            elif queue.plain and options.due_ms is None and ttl_ms is None:
                queue.put(id, priority)
            else:
                queue.enqueue(id, priority, due_ms=options.due_ms, ttl_ms=ttl_ms, size=size)
        return None

    def _assign_key(self, queue: Queue, options: MessageOptions) -> Queue:
        """Assign the incoming message's fairness key, and return the queue to use from now on."""
        if not (options.key_name and can_track_key(queue, options.key_name)):
            return queue
        keyed = self._state.as_keyed_queue(queue)
        keyed.scheduler.assign_key(self._context.id, options.key_name, self._context.rate_ms)
        return keyed

    def _deduplication_error(self, queue: Queue) -> str:
        """Return why the queue cannot track another deduplication ID, or "" if it can."""
        if queue.dedup_id_count < self._context.limits.dedup_ids_per_queue_max:
            return ""
        return (
            f"the queue has reached its limit of {queue.dedup_id_count} deduplication IDs: "
            "shorten x-deduplication-window, or publish fewer deduplicated messages"
        )

    def _rejection_reason(self, queue: Queue, options: MessageOptions) -> str:
        """Return why the queue rejects a message, or "" if it accepts the message."""
        limits = self._context.limits
        if (waiting := queue.ready + queue.scheduled) >= limits.ready_per_queue_max:
            return _queue_full_message(waiting)
        if options.dedup_hash is not None and (text := self._deduplication_error(queue)):
            return text
        if options.key_name and not can_track_key(queue, options.key_name):
            return TOO_MANY_KEYS
        if options.due_ms is not None and options.due_ms > self._context.now_ms:
            return ""  # the queue's own limits apply to ready messages only
        call = options.unique
        if call is not None and isinstance(queue, UniqueQueue) and queue.has_copy(call.hash):
            return ""
        text = queue.overflow_error()
        if text and queue.name == c.UNROUTABLE_TASKS:
            return f"the task matches no binding, and cannot be kept in '{queue.name}': {text}"
        return text

    def _settle(self, command: c.Settle) -> Answer:
        is_mark = command.outcome >= _MARK
        if command.outcome not in _OUTCOMES or (is_mark and not self._context.rules.marks_starts):
            return Refusal(Code.INVALID_ARGUMENT, f"unknown message outcome {command.outcome}")
        state, holder = self._state, command.session
        queue = state.queues.get(command.queue)
        if queue is None:
            return None  # the queue was deleted along with its messages
        missing = None
        if is_mark or command.outcome == _BEGUN:
            missing = self._mark_started(command, queue)
        else:
            if command.ends:
                self._record_runs(command, queue)
            outcome = _ACK if command.outcome == _ENDED else command.outcome
            queue.settle(holder, outcome, command.ids)
            if self._context.released is not None:
                self._context.release(command.ids)
        session = state.sessions.get(holder)
        if session is not None and session.former_consumers:
            session.prune_former_consumers()
        queue.deliver()
        if not queue.plain:
            queue.drop_beyond_limits()
        return tuple(missing) if missing and not queue.retired else None

    def _record_runs(self, command: c.Settle, queue: Queue) -> None:
        """Add the run records of a `Settle` to the task history.

        Records are ignored for messages that are no longer in flight to the session.
        """
        ended, checked_out = self._context.ledger.record_run_end, queue.checked_out
        is_final = command.outcome == _DROP and self._context.rules.failure_ends_revocation
        for id, end in dict(zip(command.ids, command.ends, strict=False)).items():
            holder = checked_out.get(id)
            if not end or holder is None or holder.session != command.session:
                continue
            if queue.ending_of(id) < REMOVED:  # removed tasks have already been recorded
                ended(queue.vhost, queue.name, id, end)
                if is_final and queue.attributes is not None and id in queue.attributes.revoked:
                    # The task has already failed, so it must not also count as revoked.
                    queue.settle(command.session, _ACK, (id,))

    def _mark_started(self, command: c.Settle, queue: Queue) -> list[int]:
        """Mark or unmark tasks as started, and return the messages that `reassign` reports."""
        session = self._state.session(command.session)
        id = FETCHER_ID if command.outcome == _UNMARK else WORKER_ID
        holder = session.former_consumers.get((queue.id, id)) or Subscription(
            session.id, id, queue.id, window=0
        )
        missing = []
        if command.outcome == _BEGUN:
            queue.mark_started(holder, command.ids)
        else:
            missing = queue.reassign(holder, command.ids)
        if holder.held:
            self._state.sessions[session.id] = session
            session.former_consumers[queue.id, id] = holder
        return missing

    # --- consumers ------------------------------------------------------------------------

    def _usable_queue(self, queue: int) -> Queue | None:
        """Return a queue that clients may use, or None if it is deleted or retired."""
        found = self._state.queues.get(queue)
        return None if found is None or found.retired else found

    def _subscribe(self, command: c.Subscribe) -> Answer:
        queue = self._usable_queue(command.queue)
        if queue is None:
            return MISROUTED
        session = self._state.session(command.session)
        if refusal := self._validate_subscribe(command, session, queue):
            return refusal
        consumer = Subscription(
            session=session.id,
            id=command.consumer,
            queue=queue.id,
            window=self._window(command.window),
            exclusive=command.exclusive,
            priority=command.priority,
            arguments=command.arguments,
        )
        self._state.sessions[session.id] = session
        session.consumers[consumer.id] = consumer
        match command.arguments:
            case {c.WORKER_LOGGED: [str(worker), str(host), str(pid)]}:
                self._context.ledger.record_worker_connected(
                    session.id, queue.vhost, worker, host, pid
                )
        queue.add(consumer)
        queue.deliver()
        return self._context.shard, queue.id

    def _validate_subscribe(
        self, command: c.Subscribe, session: SessionConsumers, queue: Queue
    ) -> Refusal | None:
        id, limit = command.consumer, self._context.limits.consumers_per_session_max
        if id < 0:
            return Refusal(Code.INVALID_ARGUMENT, f"consumer ID {id} must not be negative")
        if id in session.consumers or any(id == kept for _, kept in session.former_consumers):
            return Refusal(
                Code.NOT_ALLOWED, f"consumer ID {id} has already been used in this session"
            )
        if queue.has_exclusive_consumer:
            return Refusal(Code.ACCESS_REFUSED, "the queue has an exclusive consumer")
        if command.exclusive and queue.consumers:
            text = "cannot add an exclusive consumer, because the queue already has consumers"
            return Refusal(Code.ACCESS_REFUSED, text)
        if len(session.consumers) >= limit:
            return Refusal(
                Code.RESOURCE_EXHAUSTED,
                f"the session has reached its limit of {limit} consumers on this shard "
                "(consumers_per_session_max)",
            )
        return None

    def _unsubscribe(self, command: c.Unsubscribe) -> None:
        session = self._state.session(command.session)
        consumer = session.consumers.pop(command.consumer, None)
        if consumer is None:
            return
        queue = self._state.queues[consumer.queue]
        queue.remove(consumer)
        if consumer.held:
            session.former_consumers[queue.id, consumer.id] = consumer
        if queue.auto_delete and not queue.consumers:
            self._context.effects.append(fx.QueueUnused(queue.id))
        queue.deliver()  # another consumer may have become the single active consumer

    def _credit(self, command: c.Credit) -> None:
        consumer = self._state.session(command.session).consumers.get(command.consumer)
        if consumer is not None:  # it may have been canceled in the meantime
            queue = self._state.queues[consumer.queue]
            queue.set_window(consumer, self._window(command.window))
            queue.deliver()

    def _window(self, wished: int) -> int:
        return min(max(wished, 0), self._context.limits.window_max)

    def _attach(self, command: c.Attach) -> Answer:
        session = self._state.session(command.session)
        held = frozenset(command.held)  # only for lookups, because set order is not deterministic
        # Resend in the original delivery order: by entry, priority and age.
        missing = [
            (
                packed >> SINCE_SHIFT,
                -(packed & PRIORITY_MASK),
                id,
                holder,
                delivery_count_of(packed),
            )
            for holder in session.all()
            if holder.id >= 0  # fetched messages are resent when their Fetch is retried
            for id, packed in holder.held.items()
            if (holder.queue, id) not in held
        ]
        missing.sort(key=lambda item: (*item[:3], item[3].queue))
        for since, _, id, holder, count in missing:
            queue = self._state.queues[holder.queue]
            removed = (
                None
                if queue.pending_finalizations is None
                else queue.pending_finalizations.ending_of(id)
            )
            ending = removed or (queue.ending_of(id), "")
            self._context.effects.append(
                fx.Deliver(session.id, holder.id, holder.queue, id, count, since, *ending)
            )
        # These consumers' queues were deleted while the client was disconnected.
        self._context.effects += [
            fx.ConsumerEnded(session.id, consumer)
            for consumer in command.consumers
            if consumer not in session.consumers
        ]
        self._state.resume_consumers(session)
        return ReplyAfterEffects(None)

    def _fetch(self, command: c.Fetch) -> Answer:
        queue = self._usable_queue(command.queue)
        if queue is None:
            return MISROUTED
        queue.touch()
        session = self._state.session(command.session)
        key = (queue.id, FETCHER_ID)
        former_consumer = session.former_consumers.get(key) or Subscription(
            session.id, FETCHER_ID, queue.id, window=0
        )
        taken = queue.fetch(former_consumer)
        if taken is None:
            return ReplyAfterEffects(fx.Reply(session.id, command.seq, None))
        self._state.sessions[session.id] = session
        session.former_consumers[key] = former_consumer
        id, count = taken
        token = self._context.index
        return ReplyAfterEffects(
            fx.MessageFetched(session.id, command.seq, queue.id, id, count, queue.ready, token)
        )

    # --- queue-wide commands --------------------------------------------------------------

    def _purge(self, command: c.Purge) -> Answer:
        queue = self._usable_queue(command.queue)
        if queue is None:
            return MISROUTED
        return queue.purge(command.by)

    def _count(self, command: c.Count) -> Answer:
        queue = self._usable_queue(command.queue)
        if queue is None:
            return MISROUTED
        queue.touch()
        return queue.ready, len(queue.consumers)

    def _change_waiting(self, command: c.Remove | c.Wake | c.Move) -> Answer:
        queue = self._state.queues.get(command.queue)
        if queue is None:
            return MISROUTED
        ids = tuple(dict.fromkeys(command.ids))
        match command:
            case c.Remove():
                count = queue.remove_waiting(ids, command.by)
            case c.Wake():
                count = queue.wake(ids)
            case c.Move():
                count = queue.move(ids, command.exchange, command.routing_key)
        queue.deliver()  # a message that blocked delivery may have been removed
        return count

    def _revoke(self, command: c.Revoke) -> Answer:
        ids = self._state.keys.find_any([key & ~AWAITED for key in command.keys])
        awaited = self._state.keys.find_any([key | AWAITED for key in command.keys])
        removed = marked = 0
        for queue in self._state.queues.values() if ids or awaited else ():
            if queue.is_surely_empty or command.vhost not in (None, queue.vhost):
                continue
            for waited, held in (
                queue.revoke(ids, command.by),
                queue.revoke_members(awaited, command.by),
            ):
                removed, marked = removed + waited, marked + held
            queue.deliver()
        return removed, marked

    def _dismiss(self, command: c.Dismiss) -> Answer:
        keys = [key & ~AWAITED | flag for key in command.keys for flag in (0, AWAITED)]
        if not (ids := sorted(self._state.keys.find_any(keys))):
            return 0
        queues = [
            queue
            for queue in self._state.queues.values()
            if queue.vhost == command.vhost
            and (not queue.is_surely_empty or queue.pending_finalizations)
        ]
        removed = {(queue.name, id) for queue in queues for id in queue.remove_calls(ids)}
        gone = {id for _, id in removed}
        for (vhost, name), each in self._state.ends.by_name.items():  # also of deleted queues
            if vhost == command.vhost and each:
                removed.update((name, id) for id in each.dismiss(sorted(gone.union(ids)), gone))
        for queue in queues:
            queue.deliver()  # a message that blocked delivery may have been removed
        return len(removed)

    def _drop(self, command: c.QueueDrop) -> Answer:
        queue = self._state.queues.get(command.queue)
        if queue is None:
            return 0
        if command.if_unused and queue.consumers:
            text = f"the queue is still in use by {count_text(len(queue.consumers), 'consumer')}"
            return Refusal(Code.PRECONDITION_FAILED, text)
        count = queue.ready + queue.scheduled + queue.parked
        if command.if_empty and count:
            text = f"the queue is not empty: it has {count_text(count, 'message')}"
            return Refusal(Code.PRECONDITION_FAILED, text)
        queue.schedule_finalization_of_waiting(Ending.QUEUE_DELETED, command.by)
        if (pending := queue.pending_finalizations) is not None:
            pending.had_workers |= queue.ends_tasks
            for id in [id for id in pending.out if id in queue.checked_out]:
                del pending.out[id]  # its worker finalizes the task but cannot settle the message
                pending.forget(id)
        if command.session:
            self._state.queues[queue.id] = queue.retired_replacement()
        else:
            del self._state.queues[queue.id]
        for consumer in queue.consumers.values():
            del self._state.sessions[consumer.session].consumers[consumer.id]
            self._context.effects.append(fx.ConsumerEnded(consumer.session, consumer.id))
        for former_consumer in queue.former_consumers():
            del self._state.sessions[former_consumer.session].former_consumers[
                queue.id, former_consumer.id
            ]
        return ReplyAfterEffects(count)

    def end_session(self, session_id: int) -> None:
        """Remove a session's consumers and requeue its in-flight messages."""
        session = self._state.sessions.pop(session_id, None)
        if session is None:
            return
        left = {consumer.queue for consumer in session.consumers.values()}  # only for lookups
        holders = session.all()
        self._withdraw_deliveries(session_id, holders)
        self._record_in_flight(session_id, holders)
        for consumer in session.consumers.values():
            self._state.queues[consumer.queue].remove(consumer)
        for holder in holders:
            self._state.queues[holder.queue].reclaim_messages(holder)
        for uid in dict.fromkeys(holder.queue for holder in holders):
            queue = self._state.queues[uid]
            queue.deliver()
            queue.drop_beyond_limits()
            if uid in left and queue.auto_delete and not queue.consumers:
                self._context.effects.append(fx.QueueUnused(uid))

    def _record_in_flight(self, session: int, holders: tuple[Subscription, ...]) -> None:
        """Record which of a closing session's messages are requeued and which are lost."""
        returned: list[InFlightMessage] = []
        lost: list[InFlightMessage] = []
        for each in holders:
            name = self._state.queues[each.queue].name
            (lost if each.id == WORKER_ID else returned).extend(zip(each.held, repeat(name)))
        self._context.ledger.record_worker_in_flight(session, returned, lost)

    def _withdraw_deliveries(self, session: int, holders: tuple[Subscription, ...]) -> None:
        """Cancel the deliveries that the current entry made to a closing session.

        Other consumers will receive these messages with the same fencing token, so the closing
        session must not receive them too.
        """
        index = self._context.index
        if any(packed >> SINCE_SHIFT == index for each in holders for packed in each.held.values()):
            effects = self._context.effects
            effects[:] = [
                effect
                for effect in effects
                if not (
                    isinstance(effect, fx.Deliver | fx.MessageFetched) and effect.session == session
                )
            ]


def _task_id(options: Mapping[str, object] | None) -> str:
    """Return the task id from a message's `dedup_task` option, or "" if there is none."""
    id = (options or {}).get("dedup_task")
    return id if type(id) is str and len(id) <= NAME_MAX else ""


def _ttl_ms(options: MessageOptions, queue: Queue) -> int | None:
    """Return the message's own time to live in this queue, or None if it has none."""
    if options.dead_ttl_ms is None or queue.settings.dead_exchange is None:
        return options.ttl_ms
    return _shortest_ttl_ms(options)


def _shortest_ttl_ms(options: MessageOptions) -> int | None:
    return min((ms for ms in (options.ttl_ms, options.dead_ttl_ms) if ms is not None), default=None)


def _is_paused_now(options: MessageOptions, queue: Queue, id: int) -> bool:
    """Return whether a new message must be set aside. Queues of dead letters are exempt."""
    is_due = (options.due_ms or 0) <= queue.context.now_ms
    aside = queue.aside
    return is_due and queue.ends_tasks and aside is not None and aside.withholds(options.task, id)


def _queue_full_message(count: int) -> str:
    return f"the queue is full: {count} messages are waiting (ready_per_queue_max)"
