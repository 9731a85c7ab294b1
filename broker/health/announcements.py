"""Decides when the webhook is sent the start or the end of a warning.

Time is counted in runs of the health checks, so a node that was suspended draws no conclusions from
the gap. The durations in the comments apply to the default interval.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from broker.health.observations import RULES_BY_NAME, Observation
from broker.health.rules import CRITICAL
from broker.wire.webhooks import WarningEvent, WarningKey

CHECK_S: Final = 15
"""The default interval, which converts the duration in an alert rule to a number of checks."""
MINUTE: Final = 60 // CHECK_S
DELAY_MIN: Final = MINUTE // 2
DELAY_MAX: Final = 15 * MINUTE
CRITICAL_DELAY_MAX: Final = MINUTE
ABSENCE: Final = 2 * MINUTE
"""How long a warning must be absent to be resolved. This doubles each time that it returns."""
FLAPPING: Final = 60 * MINUTE
"""The longest required absence, and how long a resolved warning is remembered."""
EVENTS_MAX: Final = 20
"""Maximum number of events in a message. The others follow in later messages."""
OPEN_PER_CHECK_MAX: Final = 50
"""Maximum number of open warnings per health check. The others wait until one is resolved."""

_UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


@dataclass(slots=True)
class WarningHistory:
    """What the recent checks found for one warning."""

    present: int = 0  #: checks that found it; short gaps do not reset the count
    critical: int = 0  #: those that found it critical
    absent: int = 0  #: consecutive checks that ruled it out
    required_absence: int = ABSENCE
    is_open: bool = False  #: it was announced as of the last check
    was_muted: bool = False  #: since it was last announced


class WarningTracker:
    """Compares the results of the health checks with the warnings that have been announced."""

    def __init__(self) -> None:
        self._histories: dict[WarningKey, WarningHistory] = {}
        self._quiet = MINUTE  #: checks since the last message

    def update(
        self, seen: Observation, announced: Sequence[WarningEvent], *, can_send: bool = True
    ) -> list[WarningEvent]:
        """Count one run of the checks, and return the events of the next message, if one is due.

        Events are returned again, a minute later, until `announced` reflects them.
        """
        known = {each.key: each for each in announced}
        for key in {*self._histories, *known, *seen.warnings}:
            self._count(key, seen, is_open=key in known)
        self._quiet += 1
        if not can_send or self._quiet < MINUTE:
            return []
        events = [*self._started(seen, known), *self._resolved(announced)][:EVENTS_MAX]
        if events:
            self._quiet = 0
        for event in events:
            self._histories[event.key].was_muted = False
        return events

    def _count(self, key: WarningKey, seen: Observation, *, is_open: bool) -> None:
        history = self._histories.setdefault(key, WarningHistory())
        if history.is_open and not is_open:
            history.required_absence = min(2 * history.required_absence, FLAPPING)
            history.absent = 0
        history.is_open = is_open
        history.was_muted |= key in seen.muted
        history.absent = history.absent + 1 if seen.rules_out(key) else 0
        if (warning := seen.warnings.get(key)) is not None:
            history.present += 1
            history.critical += _is_critical(warning)
        elif history.absent >= ABSENCE:
            history.present = history.critical = 0
            was_resolved = history.required_absence > ABSENCE
            if not is_open and (not was_resolved or history.absent > FLAPPING):
                del self._histories[key]

    def _started(
        self, seen: Observation, known: dict[WarningKey, WarningEvent]
    ) -> list[WarningEvent]:
        """Return new, escalated and unmuted warnings, critical first and each check in turn."""
        due, counts = [], Counter(key.check for key in known)
        for key, warning in seen.warnings.items():
            if key in seen.muted:
                continue
            history, delay = self._histories[key], _delay(warning)
            if key in known:
                is_worse = _is_critical(warning) > _is_critical(known[key])
                if history.was_muted or (is_worse and history.critical > delay):
                    due.append((0, warning))
            elif history.present > delay and counts[key.check] < OPEN_PER_CHECK_MAX:
                counts[key.check] += 1
                due.append((counts[key.check], warning))
        due.sort(key=lambda each: (not _is_critical(each[1]), each[0]))
        return [warning for _, warning in due]

    def _resolved(self, announced: Sequence[WarningEvent]) -> Iterator[WarningEvent]:
        for warning in announced:
            history = self._histories[warning.key]
            if history.absent > history.required_absence:
                yield replace(warning, is_resolved=True)


def _is_critical(warning: WarningEvent) -> bool:
    return warning.severity == CRITICAL.value


def _delay(warning: WarningEvent) -> int:
    """Return the number of check intervals for which a warning must persist."""
    lasts = RULES_BY_NAME[warning.key.check].lasts or "0s"
    checks = int(lasts[:-1]) * _UNIT_S[lasts[-1]] // CHECK_S
    return max(DELAY_MIN, min(checks, CRITICAL_DELAY_MAX if _is_critical(warning) else DELAY_MAX))
