"""Tracks a queue's scheduled messages, which become ready at their due time."""

from dataclasses import dataclass, field

from broker.core.structures.due_times import DueTimes
from broker.wire.settings import PRIORITY_MAX


def _due_times() -> list[DueTimes | None]:
    return [None] * (PRIORITY_MAX + 1)


@dataclass(slots=True)
class ScheduledMessages:
    """The scheduled messages of one queue."""

    scheduled: list[DueTimes | None] = field(default_factory=_due_times)
    """For each priority, the due times by message id, or None if that priority was never used."""

    def schedule(self, id: int, priority: int, due: int) -> None:
        times = self.scheduled[priority]
        if times is None:
            times = self.scheduled[priority] = DueTimes()
        times.add(id, due)

    @property
    def scheduled_count(self) -> int:
        return sum(len(each) for each in self.scheduled if each is not None)

    def due_of(self, id: int) -> tuple[int, int] | None:
        """Return (priority, due time) of a message, or None if it is not scheduled."""
        for priority, times in enumerate(self.scheduled):
            if times is not None and (due := times.due_of(id)) is not None:
                return priority, due
        return None

    def unschedule(self, id: int) -> tuple[int, int] | None:
        """Remove a message from the schedule, and return its (priority, due time) or None."""
        found = self.due_of(id)
        if found is not None and (times := self.scheduled[found[0]]) is not None:
            times.remove(id)
        return found

    def pop_due(self, now: int, limit: int) -> list[tuple[int, int, int]]:
        """Remove up to `limit` messages that are due, and return them in delivery order.

        Each item of the result is (priority, message id, due time).
        """
        found: list[tuple[int, int, int]] = []
        for priority in range(PRIORITY_MAX, -1, -1):
            times = self.scheduled[priority]
            if times is not None and len(found) < limit:
                pairs = sorted(times.take_due(now, limit - len(found)))
                found += [(priority, id, due) for id, due in pairs]
        return found
