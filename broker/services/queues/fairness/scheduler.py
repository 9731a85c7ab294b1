"""Fair scheduler for one queue: tracks its fairness keys, their messages and their limits.

Among the ready messages of the highest priority, the scheduler picks the key with the fewest
running tasks relative to its weight. Ties go to the key that has waited longest, measured from when
one of its tasks was last delivered or finished, or from when the key became active.

A key is created with its first message. It is eligible for a delivery while it has ready messages
and is neither at a limit nor on hold. It is discarded once it has no state left.

`FairScheduler` maintains these indexes:

    key_of    message -> key number, while the message is in the queue; omitted for the key ""
    lanes     (key number and priority, message) for each ready message
    round     the keys that are eligible for a delivery, in scheduling order
    timers    the keys that change with time: a limit ends, or the key can be discarded
    sizes     all keys, in descending order of ready messages

The last three are sorted sets of integers whose low bits are the key number. As a result, only a
change of the limits, a purge and a checkpoint iterate over all keys.

Most messages that are delivered only for finalization are kept separately; see `finalize/`. Any
that remain among the ready messages are scheduled under an extra pseudo-key, which is exempt from
all limits. So are Celery's built-in maintenance tasks; see `limited_tasks.py`.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final
from weakref import ref

import msgspec

from broker.core.structures.due_times import NEVER
from broker.core.structures.sorted_ids import SortedKeys, SortedPairs
from broker.services.queues.fairness.rate_slots import OPEN, UNCOUNTED, RateSlots
from broker.wire.key_limits import NO_LIMITS, KeyLimits, Rate
from broker.wire.keys import DEFAULT_KEY_SETTINGS, KEYS_PER_QUEUE_MAX, KeySettings
from broker.wire.settings import PRIORITY_MAX

_BITS: Final = 56
_NUMBER: Final = (1 << _BITS) - 1
_LOAD_BITS: Final = 20
"""Number of fractional bits in a key's load, which is its running tasks divided by its weight.

This is precise enough to distinguish all weights up to `WEIGHT_MAX`.
"""
_LANE_BITS: Final = 4
EXEMPT_KEY_NUMBER: Final = 0
"""Number of the pseudo-key for messages that are exempt from limits.

These are Celery's maintenance tasks and messages that are delivered only for finalization.
"""


class FairnessKey(msgspec.Struct, eq=False, gc=False):
    """The scheduling state of one fairness key.

    It is a struct so that garbage collections skip it. Call `FairScheduler._preserve` before
    changing it or its `starts`.
    """

    name: str
    number: int
    turn: int = 0  #: `FairScheduler.clock` value at which the key started waiting
    messages: int = 0  #: number of entries in `FairScheduler.key_of`
    ready: int = 0
    filled: int = 0  #: bit p is set when messages of priority p are ready
    running: int = 0
    held_ms: int = 0  #: the key is on hold until this time
    due_ms: int = 0  #: due time of the key's entry in `FairScheduler.timers`; 0: no entry
    rank: int = 0  #: the key's sort value in `FairScheduler.round`; 0: not eligible
    settings: KeySettings = DEFAULT_KEY_SETTINGS
    starts: RateSlots | None = None  #: created on first use


class CapturedKeys:
    """A scheduler's keys as of one moment. A key is copied only before its first change."""

    def __init__(self, keys: list[FairnessKey], clock: int) -> None:
        self._keys, self._clock = keys, clock
        self._copies: dict[FairnessKey, FairnessKey] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[FairnessKey]:
        """Yield the keys. Each must be read before the next entry is applied."""
        # A generator keeps `self` alive, without which no further key would be preserved.
        yield from map(self._copies.get, self._keys, self._keys)

    def count(self, select: Callable[[Iterable[FairnessKey]], Iterable[FairnessKey]]) -> int:
        """Return how many keys the filter `select` yields, faster than by iterating."""
        now, changed, before = (
            len(list(select(keys))) for keys in (self._keys, self._copies, self._copies.values())
        )
        return now - changed + before

    def preserve(self, key: FairnessKey) -> None:
        """Copy a key that is about to change."""
        if key.number <= self._clock and key not in self._copies:
            starts = key.starts and RateSlots(key.starts.open, key.starts.times[:])
            self._copies[key] = msgspec.structs.replace(key, starts=starts)


@dataclass(slots=True)
class InFlightTask:
    """The scheduling state of an in-flight message."""

    key: FairnessKey
    turn: int  #: the key's `turn` before this delivery
    for_key: int = UNCOUNTED  #: state of its slot in the key's rate limit; see `OPEN`
    for_queue: int = UNCOUNTED

    @property
    def is_open(self) -> bool:
        """Whether the task occupies a rate limit slot and has not yet reported its start."""
        return OPEN in (self.for_key, self.for_queue)


@dataclass(slots=True, eq=False)
class FairScheduler:
    """The fair scheduler of one queue. All times, such as `now`, are `Context.rate_ms` values."""

    limits: KeyLimits = NO_LIMITS
    clock: int = 0  #: logical clock, incremented for each new key and each change of a key's `turn`
    by_name: dict[str, FairnessKey] = field(default_factory=dict)
    by_number: dict[int, FairnessKey] = field(default_factory=dict)
    endings: FairnessKey = field(default_factory=lambda: FairnessKey("", EXEMPT_KEY_NUMBER))
    key_of: SortedPairs = field(default_factory=SortedPairs)
    lanes: SortedPairs = field(default_factory=SortedPairs)
    running: dict[int, InFlightTask] = field(default_factory=dict)  #: by message id
    starts: RateSlots = field(default_factory=RateSlots)  #: the queue-wide rate limit's slots
    round: SortedKeys[int] = field(default_factory=SortedKeys)
    timers: SortedKeys[int] = field(default_factory=SortedKeys)
    sizes: SortedKeys[int] = field(default_factory=SortedKeys)
    _captures: list[ref[CapturedKeys]] = field(default_factory=list)

    def capture_keys(self) -> CapturedKeys:
        """Return all keys for a checkpoint, starting with the pseudo-key."""
        keys = CapturedKeys([self.endings, *self.by_number.values()], self.clock)
        self._captures.append(ref(keys, self._captures.remove))
        return keys

    def _preserve(self, key: FairnessKey) -> None:
        if self._captures:
            for capture in self._captures[:]:
                if (keys := capture()) is not None:
                    keys.preserve(key)

    # --- key lifecycle --------------------------------------------------------------------

    def can_track_key(self, name: str) -> bool:
        """Return whether this key is already tracked or there is capacity for another key."""
        return not name or len(self.by_name) < KEYS_PER_QUEUE_MAX or name in self.by_name

    def get_or_create_key(self, name: str) -> FairnessKey:
        """Return the fairness key with this name, creating it if needed.

        The caller must then call `reindex` or assign a message to the key.
        """
        key = self.by_name.get(name)
        if key is None:
            self.clock += 1
            key = self.by_name[name] = self.by_number[self.clock] = FairnessKey(name, self.clock)
            self.sizes.add(_size(key))
        return key

    def assign_key(self, id: int, name: str, now: int) -> None:
        """Assign a new message to the fairness key `name`."""
        key = self.get_or_create_key(name)
        self._preserve(key)
        key.messages += 1
        self.key_of.add(id, key.number)
        if key.due_ms and not key.filled:
            self.reindex(key, now)  # cancels the key's pending removal

    def exempt(self, id: int) -> None:
        """Exempt a new message from all limits and holds."""
        self._preserve(self.endings)
        self.endings.messages += 1
        self.key_of.add(id, EXEMPT_KEY_NUMBER)

    def _key_by_number(self, number: int) -> FairnessKey:
        return self.endings if number == EXEMPT_KEY_NUMBER else self.by_number[number]

    def key_for(self, id: int) -> FairnessKey:
        """Return the fairness key of a message in the queue."""
        number = self.key_of.second_of(id)
        return self.get_or_create_key("") if number is None else self._key_by_number(number)

    def release_message(self, id: int, now: int) -> None:
        """Detach a message that has permanently left the queue from its fairness key."""
        number = self.key_of.second_of(id)
        if number is not None:
            self.key_of.discard(id, number)
            key = self._key_by_number(number)
            self._preserve(key)
            key.messages -= 1
            if not key.messages:
                self.reindex(key, now)

    def copy_key(self, id: int, successor: int, now: int) -> None:
        """Assign a message's fairness key to the message that replaces it."""
        self.release_message(successor, now)
        if (number := self.key_of.second_of(id)) is not None:
            key = self._key_by_number(number)
            self._preserve(key)
            key.messages += 1
            self.key_of.add(successor, number)

    def _drop(self, key: FairnessKey) -> None:
        del self.by_name[key.name], self.by_number[key.number]
        self.sizes.discard(_size(key))

    # --- ready messages -------------------------------------------------------------------

    def start_waiting(self, key: FairnessKey) -> None:
        """Move a key to the back of the scheduling order if the key is idle.

        Call this before the key receives a message. A key is idle if it has no ready messages and
        no running tasks.
        """
        if not key.filled and not key.running:
            self._preserve(key)
            key.turn = self._next_turn()

    def add(self, key: FairnessKey, id: int, priority: int, now: int) -> None:
        """Add a ready message."""
        self._preserve(key)
        self.lanes.add(key.number << _LANE_BITS | priority, id)
        self.start_waiting(key)
        self._resize(key, 1)
        if not key.filled >> priority & 1:
            key.filled |= 1 << priority
            self.reindex(key, now)

    def import_ready(self, ready: Iterable[tuple[int, bytes]], now: int) -> None:
        """Assign the ready messages of a queue that had no fairness keys to the default key.

        `ready` contains a (priority, packed message ids) pair for each priority.
        """
        assert not len(self.lanes)
        key, lanes, ids = self.get_or_create_key(""), [], []
        self._preserve(key)
        for priority, packed in sorted(ready):
            lane = key.number << _LANE_BITS | priority
            lanes.append(lane.to_bytes(8, "little") * (len(packed) // 8))
            ids.append(packed)
            key.filled |= 1 << priority
        self.lanes = SortedPairs(b"".join(lanes), b"".join(ids))
        self._resize(key, len(self.lanes))
        key.turn = self._next_turn()
        self.reindex(key, now)

    def remove(self, id: int, priority: int, now: int) -> None:
        """Remove a ready message without delivering it."""
        key = self.endings
        if not (key.filled and self._remove_from_lane(key, id, priority)):
            key = self.key_for(id)
            was_ready = self._remove_from_lane(key, id, priority)
            assert was_ready
        self.reindex(key, now)

    def _remove_from_lane(self, key: FairnessKey, id: int, priority: int) -> bool:
        lane = key.number << _LANE_BITS | priority
        if not self.lanes.discard(lane, id):
            return False
        self._preserve(key)
        if key.ready == 1 or self.lanes.second_of(lane) is None:
            key.filled ^= 1 << priority
        self._resize(key, -1)
        return True

    def _resize(self, key: FairnessKey, more: int) -> None:
        if key.number != EXEMPT_KEY_NUMBER:
            size = _size(key)
            self.sizes.discard(size)
            self.sizes.add(size - (more << _BITS))
        key.ready += more

    def oldest(self, key: FairnessKey, priority: int) -> int:
        """Return a key's oldest ready message of this priority, which must exist."""
        id = self.lanes.second_of(key.number << _LANE_BITS | priority)
        assert id is not None
        return id

    def ready_after(self, key: FairnessKey, priority: int, id: int, limit: int) -> list[int]:
        """Return the first `limit` ids above `id` of a key's ready messages of this priority."""
        lane = key.number << _LANE_BITS | priority
        return [found for of, found in self.lanes.page((lane, id), limit) if of == lane]

    def ready_count(self, key: FairnessKey, priority: int) -> int:
        """Return the number of a key's ready messages of this priority."""
        lane = key.number << _LANE_BITS | priority
        return self.lanes.count_between(lane, lane) if key.filled >> priority & 1 else 0

    def largest(self, most: int) -> Iterator[FairnessKey]:
        """Yield up to `most` keys, starting with the key that has the most ready messages."""
        return (self.by_number[size & _NUMBER] for size in islice(self.sizes, most))

    def keep_only(self, ids: Iterable[int], now: int) -> None:
        """Forget all ready messages after a purge. Only the messages in `ids` keep their keys."""
        numbers = [(id, self.key_of.second_of(id)) for id in sorted(ids)]
        self.key_of.clear()
        self.lanes.clear()
        for key in (self.endings, *self.by_number.values()):
            self._preserve(key)
            key.messages = key.ready = key.filled = 0
        for id, number in numbers:
            if number is not None:
                self.key_of.add(id, number)
                self._key_by_number(number).messages += 1
        self._reindex_all(now)

    # --- scheduling -----------------------------------------------------------------------

    def next_key(self, now: int) -> FairnessKey | None:
        """Return the key to serve next, or None if every key with ready messages is blocked."""
        rank = self.round.first if len(self.round) and self.free_at() <= now else 0
        if self.endings.filled and (not rank or _rank(self.endings) < rank):
            return self.endings
        return self.by_number[rank & _NUMBER] if rank else None

    def take(self, key: FairnessKey) -> tuple[int, int]:
        """Remove a key's next ready message and return its (id, priority).

        The caller must call `record_delivery` or `reindex` afterward.
        """
        priority = key.filled.bit_length() - 1
        id = self.oldest(key, priority)
        self._remove_from_lane(key, id, priority)
        return id, priority

    def may_run(self, key: FairnessKey, now: int) -> bool:
        """Return whether the limits allow another task for this key."""
        return key.number == EXEMPT_KEY_NUMBER or max(self.free_at(), self._key_free_at(key)) <= now

    def free_at(self) -> int:
        """Return when the queue-wide limits allow another task.

        The result is `NEVER` if that depends on a task starting or finishing.
        """
        limits = self.limits
        if limits.running is not None and self.running_count >= limits.running:
            return NEVER
        return 0 if limits.rate is None else self.starts.free_at(limits.rate)

    def _key_free_at(self, key: FairnessKey) -> int:
        most = self.running_max(key)
        if most is not None and key.running >= most:
            return NEVER
        if key.starts is None or (rate := self.rate(key)) is None:
            return key.held_ms
        return max(key.held_ms, key.starts.free_at(rate))

    @property
    def running_count(self) -> int:
        """The number of running tasks across all keys, excluding exempt messages."""
        return len(self.running) - self.endings.running

    def running_max(self, key: FairnessKey) -> int | None:
        return key.settings.running or self.limits.running_per_key

    def rate(self, key: FairnessKey) -> Rate | None:
        return key.settings.rate or self.limits.rate_per_key

    def blocking_limit(self, key: FairnessKey, now: int) -> str:
        """Return the name of the limit that blocks a key, "hold", or "" if it is not blocked."""
        most, most_of_all = self.running_max(key), self.limits.running
        if key.held_ms > now:
            return "hold"
        if most is not None and key.running >= most:
            return "running-per-key"
        if self._key_free_at(key) > now:
            return "rate-per-key"
        if most_of_all is not None and self.running_count >= most_of_all:
            return "running"
        return "rate" if self.free_at() > now else ""

    def _next_turn(self) -> int:
        self.clock += 1
        return self.clock

    # --- running tasks --------------------------------------------------------------------

    def record_delivery(self, key: FairnessKey, id: int, now: int) -> InFlightTask:
        """Record a delivery, which counts against the concurrency and rate limits."""
        running = self.track_in_flight(key, id)
        key.turn = self._next_turn()
        if key.number != EXEMPT_KEY_NUMBER:
            if self.rate(key) is not None:
                key.starts = key.starts or RateSlots()
                key.starts.open += 1
                running.for_key = OPEN
            if self.limits.rate is not None:
                self.starts.open += 1
                running.for_queue = OPEN
        self.reindex(key, now)
        return running

    def track_in_flight(self, key: FairnessKey, id: int) -> InFlightTask:
        """Record an in-flight message without using a rate slot. Call `reindex` afterward."""
        running = self.running[id] = InFlightTask(key, key.turn)
        self._preserve(key)
        key.running += 1
        return running

    def start(self, id: int, now: int) -> None:
        """Record that a delivered message's task has started. Repeated calls are ignored."""
        running, limits = self.running[id], self.limits
        if running.for_queue == OPEN:
            running.for_queue = now + limits.margin_ms(limits.rate)
            self.starts.start_window(running.for_queue, now, limits.rate)
        if running.for_key == OPEN:
            key = running.key
            assert key.starts is not None
            running.for_key = now + limits.margin_ms(self.rate(key))
            self._preserve(key)
            key.starts.start_window(running.for_key, now, self.rate(key))
            self.reindex(key, now)

    def end(self, id: int, now: int) -> None:
        """Record that a message is no longer in flight.

        If its task never reported a start, the rate limits count it as having started now.
        """
        running = self.running.pop(id)
        self._preserve(running.key)
        running.key.turn = self._next_turn()
        self._stop(running, now)

    def revert_delivery(self, id: int, now: int) -> None:
        """Revert a delivery, so that the key regains its position in the scheduling order.

        The message's rate slot is released unless its task is known to have started.
        """
        running = self.running.pop(id)
        key = running.key
        self._preserve(key)
        key.turn = min(key.turn, running.turn)
        if running.for_queue == OPEN:
            self.starts.open -= 1
            running.for_queue = UNCOUNTED
        if running.for_key == OPEN and key.starts is not None:
            key.starts.open -= 1
            running.for_key = UNCOUNTED
        self._stop(running, now)

    def _stop(self, running: InFlightTask, now: int) -> None:
        key = running.key
        key.running -= 1
        if running.for_queue:
            self.starts.end(running.for_queue, now, self.limits.rate)
        if running.for_key and key.starts is not None:
            key.starts.end(running.for_key, now, self.rate(key))
        self.reindex(key, now)

    # --- settings and time ----------------------------------------------------------------

    def hold(self, key: FairnessKey, until_ms: int, now: int) -> None:
        """Put a key on hold until `until_ms`."""
        self._preserve(key)
        key.held_ms = until_ms
        self.reindex(key, now)

    def set_key_settings(self, key: FairnessKey, settings: KeySettings, now: int) -> None:
        """Replace a key's own weight and limits."""
        self._preserve(key)
        if key.starts is not None:
            key.starts.trim(now, self.rate(key))
        key.settings = DEFAULT_KEY_SETTINGS if settings == DEFAULT_KEY_SETTINGS else settings
        self.reindex(key, now)

    def configure(self, limits: KeyLimits, now: int) -> None:
        """Change the queue's limits.

        Tasks that started within the old rate's window also count against the new rate.
        """
        old = self.limits
        self.starts.trim(now, old.rate)
        if (old.running_per_key, old.rate_per_key) == (limits.running_per_key, limits.rate_per_key):
            self.limits = limits
            return
        for key in self.by_number.values():
            if key.starts is not None:
                self._preserve(key)
                key.starts.trim(now, self.rate(key))
        self.limits = limits
        self._reindex_all(now)

    def next_due(self) -> int:
        """Return when the next key timer is due, or `NEVER` if there is none."""
        return self.timers.first >> _BITS if len(self.timers) else NEVER

    def process_timers(self, now: int, limit: int) -> int:
        """Update up to `limit` keys whose timers are due, and return the count."""
        done = 0
        while done < limit and self.next_due() <= now:
            self.reindex(self.by_number[self.timers.first & _NUMBER], now)
            done += 1
        return done

    # --- index maintenance ----------------------------------------------------------------

    def reindex(self, key: FairnessKey, now: int) -> None:
        """Update `round` and `timers` after a key has changed, or discard the key if unused."""
        if key.number == EXEMPT_KEY_NUMBER:
            return
        self._preserve(key)
        rank, due_ms = self._position_of(key, now)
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

    def _position_of(self, key: FairnessKey, now: int) -> tuple[int, int]:
        """Compute a key's `rank` in the scheduling order and the `due_ms` of its timer."""
        if key.filled:
            free_at = self._key_free_at(key)
            if free_at <= now:
                return _rank(key), 0
            return 0, 0 if free_at == NEVER else free_at
        if not _is_unused(key):
            return 0, 0
        over_at = max(
            key.held_ms, 0 if key.starts is None else key.starts.last_window_end(self.rate(key))
        )
        return 0, over_at if over_at > now else 0

    def _reindex_all(self, now: int) -> None:
        for key in list(self.by_number.values()):
            self._preserve(key)
            key.rank, key.due_ms = self._position_of(key, now)
            if not key.due_ms and _is_unused(key):
                del self.by_name[key.name], self.by_number[key.number]
        self.rebuild_indexes()

    def rebuild_indexes(self) -> None:
        """Rebuild `round`, `timers` and `sizes` from the keys, recomputing eligible keys' ranks."""
        keys = self.by_number.values()
        for key in keys:
            key.rank = key.rank and _rank(key)
        self.round = SortedKeys(key.rank for key in keys if key.rank)
        self.timers = SortedKeys(key.due_ms << _BITS | key.number for key in keys if key.due_ms)
        self.sizes = SortedKeys(map(_size, keys))

    def check(self, now: int) -> None:
        """Assert the invariants that hold between two entries. This scans all messages."""
        keys = {EXEMPT_KEY_NUMBER: self.endings, **self.by_number}
        counted = {
            number: FairnessKey(key.name, number, starts=RateSlots())
            for number, key in keys.items()
        }
        for _, number in self.key_of:
            counted[number].messages += 1
        for lane, id in self.lanes:
            number, priority = divmod(lane, 1 << _LANE_BITS)
            assert number == EXEMPT_KEY_NUMBER or self.key_for(id) is keys[number]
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
            assert 0 < key.due_ms <= now or (key.rank, key.due_ms) == self._position_of(key, now)
        assert len(self.by_name) == len(self.by_number)
        before = [list(each) for each in (self.round, self.timers, self.sizes)]
        self.rebuild_indexes()
        assert before == [list(each) for each in (self.round, self.timers, self.sizes)]


def _is_unused(key: FairnessKey) -> bool:
    """Return whether a key has no state other than a hold and past start times."""
    return not (key.messages or key.filled or key.running) and key.settings is DEFAULT_KEY_SETTINGS


def _rank(key: FairnessKey) -> int:
    """Return the value by which a key with ready messages is sorted in `FairScheduler.round`.

    The key with the lowest value is served next.
    """
    below_highest = PRIORITY_MAX + 1 - key.filled.bit_length()
    load = (key.running << _LOAD_BITS) // key.settings.weight
    return ((below_highest << _BITS | load) << _BITS | key.turn) << _BITS | key.number


def _size(key: FairnessKey) -> int:
    return (_NUMBER - key.ready) << _BITS | key.number
