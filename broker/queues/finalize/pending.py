"""Tasks that are not to run, but still need an end. Their messages are in no queue's order.

    expired, dropped, purged, deleted, revoked, merged
        --> UNSORTED --EndsSort: the record--> nobody can wait for it: (nothing)
                         |        |
                         |        +-- merged --> FOLLOWING <-- requeue: no result yet --+
                         v                           | EndsWake                         |
                      WAITING <----------------------+                                  |
                         +--> OUT, at a worker --ack--> (nothing)       OUT ------------+
                         +--> EndsForget: (nothing)

    lost, came back too often, revoked in a group
        --> MARKED --> checked out by a worker, which sends the record

The machine knows no bodies. So the shard's leader reads them and sorts them: see `leader.py`.
All this is kept by the name of the queue, so that a new queue ends the tasks of a deleted one.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain, islice, zip_longest
from typing import Any, Final, NamedTuple

import msgspec

from broker.queues.deduplication import FirstCall
from broker.queues.message_attributes import Parked
from broker.queues.ready_ids import ReadyIds, ready_ids_from
from broker.queues.task_keys import KeyLog
from broker.wire.queues import DEAD_LETTER, Ending

UNSORTED_MAX: Final = 5_000_000
"""With so many unsorted messages of a queue, further ones get neither an end nor a record."""
WAITING_MAX: Final = 1_000_000
"""Most removed tasks of a queue that wait for a worker. Further ones only get their record."""
MERGED_MAX: Final = 100_000
"""Most merged calls of a queue without an end. Further ones get neither an end nor a record."""
OUT_MAX: Final = 100
"""Most removed tasks of a queue at its workers. A new task waits for no more than these."""
OVERTAKING_MAX: Final = 50
"""So many removed tasks go before the ready messages, once in `OVERTAKING_MS` and for one task."""
OVERTAKING_MS: Final = 1000
GROUPS_MAX: Final = 64
"""With so many different causes, further ones do not say who it was."""
TIDIED_MAX: Final = 16
"""Most queues that one entry looks at, to forget those without such tasks."""
HOUR_MS: Final = 3_600_000
AGAIN_MS: Final = (250, 500, 1000, 2000, 4000, 8000)
"""How long a merged call waits after a worker has found no result for it: each time longer."""


class Cause(NamedTuple):
    """Why messages were removed."""

    ending: int
    by: str = ""  #: who did it, or `DEAD_LETTER`
    until_ms: int = 0  #: it happened before this full hour


class Marked(NamedTuple):
    """A message that waits for a worker, with what its queue knew of it."""

    ending: int
    priority: int
    deliveries: int
    at_ms: int
    released_by: int = 0  #: the session that could not end the task; the next worker is asked


class Out(NamedTuple):
    """A removed task at a worker."""

    cause: Cause
    parked: Parked | None  #: the message is parked again afterwards


@dataclass(slots=True)
class Groups:
    """Ids of messages by their causes: 8 bytes each. No group is empty."""

    groups: list[tuple[Cause, ReadyIds]] = field(default_factory=list)

    def __len__(self) -> int:
        return sum(len(ids) for _, ids in self.groups)

    def __bool__(self) -> bool:
        return bool(self.groups)

    def __iter__(self) -> Iterator[int]:
        for _, ids in self.groups:
            yield from ids

    def add(self, id: int, cause: Cause) -> None:
        for other, ids in self.groups:
            if other == cause:
                ids.put(id)
                return
        if cause.by not in ("", DEAD_LETTER) and len(self.groups) >= GROUPS_MAX:
            self.add(id, cause._replace(by=""))
        else:
            self.groups.append((cause, ReadyIds(array("Q", (id,)))))

    def cause_of(self, id: int) -> Cause | None:
        return next((cause for cause, ids in self.groups if id in ids), None)

    def remove(self, id: int) -> Cause | None:
        """Remove an id, and return its cause; None if it is not here."""
        for at, (cause, ids) in enumerate(self.groups):
            if ids.discard(id):
                if not ids:
                    del self.groups[at]
                return cause
        return None

    def smallest(self) -> tuple[Cause, ReadyIds]:
        """Return the smallest group, so that one expired task does not wait for a large purge.

        Callers alternate with `oldest`, because a steady trickle of tasks is always the smallest.
        """
        return min(self.groups, key=lambda group: len(group[1]))

    def oldest(self) -> tuple[Cause, ReadyIds]:
        """Return the group with the oldest message."""
        return min(self.groups, key=lambda group: group[1].first)

    def next_batch(self, size: int) -> list[tuple[int, Cause]]:
        """Return up to `size` ids with their causes, from the oldest and the smallest group in
        turn. The oldest message comes first, so every message is reached eventually."""
        oldest, smallest = self.oldest(), self.smallest()
        groups = [oldest] if oldest is smallest else [oldest, smallest]
        columns = [[(id, cause) for id in ids.after(-1, size)] for cause, ids in groups]
        return list(islice(filter(None, chain.from_iterable(zip_longest(*columns))), size))


@dataclass(slots=True)
class Unended:
    """The tasks of one queue that need an end."""

    unsorted: Groups = field(default_factory=Groups)
    waiting: Groups = field(default_factory=Groups)
    following: dict[int, int] = field(default_factory=dict)  #: message -> not before this time
    out: dict[int, Out] = field(default_factory=dict)
    marked: dict[int, Marked] = field(default_factory=dict)  #: in the order of their delivery
    merged: dict[int, FirstCall] = field(default_factory=dict)  #: in any state
    counts: dict[int, int] = field(default_factory=dict)  #: deliveries of removed ones, above 0
    overtaking: int = OVERTAKING_MAX  #: how many may still go before ready messages
    renewed_ms: int = 0  #: when `overtaking` was last set

    def __len__(self) -> int:
        """The number of tasks that are not at a worker."""
        return len(self.unsorted) + len(self.waiting) + len(self.following) + len(self.marked)

    def __bool__(self) -> bool:
        return bool(self.unsorted or self.waiting or self.following or self.out or self.marked)

    def sort(self, id: int, *, is_awaited: bool, has_room: bool) -> bool:
        """Keep an unsorted message for a worker, or forget it. Return False if it is not here."""
        cause = self.unsorted.remove(id)
        if cause is None:
            return False
        if is_awaited and cause.ending == Ending.MERGED:
            self.following[id] = 0
        elif is_awaited and has_room:
            self.waiting.add(id, cause)
        else:
            self.forget(id)
        return True

    def note_release(self, id: int, session: int) -> None:
        """Remember who has returned a message, if it is a marked one."""
        if (marked := self.marked.get(id)) is not None:
            self.marked[id] = marked._replace(released_by=session)

    def wake(self, id: int, now_ms: int) -> None:
        """Let a worker look for the result of a merged call."""
        if self.following.pop(id, None) is not None:
            self.waiting.add(id, cause_at(now_ms, Ending.MERGED))

    def put_off(self, id: int, now_ms: int) -> None:
        """Let a merged call wait, because a worker has found no result for it."""
        self.following[id] = now_ms + AGAIN_MS[min(self.counts[id], len(AGAIN_MS)) - 1]

    def cancel(self, id: int) -> None:
        """Forget the end of a parked message, because its task is to run after all."""
        if self.unsorted.remove(id) or self.waiting.remove(id):
            self.forget(id)

    def forget(self, id: int) -> None:
        """Forget the rest of a message that is in no state any more."""
        self.merged.pop(id, None)
        self.counts.pop(id, None)

    def forget_before(self, before_ms: int, *, has_queue: bool) -> None:
        """Give up the tasks that have waited for a worker since before this time."""
        old = [ids for cause, ids in self.waiting.groups if cause.until_ms <= before_ms]
        self.waiting.groups = [each for each in self.waiting.groups if each[0].until_ms > before_ms]
        for id in [id for id in (*self.merged, *self.counts) if any(id in ids for ids in old)]:
            self.forget(id)
        if not has_queue:
            self.marked = {id: each for id, each in self.marked.items() if each.at_ms > before_ms}

    def oldest_ms(self, *, has_queue: bool) -> int | None:
        """Return the lowest time with which `forget_before` finds something."""
        times = [cause.until_ms for cause, _ in self.waiting.groups]
        if self.marked and not has_queue:
            times.append(next(iter(self.marked.values())).at_ms)
        return min(times, default=None)

    def ending_of(self, id: int) -> tuple[int, str] | None:
        """Return the `Ending` of a removed message and its detail; None if it is not here."""
        if (first := self.merged.get(id)) is not None:
            return int(Ending.MERGED), first.task_id
        out = self.out.get(id)
        cause = out.cause if out else self.unsorted.cause_of(id) or self.waiting.cause_of(id)
        return None if cause is None else (cause.ending, cause.by)

    # --- all that is here, but what is at a worker ----------------------------------------

    def messages(self) -> Iterator[int]:
        for ids in (self.unsorted, self.waiting, self.following, self.marked):
            yield from ids

    def between(self, low: int, high: int, found: list[array[int]]) -> None:
        """Add the ids of [low, high] to `found`, in ascending parts."""
        groups = (*self.unsorted.groups, *self.waiting.groups)
        parts = [ids.between(low, high) for _, ids in groups]
        parts.append(array("Q", sorted(self._single_between(low, high))))
        found.extend(part for part in parts if part)

    def count_between(self, low: int, high: int) -> int:
        groups = (*self.unsorted.groups, *self.waiting.groups)
        grouped = sum(ids.count_between(low, high) for _, ids in groups)
        return grouped + len(self._single_between(low, high))

    def _single_between(self, low: int, high: int) -> list[int]:
        return [id for ids in (self.following, self.marked) for id in ids if low <= id <= high]

    def check(self) -> None:
        """Assert the invariants that hold between two entries."""
        ids = [*self.messages(), *self.out]
        assert len(ids) == len(set(ids))
        assert all(each for _, each in (*self.unsorted.groups, *self.waiting.groups))
        assert self.following.keys() <= self.merged.keys()
        assert set(ids) >= {*self.merged, *self.counts}


def cause_at(now_ms: int, ending: int, by: str = "") -> Cause:
    """Return the cause of a removal that happens now."""
    return Cause(int(ending), by, now_ms - now_ms % HOUR_MS + HOUR_MS)


@dataclass(slots=True)
class ShardEnds:
    """The tasks of a shard that need an end. All its queues share this object."""

    keys: KeyLog = field(default_factory=KeyLog)  #: a message with a key may be a task
    is_on: bool = False  #: see `EndsBegin`
    by_name: dict[tuple[str, str], Unended] = field(default_factory=dict)
    """By virtual host and name of the queue. An empty one goes within some entries."""

    def made(self, vhost: str, name: str) -> Unended:
        found = self.by_name.get((vhost, name))
        if found is None:
            found = self.by_name[vhost, name] = Unended()
        return found

    def note(self, vhost: str, name: str, id: int, cause: Cause) -> None:
        """Keep a message that was removed, if it may be a task."""
        if self.is_on and self.keys.has_between(id, id):
            unsorted = self.made(vhost, name).unsorted
            if len(unsorted) < UNSORTED_MAX:
                unsorted.add(id, cause)

    def note_all(self, vhost: str, name: str, ids: ReadyIds, cause: Cause) -> None:
        """Do the same for a whole set, which is not copied."""
        if self.is_on and ids and self.keys.has_between(ids.first, 1 << 64):
            unsorted = self.made(vhost, name).unsorted
            if len(unsorted) < UNSORTED_MAX:
                unsorted.groups.append((cause, ids))

    def tidy(self) -> None:
        """Forget the first queues if they are empty. Otherwise they go to the end."""
        for name in list(islice(self.by_name, TIDIED_MAX)):
            if unended := self.by_name.pop(name):
                self.by_name[name] = unended


# --- checkpoints --------------------------------------------------------------------------


class UnendedState(msgspec.Struct, frozen=True, array_like=True):
    """`Unended` in a checkpoint. Dicts keep their order, which is the same on every replica."""

    vhost: str
    name: str
    unsorted: list[tuple[Cause, bytes]]
    waiting: list[tuple[Cause, bytes]]
    following: dict[int, int]
    out: dict[int, Out]
    marked: dict[int, Marked]
    merged: dict[int, FirstCall]
    counts: dict[int, int]
    overtaking: int
    renewed_ms: int


class EndsState(msgspec.Struct, frozen=True, array_like=True):
    """`ShardEnds` in a checkpoint, without the keys."""

    is_on: bool = False
    queues: list[UnendedState] = []


_decoder = msgspec.msgpack.Decoder(EndsState)


def ends_state(ends: ShardEnds) -> EndsState:
    queues = [
        UnendedState(vhost, name, _packed(each.unsorted), _packed(each.waiting), **_alike(each))
        for (vhost, name), each in ends.by_name.items()
    ]
    return EndsState(ends.is_on, queues)


def ends_from(saved: msgspec.Raw, keys: KeyLog) -> ShardEnds:
    state = _decoder.decode(saved)
    by_name = {
        (each.vhost, each.name): Unended(
            _unpacked(each.unsorted), _unpacked(each.waiting), **_alike(each)
        )
        for each in state.queues
    }
    return ShardEnds(keys, state.is_on, by_name)


def _alike(unended: Unended | UnendedState) -> dict[str, Any]:
    """Return the fields that are stored as they are."""
    names = ("following", "out", "marked", "merged", "counts", "overtaking", "renewed_ms")
    return {name: getattr(unended, name) for name in names}


def _packed(groups: Groups) -> list[tuple[Cause, bytes]]:
    return [(cause, ids.packed()) for cause, ids in groups.groups]


def _unpacked(groups: list[tuple[Cause, bytes]]) -> Groups:
    return Groups([(cause, ready_ids_from(packed)) for cause, packed in groups])
