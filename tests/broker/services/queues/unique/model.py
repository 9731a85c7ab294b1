"""Reference model of unique tasks, which recomputes everything from lists of calls."""

from dataclasses import dataclass, field
from typing import NamedTuple

from broker.wire.queues import Ending


class Terms(NamedTuple):
    """When, and with which priority, a call is to run."""

    priority: int
    due_ms: int
    deadline_ms: int | None = None  #: None: the call is not debounced


@dataclass
class Copy:
    calls: list[int] = field(default_factory=list)  #: from the oldest to the newest
    terms: list[Terms] = field(default_factory=list)  #: includes those of revoked calls

    @property
    def priority(self) -> int:
        return max(each.priority for each in self.terms)

    @property
    def due_ms(self) -> int:
        debounced = [each.due_ms for each in self.terms if each.deadline_ms]
        return min(debounced[-1:] + [each.deadline_ms or each.due_ms for each in self.terms])


@dataclass
class Model:
    now: int
    copies: dict[int, Copy] = field(default_factory=dict)  #: by unique ID
    running: dict[int, tuple[int, int]] = field(default_factory=dict)  #: -> (call, priority)
    fates: dict[int, tuple[int, str] | None] = field(default_factory=dict)

    def join(self, unique: int, call: int, terms: Terms, *, is_newest: bool) -> None:
        copy = self.copies.setdefault(unique, Copy())
        copy.calls.insert(len(copy.calls) if is_newest else 0, call)
        copy.terms.append(terms)
        self.fates[call] = None

    def deliver_next(self) -> int | None:
        ready = [
            (-copy.priority, min(copy.calls), unique)
            for unique, copy in self.copies.items()
            if copy.due_ms <= self.now and unique not in self.running
        ]
        if not ready:
            return None
        priority, _, unique = min(ready)
        self.running[unique] = self.merge(unique), -priority
        return self.running[unique][0]

    def merge(self, unique: int) -> int:
        *others, newest = self.copies.pop(unique).calls
        self.fates.update(dict.fromkeys(others, (Ending.MERGED, str(newest))))
        return newest

    def requeue(self, unique: int) -> None:
        call, priority = self.running.pop(unique)
        self.join(unique, call, Terms(priority, self.now), is_newest=False)

    def remove(self, unique: int, calls: list[int], ending: Ending) -> None:
        copy = self.copies[unique]
        self.fates.update(dict.fromkeys(calls, (ending, "")))
        copy.calls = [each for each in copy.calls if each not in calls]
        if not copy.calls:
            del self.copies[unique]
