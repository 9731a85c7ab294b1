"""Combines the steps of a fairness key's purge into few audit records.

A large purge takes thousands of steps, whose records would displace all other recent records.
"""

from dataclasses import dataclass
from typing import Final

from broker.wire.access import AuditRecord
from broker.wire.keys import PurgeStep

COMBINED_MS: Final = 5000
"""Maximum time for which a step's record is held back."""


@dataclass(slots=True)
class CombinedSteps:
    """The consecutive steps of one purge that have not been recorded yet."""

    record: AuditRecord  #: of the first step
    since_ms: int
    removed: int = 0


class PurgeRecords:
    """The purges in progress on this node. Each method returns the steps to record now."""

    def __init__(self) -> None:
        self._open: dict[int, CombinedSteps] = {}  #: by session

    def add(
        self, session: int, record: AuditRecord, step: PurgeStep, now_ms: int
    ) -> list[CombinedSteps]:
        """Count a step that has been applied."""
        finished = []
        steps = self._open.pop(session, None)
        if steps is not None and steps.record.what != record.what:
            finished.append(steps)
            steps = None
        steps = steps or CombinedSteps(record, now_ms)
        steps.removed += step.ready + step.scheduled + step.set_aside
        if step.next is None:
            finished.append(steps)
        else:
            self._open[session] = steps
        return finished

    def pop_due(self, now_ms: int) -> list[CombinedSteps]:
        """Stop holding back the steps of purges that take long or were abandoned."""
        due = [at for at, steps in self._open.items() if now_ms - steps.since_ms >= COMBINED_MS]
        return [self._open.pop(session) for session in due]
