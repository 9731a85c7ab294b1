"""The health check for periodic tasks."""

from __future__ import annotations

from typing import Final

from broker.findings.rules import WARNING, CheckInput, CheckResults, Scope, rule
from broker.wire.status import excerpt

OVERDUE_S: Final = 60.0
"""Delay after its due time at which a stored entry causes a warning."""
ADVICE: Final = "Run `raftmq schedule list`, then start the scheduler or check its log."


def overdue_text(application: str, is_active: bool) -> str:
    """Return the warning for an application with overdue entries."""
    why = "although its scheduler is active" if is_active else "and no scheduler is active"
    return f"Periodic tasks of {excerpt(application)} are more than a minute overdue, {why}."


@rule(
    "operations/runbook.md#periodic-tasks-are-overdue",
    ADVICE,
    scope=Scope.SCHEDULE,
)
def _check_overdue_schedules(seen: CheckInput) -> CheckResults:
    if seen.includes(seen.measured.vhost, ""):
        for text in seen.measured.overdue_schedules:
            yield WARNING, text, "/schedule", {"vhost": seen.measured.vhost}
