"""Reference model of message states, built from one list that is searched and sorted.

The model shares only the commands with the state machine. It does not predict which consumer
receives a message, but checks that the choice is valid.
"""

from dataclasses import dataclass, field

from broker.wire import effects as e
from broker.wire.queues import Ending, Reason, Transfer
from broker.wire.queues import MessageState as State
from broker.wire.settings import Overflow, QueueSettings

Key = tuple[int, int]


@dataclass
class Message:
    id: int
    queue: int
    priority: int
    size: int
    count: int = 0
    state: State = State.READY
    due: int | None = None
    expires: int | None = None
    holder: Key | None = None
    since: int = 0
    reason: Reason | None = None
    key: int | None = None
    revoked: bool = False
    lost: bool = False  # its worker was lost, so it remains only for finalization
    undeliverable: bool = False  # exceeded the delivery limit and awaits finalization
    number: int = 0  # transfer number
    parked: Reason | None = None  # why it was parked before being moved


@dataclass
class Consumer:
    queue: int
    window: int
    priority: int


@dataclass
class Model:
    settings: dict[int, QueueSettings]
    messages: list[Message] = field(default_factory=list)
    consumers: dict[Key, Consumer] = field(default_factory=dict)
    active: dict[int, Key] = field(default_factory=dict)
    seen: dict[tuple[int, str], int] = field(default_factory=dict)
    touched: dict[int, int] = field(default_factory=dict)
    told: set[int] = field(default_factory=set)
    ends_tasks: set[int] = field(default_factory=set)
    now: int = 0
    index: int = 0
    next: int = 1
    accepted: int = 0
    gone: int = 0  # settled, removed, purged, expired, dropped, rejected or transferred
    deliveries: list[Message] = field(default_factory=list)  # expected from the current entry
    told_now: list[int] = field(default_factory=list)

    # --- queries --------------------------------------------------------------------------

    def of(self, queue: int, state: State) -> list[Message]:
        found = [m for m in self.messages if m.queue == queue and m.state is state]
        if state is State.READY:
            return sorted(found, key=lambda m: (-m.priority, m.id))
        if state is State.SCHEDULED:
            return sorted(found, key=lambda m: (m.due or 0, m.id))
        return sorted(found, key=lambda m: m.id)

    def held_by(self, key: Key) -> list[Message]:
        return [m for m in self.messages if m.holder == key and m.state is State.CHECKED_OUT]

    def served(self, queue: int) -> list[Key]:
        """Return the eligible consumers that have free capacity."""
        return [
            key
            for key, c in self.consumers.items()
            if c.queue == queue
            and len(self.held_by(key)) < c.window
            and (not self.settings[queue].single_active or self.active.get(queue) == key)
        ]

    def room(self, queue: int) -> int:
        free = sum(self.consumers[k].window - len(self.held_by(k)) for k in self.served(queue))
        return free - sum(m.queue == queue for m in self.deliveries)

    # --- transitions ----------------------------------------------------------------------

    def entry(self, index: int, now: int) -> None:
        """Start a new entry by advancing time and processing everything that is due."""
        self.index, self.now = index, max(self.now, now)
        self.deliveries, self.told_now = [], []
        for _, queue in sorted((self.next_due(queue), queue) for queue in self.settings):
            settings = self.settings[queue]
            due = [m for m in self.of(queue, State.SCHEDULED) if (m.due or 0) <= self.now]
            for m in sorted(due, key=lambda m: (-m.priority, m.id)):
                if m.expires is not None and (m.due or 0) < m.expires <= self.now:
                    # It became due and expired between two entries, so no consumer receives it.
                    m.due = None
                    self.die(m, Reason.EXPIRED)
                else:
                    self.arrive(m)
            ready = [m for m in self.of(queue, State.READY) if m not in self.deliveries]
            for m in sorted(ready, key=lambda m: (m.expires or 0, m.id)):
                if m.expires is not None and m.expires <= self.now:
                    self.die(m, Reason.EXPIRED)
            self.trim(queue)
            idle = all(c.queue != queue for c in self.consumers.values())
            unused_ms = self.now - self.touched.get(queue, self.now)
            expires_ms = settings.expires_ms
            fresh = queue not in self.told
            if idle and fresh and expires_ms is not None and expires_ms <= unused_ms:
                self.told.add(queue)
                self.told_now.append(queue)

    def next_due(self, queue: int) -> int:
        """Return the queue's earliest due time, which determines the order of queues."""
        times = [self.of(queue, State.SCHEDULED), self.of(queue, State.READY)]
        dues = [m.due for m in times[0] if m.due is not None]
        dues += [m.expires for some in times for m in some if m.expires is not None]
        if self.is_beyond(queue):
            return 0
        expires_ms = self.settings[queue].expires_ms
        idle = all(c.queue != queue for c in self.consumers.values())
        if expires_ms is not None and idle and queue not in self.told:
            dues.append(self.touched.get(queue, self.now) + expires_ms)
        return min(dues, default=1 << 62)

    def is_beyond(self, queue: int) -> bool:
        settings = self.settings[queue]
        ready = [m for m in self.of(queue, State.READY) if m not in self.deliveries]
        if not ready or settings.overflow != Overflow.DROP_HEAD:
            return False
        if settings.length_max is not None and len(ready) > settings.length_max:
            return True
        return settings.bytes_max is not None and sum(m.size for m in ready) > settings.bytes_max

    def touch(self, queue: int) -> None:
        self.touched[queue] = self.now
        self.told.discard(queue)

    def arrive(self, m: Message) -> None:
        m.state, m.due = State.READY, None
        if self.room(m.queue) > 0:
            self.deliveries.append(m)
        elif m.expires is not None and m.expires <= self.now:
            self.die(m, Reason.EXPIRED)

    def die(self, m: Message, reason: Reason) -> None:
        settings = self.settings[m.queue]
        m.holder, m.expires, m.revoked = None, None, False
        m.size = 0  # not counted toward the byte limit if it returns
        if m.undeliverable:
            m.undeliverable, reason = False, Reason.DELIVERY_LIMIT
        if m.lost:
            self.vanish(m)
        elif settings.dead_exchange is not None:
            self.transfer(m, reason)
        elif reason is Reason.DELIVERY_LIMIT:
            m.state, m.reason = State.PARKED, reason
        else:
            self.vanish(m)

    def transfer(self, m: Message, reason: Reason) -> None:
        m.parked = m.reason if m.state is State.PARKED else None
        m.state, m.reason, m.number = State.DEPARTING, reason, self.next
        self.next += 1

    def vanish(self, m: Message) -> None:
        self.messages.remove(m)
        self.gone += 1

    def trim(self, queue: int) -> None:
        while self.is_beyond(queue):
            ready = [m for m in self.of(queue, State.READY) if m not in self.deliveries]
            self.die(min(ready, key=lambda m: (m.priority, m.id)), Reason.MAXLEN)

    def come_back(self, m: Message, *, released: bool, begun: bool = False) -> None:
        m.state, m.holder = State.READY, None
        limit = self.settings[m.queue].delivery_limit
        if begun:
            m.lost, m.expires, m.revoked = not m.undeliverable, None, False
        elif m.revoked:
            self.vanish(m)
        elif m.expires is not None and m.expires <= self.now:
            self.die(m, Reason.EXPIRED)
        elif released:
            m.count -= 1
        elif limit is not None and m.count > limit and not m.lost:
            if m.queue in self.ends_tasks and not m.undeliverable:
                m.undeliverable, m.expires = True, None
            else:
                self.die(m, Reason.DELIVERY_LIMIT)

    def deliver(self, queue: int) -> None:
        """Expect ready messages to be delivered while consumers have free capacity."""
        for m in self.of(queue, State.READY):
            if m not in self.deliveries and self.room(queue) > 0:
                self.deliveries.append(m)

    def appoint(self, queue: int) -> None:
        """Choose the oldest highest-priority consumer as the active one if there is none."""
        if self.active.get(queue) in self.consumers:
            return
        self.active.pop(queue, None)
        mine = [key for key, c in self.consumers.items() if c.queue == queue]
        if mine and self.settings[queue].single_active:
            self.active[queue] = max(mine, key=lambda key: self.consumers[key].priority)

    # --- checking effects -----------------------------------------------------------------

    def follow(self, effects: list[e.Effect]) -> None:
        """Check that exactly the expected deliveries occur, each to an eligible consumer."""
        for effect in effects:
            match effect:
                case e.Deliver():
                    mine = [m for m in self.deliveries if m.queue == effect.queue]
                    assert mine and mine[0].id == effect.id, (effect, mine)
                    m = mine[0]
                    self.deliveries.remove(m)
                    key = (effect.session, effect.consumer)
                    served = self.served(effect.queue)
                    highest = max(self.consumers[k].priority for k in served)
                    assert key in served and self.consumers[key].priority == highest
                    m.state, m.holder, m.since = State.CHECKED_OUT, key, self.index
                    m.count += 1
                    assert (effect.count, effect.token) == (m.count, self.index)
                    ending = Ending.UNDELIVERABLE if m.undeliverable else 0
                    assert effect.ending == (Ending.LOST if m.lost else ending)
                case e.TransferStarted():
                    assert any(m.number == effect.number for m in self.messages)
                case e.QueueExpired():
                    self.told_now.remove(effect.queue)
                case _:
                    raise AssertionError(effect)
        assert not self.deliveries and not self.told_now

    def transfers(self) -> list[Transfer]:
        gone = [m for m in self.messages if m.state is State.DEPARTING]
        return sorted(gone, key=lambda m: m.number)  # type: ignore[return-value]
