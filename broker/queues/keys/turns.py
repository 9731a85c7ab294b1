"""Whose turn it is in one queue: its keys, their ready messages, what runs, and the limits.

Among the ready messages of the highest priority, the key with the fewest running tasks for its
weight is next. Among equals it is the one that has waited longest: since a task of it was last
delivered or has ended, or since it came.

    (unknown) --a message--> IDLE --one is ready--> IN THE ROUND <--time, a task ends--> AT A LIMIT
        ^                     |  ^                       |                                 or held
        +--nothing is left ---+  +---- none is ready ----+
           to remember

    key_of    message -> number of its key, while the queue has the message; none for the key ""
    lanes     (number of a key and priority, message) for each ready message
    round     the keys that may have a task delivered, in the order of the rule
    timers    the keys that time changes: a limit ends, or nothing is left to remember
    sizes     all keys, the one with the most ready messages first

The last three are sorted sets of numbers that end with the number of a key. So no step goes through
the keys, except for a change of the limits, a purge and a checkpoint.

Most messages that are delivered only so that their task gets an end wait apart: see `finalize/`.
Those among the ready messages take turns as one more key, which no limit stops or counts. So do
Celery's housekeeping tasks: see `limited_tasks.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from broker.queues.keys.starts import OPEN, UNCOUNTED, Starts
from broker.structures.due_times import NEVER
from broker.structures.sorted_ids import SortedKeys, SortedPairs
from broker.wire.key_limits import NO_LIMITS, KeyLimits, Rate
from broker.wire.keys import KEYS_PER_QUEUE_MAX, USUAL, KeySettings
from broker.wire.settings import PRIORITY_MAX

_BITS: Final = 56
_NUMBER: Final = (1 << _BITS) - 1
_LOAD_BITS: Final = 20
"""Of the fraction of running tasks by weight: enough to tell any two apart, see `WEIGHT_MAX`."""
_LANE_BITS: Final = 4
ENDINGS: Final = 0
"""The number of the key of messages that are exempt from limits, because they are not work."""


@dataclass(slots=True, eq=False)
class Key:
    """A key of which a queue has something to remember."""

    name: str
    number: int
    turn: int = 0  #: since when it waits, by `Turns.clock`
    messages: int = 0  #: in `Turns.key_of`
    ready: int = 0
    filled: int = 0  #: bit p is set when messages of priority p are ready
    running: int = 0
    held_ms: int = 0  #: nothing is delivered before this time
    due_ms: int = 0  #: its time in `Turns.timers`; 0: it is not there
    rank: int = 0  #: its number in `Turns.round`; 0: it is not there
    settings: KeySettings = USUAL
    starts: Starts | None = None  #: made when first used


@dataclass(slots=True)
class Running:
    """A message that a consumer holds."""

    key: Key
    turn: int  #: of the key before this delivery
    for_key: int = UNCOUNTED  #: how it counts for the rate of its key: see `OPEN`
    for_queue: int = UNCOUNTED

    @property
    def is_open(self) -> bool:
        """Whether a rate waits to hear that the work begins."""
        return OPEN in (self.for_key, self.for_queue)


@dataclass(slots=True, eq=False)
class Turns:
    """The keys of one queue. `now` is the time of the entry, in Unix ms."""

    limits: KeyLimits = NO_LIMITS
    clock: int = 0  #: grows with each new key and each turn
    by_name: dict[str, Key] = field(default_factory=dict)
    by_number: dict[int, Key] = field(default_factory=dict)
    endings: Key = field(default_factory=lambda: Key("", ENDINGS))
    key_of: SortedPairs = field(default_factory=SortedPairs)
    lanes: SortedPairs = field(default_factory=SortedPairs)
    running: dict[int, Running] = field(default_factory=dict)  #: by message
    starts: Starts = field(default_factory=Starts)  #: of the whole queue
    round: SortedKeys[int] = field(default_factory=SortedKeys)
    timers: SortedKeys[int] = field(default_factory=SortedKeys)
    sizes: SortedKeys[int] = field(default_factory=SortedKeys)

    # --- keys that come and go ------------------------------------------------------------

    def has_room_for(self, name: str) -> bool:
        """Whether the queue knows this key, or may know one more."""
        return not name or len(self.by_name) < KEYS_PER_QUEUE_MAX or name in self.by_name

    def named(self, name: str) -> Key:
        """Return a key, which may be new. `place` it afterwards, or give it a message."""
        key = self.by_name.get(name)
        if key is None:
            self.clock += 1
            key = self.by_name[name] = self.by_number[self.clock] = Key(name, self.clock)
            self.sizes.add(_size(key))
        return key

    def name(self, id: int, name: str, now: int) -> None:
        """Give a new message its key."""
        key = self.named(name)
        key.messages += 1
        self.key_of.add(id, key.number)
        if key.due_ms and not key.filled:
            self.place(key, now)  # it was about to be forgotten

    def exempt(self, id: int) -> None:
        """Exempt a new message from all limits and holds."""
        self.endings.messages += 1
        self.key_of.add(id, ENDINGS)

    def _numbered(self, number: int) -> Key:
        return self.endings if number == ENDINGS else self.by_number[number]

    def key(self, id: int) -> Key:
        """Return the key of a message of the queue."""
        number = self.key_of.second_of(id)
        return self.named("") if number is None else self._numbered(number)

    def forget(self, id: int, now: int) -> None:
        """Forget a message that has left the queue for good."""
        number = self.key_of.second_of(id)
        if number is not None:
            self.key_of.discard(id, number)
            key = self._numbered(number)
            key.messages -= 1
            if not key.messages:
                self.place(key, now)

    def _drop(self, key: Key) -> None:
        del self.by_name[key.name], self.by_number[key.number]
        self.sizes.discard(_size(key))

    # --- ready messages -------------------------------------------------------------------

    def line_up(self, key: Key) -> None:
        """Note that a message of a key becomes ready. An idle key waits from now on."""
        if not key.filled and not key.running:
            key.turn = self._next_turn()

    def add(self, key: Key, id: int, priority: int, now: int) -> None:
        """Add a ready message."""
        self.lanes.add(key.number << _LANE_BITS | priority, id)
        self.line_up(key)
        self._resize(key, 1)
        if not key.filled >> priority & 1:
            key.filled |= 1 << priority
            self.place(key, now)

    def add_unnamed(self, ready: Iterable[tuple[int, bytes]], now: int) -> None:
        """Begin with the ready messages of a queue that had no keys: (priority, packed ids)."""
        assert not len(self.lanes)
        key, lanes, ids = self.named(""), [], []
        for priority, packed in sorted(ready):
            lane = key.number << _LANE_BITS | priority
            lanes.append(lane.to_bytes(8, "little") * (len(packed) // 8))
            ids.append(packed)
            key.filled |= 1 << priority
        self.lanes = SortedPairs(b"".join(lanes), b"".join(ids))
        self._resize(key, len(self.lanes))
        key.turn = self._next_turn()
        self.place(key, now)

    def remove(self, id: int, priority: int, now: int) -> None:
        """Take out a ready message that is not delivered."""
        key = self.endings
        if not (key.filled and self._unlist(key, id, priority)):
            key = self.key(id)
            was_ready = self._unlist(key, id, priority)
            assert was_ready
        self.place(key, now)

    def _unlist(self, key: Key, id: int, priority: int) -> bool:
        lane = key.number << _LANE_BITS | priority
        if not self.lanes.discard(lane, id):
            return False
        if key.ready == 1 or self.lanes.second_of(lane) is None:
            key.filled ^= 1 << priority
        self._resize(key, -1)
        return True

    def _resize(self, key: Key, more: int) -> None:
        if key.number != ENDINGS:
            size = _size(key)
            self.sizes.discard(size)
            self.sizes.add(size - (more << _BITS))
        key.ready += more

    def oldest(self, key: Key, priority: int) -> int:
        """Return the oldest ready message of a key that has some of this priority."""
        id = self.lanes.second_of(key.number << _LANE_BITS | priority)
        assert id is not None
        return id

    def largest(self, most: int) -> Iterator[Key]:
        """Yield the keys with the most ready messages."""
        return (self.by_number[size & _NUMBER] for size in islice(self.sizes, most))

    def keep_only(self, ids: Iterable[int], now: int) -> None:
        """Forget all ready messages, and the keys of all messages but these."""
        numbers = [(id, self.key_of.second_of(id)) for id in sorted(ids)]
        self.key_of.clear()
        self.lanes.clear()
        for key in (self.endings, *self.by_number.values()):
            key.messages = key.ready = key.filled = 0
        for id, number in numbers:
            if number is not None:
                self.key_of.add(id, number)
                self._numbered(number).messages += 1
        self._place_all(now)

    # --- the rule -------------------------------------------------------------------------

    def first(self, now: int) -> Key | None:
        """Return the key whose turn it is; None if all keys with ready messages have to wait."""
        rank = self.round.first if len(self.round) and self.free_at() <= now else 0
        if self.endings.filled and (not rank or _rank(self.endings) < rank):
            return self.endings
        return self.by_number[rank & _NUMBER] if rank else None

    def take(self, key: Key) -> tuple[int, int]:
        """Take out the next message of a key: (id, priority). `run` it, or `place` the key."""
        priority = key.filled.bit_length() - 1
        id = self.oldest(key, priority)
        self._unlist(key, id, priority)
        return id, priority

    def may_run(self, key: Key, now: int) -> bool:
        """Whether no limit keeps one more task of this key back."""
        return key.number == ENDINGS or max(self.free_at(), self._key_free_at(key)) <= now

    def free_at(self) -> int:
        """Return from when the queue's own limits allow one more task; `NEVER`: time won't tell."""
        limits = self.limits
        if limits.running is not None and self.at_work >= limits.running:
            return NEVER
        return 0 if limits.rate is None else self.starts.free_at(limits.rate)

    def _key_free_at(self, key: Key) -> int:
        most = self.running_max(key)
        if most is not None and key.running >= most:
            return NEVER
        if key.starts is None or (rate := self.rate(key)) is None:
            return key.held_ms
        return max(key.held_ms, key.starts.free_at(rate))

    @property
    def at_work(self) -> int:
        """The number of running tasks of all keys."""
        return len(self.running) - self.endings.running

    def running_max(self, key: Key) -> int | None:
        return key.settings.running or self.limits.running_per_key

    def rate(self, key: Key) -> Rate | None:
        return key.settings.rate or self.limits.rate_per_key

    def waits_for(self, key: Key, now: int) -> str:
        """Return the setting that keeps one more task of a key back, or "hold"; "" if none does."""
        most, most_of_all = self.running_max(key), self.limits.running
        if key.held_ms > now:
            return "hold"
        if most is not None and key.running >= most:
            return "running-per-key"
        if self._key_free_at(key) > now:
            return "rate-per-key"
        if most_of_all is not None and self.at_work >= most_of_all:
            return "running"
        return "rate" if self.free_at() > now else ""

    def _next_turn(self) -> int:
        self.clock += 1
        return self.clock

    # --- running tasks --------------------------------------------------------------------

    def run(self, key: Key, id: int, now: int) -> Running:
        """Note that a message is delivered."""
        running = self.adopt(key, id)
        key.turn = self._next_turn()
        if key.number != ENDINGS:
            if self.rate(key) is not None:
                key.starts = key.starts or Starts()
                key.starts.open += 1
                running.for_key = OPEN
            if self.limits.rate is not None:
                self.starts.open += 1
                running.for_queue = OPEN
        self.place(key, now)
        return running

    def adopt(self, key: Key, id: int) -> Running:
        """Note that a consumer holds a message, which counts for no rate. `place` the key."""
        running = self.running[id] = Running(key, key.turn)
        key.running += 1
        return running

    def start(self, id: int, now: int) -> None:
        """Note that the work on a delivered message has begun. Later calls do nothing."""
        running, limits = self.running[id], self.limits
        if running.for_queue == OPEN:
            running.for_queue = now + limits.margin_ms(limits.rate)
            self.starts.close(running.for_queue, now, limits.rate)
        if running.for_key == OPEN:
            key = running.key
            assert key.starts is not None
            running.for_key = now + limits.margin_ms(self.rate(key))
            key.starts.close(running.for_key, now, self.rate(key))
            self.place(key, now)

    def end(self, id: int, now: int) -> None:
        """Note that no consumer holds a message any more. Its work may have begun until now."""
        running = self.running.pop(id)
        running.key.turn = self._next_turn()
        self._stop(running, now)

    def undo(self, id: int, now: int) -> None:
        """Note that a message is back as if it had not been delivered: its key keeps its turn.

        It takes no place of a rate, unless its work is known to have begun.
        """
        running = self.running.pop(id)
        key = running.key
        key.turn = min(key.turn, running.turn)
        if running.for_queue == OPEN:
            self.starts.open -= 1
            running.for_queue = UNCOUNTED
        if running.for_key == OPEN and key.starts is not None:
            key.starts.open -= 1
            running.for_key = UNCOUNTED
        self._stop(running, now)

    def _stop(self, running: Running, now: int) -> None:
        key = running.key
        key.running -= 1
        if running.for_queue:
            self.starts.end(running.for_queue, now, self.limits.rate)
        if running.for_key and key.starts is not None:
            key.starts.end(running.for_key, now, self.rate(key))
        self.place(key, now)

    # --- settings and time ----------------------------------------------------------------

    def hold(self, key: Key, until_ms: int, now: int) -> None:
        """Deliver nothing of a key before this time."""
        key.held_ms = until_ms
        self.place(key, now)

    def set(self, key: Key, settings: KeySettings, now: int) -> None:
        """Replace what a key has of its own."""
        if key.starts is not None:
            key.starts.trim(now, self.rate(key))
        key.settings = USUAL if settings == USUAL else settings
        self.place(key, now)

    def configure(self, limits: KeyLimits, now: int) -> None:
        """Change the limits. A start goes on counting if its window is not over by the old rate."""
        old = self.limits
        self.starts.trim(now, old.rate)
        if (old.running_per_key, old.rate_per_key) == (limits.running_per_key, limits.rate_per_key):
            self.limits = limits
            return
        for key in self.by_number.values():
            if key.starts is not None:
                key.starts.trim(now, self.rate(key))
        self.limits = limits
        self._place_all(now)

    def next_due(self) -> int:
        """Return when time next changes a key; `NEVER` if it changes none."""
        return self.timers.first >> _BITS if len(self.timers) else NEVER

    def pass_time(self, now: int, limit: int) -> int:
        """Look at the keys that are due by now, `limit` of them at most; return how many."""
        done = 0
        while done < limit and self.next_due() <= now:
            self.place(self.by_number[self.timers.first & _NUMBER], now)
            done += 1
        return done

    # --- where a key stands ---------------------------------------------------------------

    def place(self, key: Key, now: int) -> None:
        """Put a key that has changed where it belongs. It may be forgotten afterwards."""
        if key.number == ENDINGS:
            return
        rank, due_ms = self._standing(key, now)
        if rank != key.rank:
            if key.rank:
                self.round.discard(key.rank)
            if rank:
                self.round.add(rank)
            key.rank = rank
        if due_ms != key.due_ms:
            if key.due_ms:
                self.timers.discard(key.due_ms << _BITS | key.number)
            if due_ms:
                self.timers.add(due_ms << _BITS | key.number)
            key.due_ms = due_ms
        if not due_ms and _is_unused(key):
            self._drop(key)

    def _standing(self, key: Key, now: int) -> tuple[int, int]:
        """Return the `rank` and the `due_ms` that a key should have."""
        if key.filled:
            free_at = self._key_free_at(key)
            if free_at <= now:
                return _rank(key), 0
            return 0, 0 if free_at == NEVER else free_at
        if not _is_unused(key):
            return 0, 0
        over_at = max(key.held_ms, 0 if key.starts is None else key.starts.over_at(self.rate(key)))
        return 0, over_at if over_at > now else 0

    def _place_all(self, now: int) -> None:
        for key in list(self.by_number.values()):
            key.rank, key.due_ms = self._standing(key, now)
            if not key.due_ms and _is_unused(key):
                del self.by_name[key.name], self.by_number[key.number]
        self.sort()

    def sort(self) -> None:
        """Make the sorted sets anew. Of `Key.rank` it only matters whether it is 0."""
        keys = self.by_number.values()
        for key in keys:
            key.rank = key.rank and _rank(key)
        self.round = SortedKeys(key.rank for key in keys if key.rank)
        self.timers = SortedKeys(key.due_ms << _BITS | key.number for key in keys if key.due_ms)
        self.sizes = SortedKeys(map(_size, keys))

    def check(self, now: int) -> None:
        """Assert the invariants that hold between two entries. Goes through all messages."""
        keys = {ENDINGS: self.endings, **self.by_number}
        counted = {number: Key(key.name, number, starts=Starts()) for number, key in keys.items()}
        for _, number in self.key_of:
            counted[number].messages += 1
        for lane, id in self.lanes:
            number, priority = divmod(lane, 1 << _LANE_BITS)
            assert number == ENDINGS or self.key(id) is keys[number]
            counted[number].ready += 1
            counted[number].filled |= 1 << priority
        opened = dict.fromkeys(keys, 0)
        for running in self.running.values():
            assert keys[running.key.number] is running.key
            counted[running.key.number].running += 1
            opened[running.key.number] += running.for_key == OPEN
        assert self.starts.open == sum(each.for_queue == OPEN for each in self.running.values())
        for number, key in keys.items():
            for name in ("messages", "ready", "filled", "running"):
                assert getattr(key, name) == getattr(counted[number], name)
            assert (0 if key.starts is None else key.starts.open) == opened[number]
        for key in self.by_number.values():
            assert self.by_name[key.name] is key and (key.due_ms or not _is_unused(key))
            assert 0 < key.due_ms <= now or (key.rank, key.due_ms) == self._standing(key, now)
        assert len(self.by_name) == len(self.by_number)
        before = [list(each) for each in (self.round, self.timers, self.sizes)]
        self.sort()
        assert before == [list(each) for each in (self.round, self.timers, self.sizes)]


def _is_unused(key: Key) -> bool:
    """Whether the queue has at most a hold and the times of starts to remember of a key."""
    return not (key.messages or key.filled or key.running) and key.settings is USUAL


def _rank(key: Key) -> int:
    """Return the place in the round of a key that has ready messages: the lowest is next."""
    below_highest = PRIORITY_MAX + 1 - key.filled.bit_length()
    load = (key.running << _LOAD_BITS) // key.settings.weight
    return ((below_highest << _BITS | load) << _BITS | key.turn) << _BITS | key.number


def _size(key: Key) -> int:
    return (_NUMBER - key.ready) << _BITS | key.number
