"""Independent check of every state transition of every message in a shard.

    enqueued --> waiting, in flight, parked or in transfer --> exactly one of `ENDS`

A message's state is read from the state machine, and each change must be explained by the entry's
commands and time. An unexplained transition is a violation, and so is a required transition that
did not happen. The invariants are:

- Each message is in exactly one state or was removed for a valid reason.
- A transfer (source shard, number) reaches each queue once, and completes only after it arrives.
- A scheduled message becomes ready in exactly the entry in which it is due.
- An expired message is neither ready nor delivered.
- A revoked message is removed immediately or, if it is in flight, when it is requeued.
- Started work is not repeated: the next consumer only finalizes the task.
- Beyond the delivery limit, a worker may only finalize the task, and the message is dead-lettered.
- A queue with a length limit drops or rejects the excess ready messages.
- Messages are delivered by priority, then by age.
- A single-active-consumer queue keeps its consumer until that consumer is gone.
- A message's token increases with every delivery.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from broker.core.shard.machine import ShardMachine
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import (
    AnyCommand,
    Count,
    Enqueue,
    Fetch,
    QueueCreate,
    Subscribe,
    offset_of,
)
from broker.wire.effects import (
    Confirm,
    Deliver,
    Effect,
    MessageFetched,
    Misrouted,
    QueueExpired,
    Refuse,
    Reply,
)
from broker.wire.queues import ENDS_TASKS_LOGGED, REMOVED, Ending, Reason, Transfer
from broker.wire.settings import Overflow, QueueSettings
from tests.simulation.rules.causes import causes_of
from tests.simulation.rules.message_states import ObservedMessage, Place, State, read_messages
from tests.simulation.violation import Violation

ENDS = ("acked", "dropped", "removed", "revoked", "purged", "deleted", "expired", "maxlen", "gone")
WAITS = (State.READY, State.SCHEDULED, State.PARKED)


@dataclass
class TrackedMessage:
    """Tracked state of a message in one queue."""

    payload: bytes
    key: int | None
    due_ms: int
    ttl_ms: int | None
    expires_ms: int | None
    now: ObservedMessage
    token: int = 0  #: token of the last delivery
    revoked: bool = False  #: revoked while in flight
    begun: bool = False  #: the task has started, so it must not run again or expire
    undeliverable: bool = False  #: over the delivery limit: finalized, then dead-lettered


@dataclass
class SharedRecords:
    """Message and transfer records shared by the models of all shards."""

    left: dict[tuple[int, int], Transfer] = field(default_factory=dict)
    """(source shard, number) -> the transfer."""
    arrived: dict[tuple[int, int], set[tuple[int, int]]] = field(default_factory=dict)
    """(source shard, number) -> (shard, queue) of each arrival."""
    #: payload -> reason for each removal
    ends: dict[bytes, list[str]] = field(default_factory=dict)
    #: payload -> shards it was published to
    first: dict[bytes, set[int]] = field(default_factory=dict)
    handed: dict[tuple[int, int, int, int], tuple[int, int]] = field(default_factory=dict)
    """(shard, queue, id, token) -> (session, count) of a delivery."""
    at_once: bool = True  #: all due work is done in a single entry
    whole: bool = False  #: every node has all bindings, which no longer change
    left_whole: set[tuple[int, int]] = field(default_factory=set)  #: transfers started after that
    twins: set[bytes] = field(default_factory=set)  #: dropped as duplicates
    refused: set[bytes] = field(default_factory=set)
    steps: int = 0  #: number of message transitions checked


@dataclass
class MessageChecker:
    """Invariant checker for the messages of one shard."""

    shard: int
    machine: ShardMachine
    travels: SharedRecords
    lives: dict[Place, TrackedMessage] = field(default_factory=dict)
    done: set[tuple[int, int]] = field(default_factory=set)
    """(session, seq) of completed operations, including transfers."""
    ended: set[int] = field(default_factory=set)
    expired: int = 0  #: number of expired queues
    seen: dict[tuple[int, str], int] = field(default_factory=dict)
    """(queue, deduplication ID) -> end of its deduplication window."""
    used: dict[int, int] = field(default_factory=dict)  #: queue -> time of last use
    former: dict[int, QueueSettings] = field(default_factory=dict)
    """Reconfigured queue -> its settings after the previous entry.

    An entry first applies the expiry and limits that those settings require.
    """
    ends_tasks: dict[int, int] = field(default_factory=dict)
    """Queue -> index of the entry since which it has had a consumer that finalizes tasks."""
    active: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Single-active-consumer queue -> (session, consumer) that was served last."""

    def check_entry(
        self, index: int, commands: Sequence[AnyCommand], effects: Sequence[Effect]
    ) -> _Step:
        """Check an applied entry and its effects, and return the analysis."""
        self._use(index, commands, effects)
        step = _Step(self, index, commands, effects)
        step.check()
        self.ended |= step.causes.ended
        for queue in step.causes.configured:
            if self.machine[QueueMachine].view.has_queue(queue):
                self.former[queue] = self.settings(queue)
        return step

    def _use(self, index: int, commands: Sequence[AnyCommand], effects: Sequence[Effect]) -> None:
        """Track when queues are used, and check that none expires early."""
        now_ms = self.machine.now_ms
        replied = {(each.session, each.seq) for each in effects if isinstance(each, Reply)}
        for effect in effects:
            if isinstance(effect, QueueExpired) and self.machine[QueueMachine].view.has_queue(
                effect.queue
            ):
                expires_ms = self.settings(effect.queue).expires_ms
                used_ms = self.used.get(effect.queue, 0)
                if expires_ms is None or used_ms + expires_ms > now_ms:
                    text = f"queue {effect.queue}, used at {used_ms}, expires at {now_ms}"
                    raise Violation("a queue in use does not expire", text)
                self.expired += 1
        for command in commands:
            if isinstance(command, QueueCreate):
                self.used.setdefault(command.queue, now_ms)
            elif (
                isinstance(command, Count | Fetch | Subscribe) and _asked(command) not in self.done
            ):
                self.used[command.queue] = now_ms
            ends_tasks = isinstance(command, Subscribe) and ENDS_TASKS_LOGGED in (
                command.arguments or {}
            )
            if ends_tasks and _asked(command) in replied:
                self.ends_tasks.setdefault(command.queue, index)

    def settings(self, queue: int) -> QueueSettings:
        return self.machine[QueueMachine].view.settings(queue)[0]


class _Step:
    """Analysis and checks of one applied entry."""

    def __init__(
        self,
        ledger: MessageChecker,
        index: int,
        commands: Sequence[AnyCommand],
        effects: Sequence[Effect],
    ) -> None:
        self.ledger, self.index, self.machine = ledger, index, ledger.machine
        self.travels = ledger.travels
        self.now_ms = ledger.machine.now_ms
        self.causes = causes_of(index, commands)
        self.after = read_messages(ledger.machine)
        self.confirmed: set[tuple[int, int]] = set()
        self.replied: set[tuple[int, int]] = set()
        self.refused: dict[tuple[int, int], Refuse] = {}
        self.handed: dict[Place, list[Deliver | MessageFetched]] = {}
        misrouted: set[tuple[int, int]] = set()
        for effect in effects:
            match effect:
                case Confirm():
                    self.confirmed.add((effect.session, effect.seq))
                case Reply():
                    self.replied.add((effect.session, effect.seq))
                case Refuse():
                    self.refused[effect.session, effect.seq] = effect
                case Misrouted():
                    misrouted.add((effect.session, effect.seq))
                case Deliver(ending=ending) if ending >= REMOVED:
                    pass  # no longer in its queue; see finalization.py
                case Deliver() | MessageFetched():
                    if isinstance(effect, MessageFetched):
                        self.replied.add((effect.session, effect.seq))
                    self.handed.setdefault((effect.queue, effect.id), []).append(effect)
                case _:
                    pass
        self.fresh: dict[int, Enqueue] = {}
        """Enqueue commands that first took effect in this entry, by message ID."""
        done = ledger.done
        for id, command in self.causes.enqueued.items():
            asked = (command.session, command.seq)
            if asked not in done and asked in self.confirmed:
                self.fresh[id] = command
                done.add(asked)
        self.revoked: dict[int, int] = {}
        for key, id in self.causes.revoked.items():
            asked = _asked(commands[offset_of(id)])
            if asked in self.replied and asked not in done:
                self.revoked[key] = id
        done.update(asked for command in commands if (asked := _asked(command)) in self.replied)

    # --- entry point ----------------------------------------------------------------------

    def check(self) -> None:
        lives, after = self.ledger.lives, self.after
        for place, session in self.causes.begun:
            life = lives.get(place)
            if life is not None and life.now.state is State.OUT and life.now.session == session:
                life.begun, life.revoked, life.expires_ms = True, False, None
        for place, handed in self.handed.items():
            self._deliveries(place, handed)
        for place in [place for place in lives if place not in after]:
            self._ended(place, lives.pop(place))
        for id, command in self.fresh.items():
            self._enqueued(id, command)
        self._check_rejections()
        self._check_order()
        for place, now in after.items():
            life = lives.get(place)
            if life is None:
                self._fail("conservation", place, None, now)
            elif now != life.now:
                self._moved(place, life, now)
        for place, now in after.items():
            self._check_state(place, lives[place], now)
        self._limits()

    def _fail(
        self, rule: str, place: Place, life: TrackedMessage | None, now: ObservedMessage | None
    ) -> None:
        payload = life.payload if life is not None else b""
        text = (
            f"message {place[1]} of queue {place[0]}, shard {self.ledger.shard} ({payload!r}) "
            f"in entry {self.index} at {self.now_ms}: {life} became {now}; {self.causes}"
        )
        raise Violation(rule, text[:1500])

    # --- new messages ---------------------------------------------------------------------

    def _enqueued(self, id: int, command: Enqueue) -> None:
        travels, session, payload = self.travels, command.session, command.payload
        if session > 0:
            shards = travels.first.setdefault(payload, set())
            if self.ledger.shard in shards:
                text = f"{payload!r} is put on shard {self.ledger.shard} once more"
                raise Violation("a retry enqueues once", text)
            shards.add(self.ledger.shard)
        else:
            arrived = travels.arrived.setdefault((-session - 1, command.seq), set())
            for queue in command.queues:
                if (self.ledger.shard, queue) in arrived:
                    text = f"{payload!r}, {session}.{command.seq}, comes to queue {queue} twice"
                    raise Violation("a transfer arrives once", text)
                arrived.add((self.ledger.shard, queue))
        for queue in dict.fromkeys(command.queues):
            self._entered((queue, id), command)

    def _entered(self, place: Place, command: Enqueue) -> None:
        queue, options = place[0], command.options or {}
        if queue in self.causes.dropped:
            return
        settings, now = self.ledger.settings(queue), self.after.get(place)
        if command.session > 0 and (dedup := options.get("dedup_id")) is not None:
            until = self.ledger.seen.get((queue, dedup), 0)
            if until > self.now_ms:
                self.travels.twins.add(command.payload)
                if now is not None:
                    text = f"{command.payload!r}, {dedup} until {until}, at {self.now_ms}: {now}"
                    raise Violation("duplicates are dropped within the window", text)
                return
            window = options.get("dedup_ms")
            window = settings.dedup_ms if window is None else window
            self.ledger.seen[queue, dedup] = self.now_ms + window
        due = max(options.get("not_before_ms") or 0, self.now_ms)
        ttls = [ttl for ttl in (options.get("ttl_ms"), settings.ttl_ms) if ttl is not None]
        ttl = min(ttls, default=None)
        expires = None if ttl is None else due + ttl
        life = TrackedMessage(
            command.payload, options.get("key"), due, ttl, expires, ObservedMessage(State.READY)
        )
        if now is None:
            # A message cannot be requeued in the entry that enqueued it.
            full = settings.length_max is not None and settings.overflow == Overflow.DROP_HEAD
            if (expires is not None and expires <= self.now_ms) or full:
                self._end(life, "expired" if not full else "maxlen")
                return
            removed = life.key in self.causes.revoked or queue in self.causes.purged
            if not removed:
                self._fail("conservation", place, life, None)
            self._end(life, "revoked")
            return
        if due > self.now_ms and now.state is not State.SCHEDULED:
            self._fail("no message is ready before it is due", place, life, now)
        if now.state in (State.SCHEDULED, State.READY):
            life.now = now
        elif now.state is State.OUT and place not in self.handed:
            self._fail("conservation", place, life, now)
        if handed := self.handed.get(place):
            life.token = handed[-1].token
        self.ledger.lives[place] = life

    # --- existing messages ----------------------------------------------------------------

    def _deliveries(self, place: Place, handed: list[Deliver | MessageFetched]) -> None:
        life = self.ledger.lives.get(place)
        is_new = life is None and place[1] in self.fresh
        if life is None and not is_new:
            text = f"message {place} of shard {self.ledger.shard} is handed out: {handed}"
            raise Violation("no delivery after settlement", text)
        token = life.token if life is not None else 0
        for effect in handed:
            if not getattr(effect, "ending", 0):
                self._active(effect)
            if effect.session in self.ledger.ended:
                text = f"message {place} goes to {effect.session}, which has ended"
                raise Violation("one session per checkout", text)
            key = (self.ledger.shard, place[0], place[1], effect.token)
            known = self.travels.handed.setdefault(key, (effect.session, effect.count))
            if known != (effect.session, effect.count) or effect.token < token:
                text = f"{place} has token {effect.token} after {token}, {known}: {effect}"
                raise Violation("tokens grow", text)
            again = effect.token == token
            token = effect.token
            if again or life is None:
                continue
            if effect.token != self.index:
                raise Violation("tokens grow", f"{effect} in entry {self.index}")
            expires = life.expires_ms
            at_once = life.now.state is State.SCHEDULED and expires == life.due_ms
            if expires is not None and expires <= self.now_ms and not at_once:
                self._fail("expired messages are removed", place, life, self.after.get(place))
            if life.revoked:
                self._fail("revoked messages are removed", place, life, self.after.get(place))
            ending = effect.ending if isinstance(effect, Deliver) else None
            if life.undeliverable and ending not in (None, Ending.UNDELIVERABLE):
                self._fail("delivery limit is enforced", place, life, self.after.get(place))
            if life.begun and ending not in (None, Ending.LOST):
                rule = "started work is not repeated"
                self._fail(rule, place, life, self.after.get(place))
        if life is not None:
            life.token = token

    def _check_order(self) -> None:
        """Check that no message is delivered while one ahead of it is still ready."""
        first: dict[int, tuple[int, int]] = {}
        for place, now in self.after.items():
            life = self.ledger.lives.get(place)
            waited = (
                life is not None and life.now.state is State.READY and place[1] not in self.fresh
            )
            if (
                waited
                and now.state is State.READY
                and not now.is_apart
                and place not in self.handed
            ):
                order = (-now.priority, place[1])
                first[place[0]] = min(first.get(place[0], order), order)
        for (queue, id), handed in self.handed.items():
            served = self.after.get((queue, id))
            if served is None or served.state is not State.OUT or handed[-1].token != self.index:
                continue
            if not served.ending and queue in first and first[queue] < (-served.priority, id):
                text = f"{id} of queue {queue}, priority {served.priority}, before {first[queue]}"
                raise Violation("first come, first served", text)

    def _active(self, effect: Deliver | MessageFetched) -> None:
        queue = effect.queue
        if (
            isinstance(effect, MessageFetched)
            or queue not in self.machine[QueueMachine]._state.queues
        ):
            return
        if effect.token != self.index or not self.ledger.settings(queue).single_active:
            return
        served, consumer = (effect.session, effect.consumer), self.ledger.active.get(queue)
        if consumer not in (None, served):
            assert consumer is not None
            if consumer in self.machine[QueueMachine]._state.queues[queue].consumers:
                text = f"queue {queue} serves {served}, and {consumer} is still there"
                raise Violation("one active consumer", text)
        self.ledger.active[queue] = served

    def _moved(self, place: Place, life: TrackedMessage, now: ObservedMessage) -> None:
        """Check a message's transition to another state, or to the same state again."""
        self.travels.steps += 1
        before, life.now = life.now, now
        if before.state is State.LEAVES:
            transfer = before.transfer
            assert transfer is not None
            if transfer.number not in self.causes.unroutable:
                self._fail("conservation", place, life, now)
            if transfer.reason is Reason.MOVED:
                before = ObservedMessage(State.SCHEDULED if transfer.due_ms else State.READY)
                if transfer.parked is not None:
                    before = ObservedMessage(State.PARKED, transfer.priority, transfer.count)
                    if now == before:
                        return
            elif now.state is State.PARKED:
                life.expires_ms = None
                return
            else:
                before = ObservedMessage(State.PARKED)
        self._woken(place, life, before)
        if not self._may_become(place, life, before, now):
            self._fail("conservation", place, life, now)
        if now.state is State.PARKED:
            life.expires_ms = None
        self._may_end(place, life, before, now)

    def _may_end(
        self, place: Place, life: TrackedMessage, before: ObservedMessage, now: ObservedMessage
    ) -> None:
        """Check that a message over its delivery limit is redelivered only for finalization."""
        if now.state not in (State.READY, State.OUT):
            is_over = now.transfer is None or now.transfer.reason is Reason.DELIVERY_LIMIT
            if life.undeliverable:
                life.undeliverable = life.revoked = False
                return
            could_end = self.ledger.ends_tasks.get(place[0], self.index) < self.index
            if could_end and is_over and before.state is State.OUT and place not in self.handed:
                self._fail("delivery limit is enforced", place, life, now)
            return
        limit = self.ledger.settings(place[0]).delivery_limit
        too_often = before.state is State.OUT and limit is not None and now.count > limit
        if now.ending == Ending.UNDELIVERABLE and not life.undeliverable:
            if not too_often or place[0] not in self.ledger.ends_tasks:
                self._fail("delivery limit is enforced", place, life, now)
            life.undeliverable, life.expires_ms = True, None
        elif too_often and now.state is State.READY and not now.ending:
            self._fail("delivery limit is enforced", place, life, now)

    def _woken(self, place: Place, life: TrackedMessage, before: ObservedMessage) -> None:
        """Start the TTL of a message that is woken, unless it has already started."""
        if place not in self.causes.woken or before.state not in (State.SCHEDULED, State.PARKED):
            return
        if before.state is State.SCHEDULED and life.due_ms > self.now_ms:
            life.expires_ms = None if life.ttl_ms is None else self.now_ms + life.ttl_ms
        life.due_ms = self.now_ms

    def _may_become(
        self, place: Place, life: TrackedMessage, before: ObservedMessage, now: ObservedMessage
    ) -> bool:
        causes = self.causes
        is_back = self._may_be_back(place, before)
        if is_back and life.revoked:
            return False
        match now.state:
            case State.READY | State.OUT:
                if before.state is State.SCHEDULED:
                    if life.due_ms > self.now_ms:
                        self._fail("no message is ready before it is due", place, life, now)
                elif before.state is State.PARKED:
                    if place not in causes.woken:
                        return False
                elif before.state is State.OUT and not is_back:
                    return False
                return now.state is State.READY or place in self.handed
            case State.LEAVES:
                assert now.transfer is not None
                return self._may_leave(place, life, before, now.transfer)
            case State.PARKED:
                limit = self.ledger.settings(place[0]).delivery_limit
                if limit is None or now.count <= limit or life.begun:
                    return False
                return is_back or self._may_dead_letter(place, life, before)
            case State.SCHEDULED:
                return before.state is State.SCHEDULED

    def _may_dead_letter(self, place: Place, life: TrackedMessage, before: ObservedMessage) -> bool:
        """Return whether an undeliverable message may be dead-lettered now.

        That is allowed once a worker has finalized or rejected it, or if the queue has a length
        limit.
        """
        settings, session = self.ledger.settings(place[0]), before.session
        is_settled = self.causes.acked_by(place, session) or self.causes.dropped_by(place, session)
        return life.undeliverable and (is_settled or settings.length_max is not None)

    def _may_be_back(self, place: Place, before: ObservedMessage) -> bool:
        """Return whether the message may have been requeued in this entry.

        Either its consumer returned it, or it was delivered to a session that ended in the same
        entry.
        """
        if before.state is State.OUT:
            return self.causes.returned_by(place, before.session)
        return before.state is not State.LEAVES and bool(self.causes.ended)

    def _may_leave(
        self, place: Place, life: TrackedMessage, before: ObservedMessage, transfer: Transfer
    ) -> bool:
        causes, settings = self.causes, self.ledger.settings(place[0])
        if life.begun:
            return False  # the task would run again in another queue
        match transfer.reason:
            case Reason.MOVED:
                return place in causes.moved
            case Reason.EXPIRED:
                return life.expires_ms is not None and life.expires_ms <= self.now_ms
            case Reason.REJECTED:
                return causes.dropped_by(place, before.session)
            case Reason.DELIVERY_LIMIT:
                limit = settings.delivery_limit
                back = self._may_be_back(place, before) or self._may_dead_letter(
                    place, life, before
                )
                return back and limit is not None and transfer.count > limit
            case Reason.MAXLEN:
                former = self.ledger.former.get(place[0], settings)
                return settings.length_max is not None or former.length_max is not None

    # --- removed messages -----------------------------------------------------------------

    def _ended(self, place: Place, life: TrackedMessage) -> None:
        causes, before, queue = self.causes, life.now, place[0]
        self.travels.steps += 1
        if before.transfer is not None:
            self._arrived(place, life, before.transfer)
            return None
        if queue in causes.dropped:
            return self._end(life, "deleted")
        if before.state is State.OUT:
            if causes.acked_by(place, before.session) and not life.undeliverable:
                return self._end(life, "acked")
            is_back = causes.returned_by(place, before.session)
            is_dropped = causes.dropped_by(place, before.session)
            if life.revoked and (is_back or is_dropped):
                return self._end(life, "revoked")
            settings = self.ledger.settings(queue)
            if is_dropped and (settings.dead_exchange is None or life.begun):
                return self._end(life, "dropped")
            if not is_back:
                return self._fail("conservation", place, life, None)
        self._woken(place, life, before)
        if place in causes.removed:
            return self._end(life, "removed")
        if life.key in self.causes.revoked:
            return self._end(life, "revoked")
        if queue in causes.purged and before.state is not State.PARKED and not before.is_apart:
            return self._end(life, "purged")
        settings = self.ledger.settings(queue)
        for each in (settings, self.ledger.former.get(queue, settings)):
            if each.dead_exchange is not None and not life.begun:
                continue
            if life.expires_ms is not None and life.expires_ms <= self.now_ms:
                return self._end(life, "expired")
            if each.length_max is not None and each.overflow == Overflow.DROP_HEAD:
                return self._end(life, "maxlen")
        return self._fail("conservation", place, life, None)

    def _arrived(self, place: Place, life: TrackedMessage, transfer: Transfer) -> None:
        """Check that a message whose transfer has finished arrived at a destination."""
        key = (self.ledger.shard, transfer.number)
        if transfer.number in self.causes.unroutable:
            if (
                place[0] in self.causes.dropped
                or place[0] not in self.machine[QueueMachine]._state.queues
            ):
                return self._end(life, "deleted")
            if transfer.reason is not Reason.MOVED:
                return self._fail("conservation", place, life, None)
            return self._end(life, "gone")
        if transfer.number not in self.causes.done:
            return self._fail("conservation", place, life, None)
        if not self.travels.arrived.get(key):
            text = f"{life.payload!r}, {key}, completed without arriving: {transfer}"
            raise Violation("a transfer arrives once", text)
        return self._end(life, "transferred")

    def _end(self, life: TrackedMessage, how: str) -> None:
        self.travels.ends.setdefault(life.payload, []).append(how)

    # --- state after the entry ------------------------------------------------------------

    def _check_state(self, place: Place, life: TrackedMessage, now: ObservedMessage) -> None:
        life.now = now
        at_once = self.travels.at_once
        if now.state is State.SCHEDULED and life.due_ms <= self.now_ms and at_once:
            self._fail("due messages are ready", place, life, now)
        if now.state is State.READY:
            if life.due_ms > self.now_ms:
                self._fail("no message is ready before it is due", place, life, now)
            if life.expires_ms is not None and life.expires_ms <= self.now_ms and at_once:
                self._fail("expired messages are removed", place, life, now)
        if now.transfer is not None:
            key = (self.ledger.shard, now.transfer.number)
            if key not in self.travels.left and self.travels.whole:
                self.travels.left_whole.add(key)
            known = self.travels.left.setdefault(key, now.transfer)
            if known != now.transfer:
                raise Violation("a transfer arrives once", f"{known} became {now.transfer}")
        if self.revoked and life.key in self.revoked and place[1] < self.revoked[life.key]:
            if now.state is State.OUT:
                life.revoked = not life.begun  # the caller of a started task waits for its result
            elif now.state in WAITS and not self.causes.unroutable and not now.ending:
                self._fail("revoked messages are removed", place, life, now)

    def _limits(self) -> None:
        ready: dict[int, int] = {}
        for (queue, _), now in self.after.items():
            if now.state is State.READY and not now.is_apart:
                ready[queue] = ready.get(queue, 0) + 1
        for queue, count in ready.items():
            settings = self.ledger.settings(queue)
            if settings.length_max is None or count <= settings.length_max:
                continue
            if queue in self.causes.configured:
                continue  # the next entry enforces the new limit
            if settings.overflow == Overflow.DROP_HEAD:
                if not self.travels.at_once:
                    continue
                text = f"{count} are ready in queue {queue}, and {settings.length_max} may be"
                raise Violation("limits hold", text)
            if self.now_ms and len(self.fresh) == len(self.causes.enqueued) and self._only_fresh():
                taken = [
                    id
                    for id, command in self.fresh.items()
                    if command.session > 0
                    and (now := self.after.get((queue, id))) is not None
                    and now.state is State.READY
                ]
                if taken:
                    text = f"{count} are ready in queue {queue}, which took {taken}"
                    raise Violation("limits hold", text)

    def _only_fresh(self) -> bool:
        """Return whether this entry cannot have returned any message to a queue."""
        causes = self.causes
        others = causes.settled or causes.woken or causes.ended or causes.unroutable
        return not others and all(command.session > 0 for command in self.fresh.values())

    def _check_rejections(self) -> None:
        """Check that every rejected publish is explained by a length limit."""
        for id, command in self.causes.enqueued.items():
            refusal = self.refused.get((command.session, command.seq))
            if refusal is None or (command.session, command.seq) in self.ledger.done:
                continue
            self.ledger.done.add((command.session, command.seq))
            self.travels.refused.add(command.payload)
            bounds = [
                self.ledger.settings(queue)
                for queue in command.queues
                if self.machine[QueueMachine].view.has_queue(queue)
            ]
            if command.session < 0 or all(each.length_max is None for each in bounds):
                text = f"message {id} is refused: {refusal}"
                raise Violation("limits hold", text)
            for queue in dict.fromkeys(command.queues):
                now = self.after.get((queue, id))
                if now is not None:
                    key = (command.options or {}).get("key")
                    self.ledger.lives[queue, id] = TrackedMessage(
                        command.payload, key, 0, None, None, now
                    )


def _asked(command: AnyCommand) -> tuple[int, int]:
    return getattr(command, "session", 0), getattr(command, "seq", 0)
