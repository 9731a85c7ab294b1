"""Tracks why a queue has set tasks aside, and which of them may be released.

A message that is set aside is stored as a scheduled message whose due time, at `ASIDE_MS` or above,
identifies its `Wait`. It therefore blocks nothing, takes 32 bytes, and is purged, revoked, expired,
listed and checkpointed like any other. Each wait is in one of four groups:

    paused        nothing is released
    restricted    released one by one: at a resume's rate, or to consumers that have not declined it
    orphaned      every consumer has declined it; released to fail once its deadline has passed
    unrestricted  released in bulk, because any consumer may receive it

`release.py` moves the messages.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from broker.core.shard.incremental_encoding import defer_sorted
from broker.services.queues.consumers import Subscription
from broker.wire import set_aside as wire
from broker.wire.key_limits import Rate
from broker.wire.set_aside import CODE_VERSION, TaskRule, WaitCause

ASIDE_MS: Final = 1 << 53
"""The lowest due time of a message that is set aside. Publishers cannot set a time this late.

Only even times are used, because they appear in page cursors, and JavaScript would round odd ones.
"""
CATCH_UP_US: Final = 50_000
"""How far a gradual resume may fall behind its rate and still catch up, because timers are late."""


class Wait(msgspec.Struct, frozen=True, array_like=True):
    """What a set of messages is waiting for."""

    task: str
    cause: int = WaitCause.PAUSED.value
    declined_by: tuple[int, ...] = ()  #: code versions, ascending
    until_ms: int = 0  #: deadline for a consumer with another version to appear


LAST_DELIVERY: Final = Wait("", WaitCause.UNREGISTERED.value)
"""Marks a released message that its consumer must not decline."""


@dataclass(slots=True)
class WaitList:
    """The messages that share a `Wait`."""

    due_ms: int
    count: int = 0


@dataclass(slots=True)
class Pause:
    """The state of a task name that is paused or is being resumed gradually."""

    since: int  #: index of the entry that paused it
    rate: Rate | None = None  #: None: still paused
    before_id: int = 0  #: while resuming, only the messages below this ID are subject to the rate
    free_us: int = 0  #: when the rate allows the next release, by `Context.rate_ms`

    def take(self, wanted: int, now_ms: int) -> int:
        """Use the rate for up to `wanted` releases, and return how many it allows."""
        assert self.rate is not None
        interval_us = max(1, self.rate.window_ms * 1000 // self.rate.starts)
        start_us = max(self.free_us, now_ms * 1000 - CATCH_UP_US)
        count = max(0, min(wanted, (now_ms * 1000 - start_us) // interval_us + 1))
        if count:
            self.free_us = start_us + count * interval_us
        return count


class Groups(NamedTuple):
    """The waits that are not paused; see the module's docstring."""

    restricted: list[Wait]
    orphaned: list[Wait]  #: earliest deadline first; empty while the queue has no consumer
    unrestricted: list[Wait]
    resuming: list[str]  #: task names, including those that have no waiting message now


def version_of(consumer: Subscription) -> int:
    """Return a consumer's code version, or 0 if it has none and therefore never declines."""
    version = (consumer.arguments or {}).get(CODE_VERSION)
    return version if type(version) is int and version > 0 else 0


@dataclass(slots=True)
class SetAsideTasks:
    """The state of a queue that has paused names or declined tasks. Other queues have none."""

    lists: dict[Wait, WaitList] = field(default_factory=dict)
    pauses: dict[str, Pause] = field(default_factory=dict)
    deliveries: dict[int, int] = field(default_factory=dict)  #: nonzero delivery counts, by ID
    released: dict[int, Wait] = field(default_factory=dict)
    """Ready messages that were released one by one."""
    in_flight: dict[int, Wait] = field(default_factory=dict)  #: such messages after their delivery
    # The remaining fields are derived.
    by_due: dict[int, Wait] = field(default_factory=dict)
    versions: frozenset[int] = frozenset()  #: of the consumers; only for lookups
    _groups: Groups | None = None

    def __bool__(self) -> bool:
        return bool(self.lists or self.pauses or self.released or self.in_flight)

    # --- membership -----------------------------------------------------------------------

    def add(self, id: int, wait: Wait, deliveries: int) -> int:
        """Count a message as waiting, and return the due time under which it must be stored."""
        found = self.lists.get(wait)
        if found is None:
            found = self.lists[wait] = WaitList(max(self.by_due, default=ASIDE_MS - 2) + 2)
            self.by_due[found.due_ms], self._groups = wait, None
        found.count += 1
        if deliveries:
            self.deliveries[id] = deliveries
        return found.due_ms

    def remove(self, id: int, due_ms: int) -> int:
        """Stop counting a message, and return its number of deliveries."""
        wait = self.by_due[due_ms]
        found = self.lists[wait]
        found.count -= 1
        if not found.count:
            del self.lists[wait], self.by_due[due_ms]
            self._groups = None
        return self.deliveries.pop(id, 0)

    def clear(self) -> None:
        """Forget all waiting and released messages after a purge."""
        for each in (self.lists, self.by_due, self.deliveries, self.released):
            each.clear()
        self._groups = None

    # --- pauses and consumers -------------------------------------------------------------

    def apply_rules(self, rules: Iterable[TaskRule], index: int, id: int, now_ms: int) -> None:
        """Update the pauses from the queue's settings. `index` and `id` identify the command."""
        before, self.pauses, self._groups = self.pauses, {}, None
        for rule in rules:
            pause = before.get(rule.name)
            if rule.rate is None:
                self.pauses[rule.name] = pause if pause and pause.rate is None else Pause(index)
            elif pause is not None:  # otherwise the backlog has already been released
                if pause.rate != rule.rate:
                    pause = Pause(pause.since, rule.rate, pause.before_id or id, now_ms * 1000)
                self.pauses[rule.name] = pause

    def finish_resume(self, task: str) -> None:
        del self.pauses[task]
        self._groups = None

    def withholds(self, task: str, id: int) -> bool:
        """Return whether a pause or a gradual resume applies to a ready or in-flight message."""
        pause = self.pauses.get(task)
        if pause is None or pause.rate is None:
            return pause is not None
        return id < pause.before_id and id not in self.released and id not in self.in_flight

    def set_consumers(self, consumers: Iterable[Subscription]) -> None:
        self.versions, self._groups = frozenset(map(version_of, consumers)), None

    # --- classification -------------------------------------------------------------------

    def is_orphaned(self, wait: Wait) -> bool:
        """Return whether no connected consumer is left to try a declined task."""
        return wait.cause != WaitCause.PAUSED and self.versions.issubset(wait.declined_by)

    @property
    def groups(self) -> Groups:
        if self._groups is None:
            self._groups = self._classify()
        return self._groups

    @property
    def is_only_paused(self) -> bool:
        """Whether names are paused and nothing can be released, so that deliveries are as usual."""
        return bool(self.pauses) and not any(self._groups or self.groups)

    def _classify(self) -> Groups:
        resuming = [task for task, pause in self.pauses.items() if pause.rate is not None]
        groups = Groups([], [], [], resuming)
        for wait in self.lists:
            if wait.cause == WaitCause.PAUSED:
                if (pause := self.pauses.get(wait.task)) is None:
                    groups.unrestricted.append(wait)
                elif pause.rate is not None:
                    groups.restricted.append(wait)
            elif not self.versions:
                continue
            elif self.is_orphaned(wait):
                groups.orphaned.append(wait)
            elif self.versions.isdisjoint(wait.declined_by):
                groups.unrestricted.append(wait)
            else:
                groups.restricted.append(wait)
        groups.orphaned.sort(key=lambda wait: wait.until_ms)
        return groups

    def state_of(self, wait: Wait) -> str:
        """Return the key of `WAIT_TEXTS` that describes a wait."""
        if wait.cause == WaitCause.PAUSED:
            pause = self.pauses.get(wait.task)
            return wire.PAUSED if pause is not None and pause.rate is None else wire.RESUMING
        if not self.is_orphaned(wait):
            return wire.ROUTING
        return wire.ARGUMENTS if wait.cause == WaitCause.ARGUMENTS else wire.UNREGISTERED

    def summaries(self, joined: Mapping[int, int] | None = None) -> list[wire.SetAsideCount]:
        """Return the number of calls per task and state, largest first.

        Args:
            joined: The number of further calls of unique tasks, by the due time of their wait.
        """
        found: dict[tuple[str, str], wire.SetAsideCount] = {}
        for wait, each in self.lists.items():
            key, count = (wait.task, self.state_of(wait)), each.count
            count += joined.get(each.due_ms, 0) if joined else 0
            fails_ms = wait.until_ms if self.is_orphaned(wait) else None
            if (earlier := found.get(key)) is not None:
                count += earlier.count
                fails_ms = min(filter(None, (fails_ms, earlier.fails_ms)), default=None)
            found[key] = wire.SetAsideCount(*key, count, fails_ms)
        return sorted(found.values(), key=lambda each: -each.count)[: wire.SUMMARIES_MAX]

    def demand(self) -> int:
        """Return how many more worker slots the waiting messages could use."""
        groups = self.groups
        if not self.versions:  # the first worker to start may be able to run them
            return int(any(self.state_of(wait) != wire.PAUSED for wait in self.lists))
        paced = [wait for wait in groups.restricted if wait.cause == WaitCause.PAUSED]
        others = (wait for wait in (*groups.restricted, *groups.unrestricted) if wait not in paced)
        return bool(paced) + sum(self.lists[wait].count for wait in others)

    def check(self) -> None:
        """Assert the invariants that do not involve the queue."""
        assert self.by_due == {each.due_ms: wait for wait, each in self.lists.items()}
        assert all(each.count > 0 for each in self.lists.values())
        assert self.groups == self._classify()


class SetAsideState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `SetAsideTasks`."""

    lists: list[tuple[Wait, int, int]]  #: (wait, due time, count), in order of creation
    pauses: list[tuple[str, int, Rate | None, int, int]]  #: the name and the fields of `Pause`
    deliveries: list[tuple[int, int]]
    released: list[tuple[int, Wait]]
    in_flight: list[tuple[int, Wait]]


def set_aside_state(tasks: SetAsideTasks | None) -> SetAsideState | None:
    """Return the checkpoint state, which is None if nothing is paused or set aside."""
    if not tasks:
        return None
    return SetAsideState(
        [(wait, each.due_ms, each.count) for wait, each in tasks.lists.items()],
        [(task, p.since, p.rate, p.before_id, p.free_us) for task, p in tasks.pauses.items()],
        defer_sorted(tasks.deliveries),
        sorted(tasks.released.items()),
        sorted(tasks.in_flight.items()),
    )


def restore_set_aside(state: SetAsideState) -> SetAsideTasks:
    """Restore the state from a checkpoint. Call `set_consumers` afterward."""
    return SetAsideTasks(
        lists={wait: WaitList(due_ms, count) for wait, due_ms, count in state.lists},
        pauses={each[0]: Pause(*each[1:]) for each in state.pauses},
        deliveries=dict(state.deliveries),
        released=dict(state.released),
        in_flight=dict(state.in_flight),
        by_due={due_ms: wait for wait, due_ms, _ in state.lists},
    )
