"""Determines which errbacks have run for failed tasks, and which steps follow their retries."""

import time
from collections import Counter
from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Final

from broker.client.session.checks import KEY_BYTES_MAX, chunked
from broker.tasks.model.chord_keys import BODY, CHORD_KEY, OPEN, PREFIXED, REPAIR
from broker.tasks.model.links import (
    NO_LINKS,
    UNKNOWN_LINKS,
    Links,
    read_body_links,
    read_body_summary,
)
from broker.tasks.repair.effect_views import RetryEffects
from broker.text.formatting import count_text
lazy from broker.client.client import Client

NAMES_MAX: Final = 20
"""Maximum number of errbacks, of steps and of warnings that are listed."""
OTHERS: Final = "(others)"
LOOKUPS_MAX: Final = 2000
"""Maximum number of chords that are looked up one by one. Others are treated as repairable."""
DEPTH_MAX: Final = 16
"""Maximum number of enclosing chords that are followed. Beyond it, the effects are unknown."""
BATCH: Final = 100


class ChordState(Enum):
    """Whether retrying a chord's failed parts sends its body. If not, the value is the reason."""

    OPEN = "open"  #: parts are unfinished, so its errbacks have not run
    REPAIRABLE = "repairable"
    ENDED = "its body could not be sent, or its data was erased"
    ABSENT = (
        "it has expired or uses another result backend, except Redis (an unfinished chord under "
        "global_keyprefix cannot be checked, and may complete)"
    )

    def warning(self, body: str) -> str:
        """Return why a retry does not send the body with this name, or "" if it does."""
        if self in (ChordState.OPEN, ChordState.REPAIRABLE):
            return ""
        chord = f"the chord of {body}" if body else "a chord"
        return f"{chord} must be sent again, because {self.value}"


class EffectReader:
    """Combines the links in task messages with the state of their chords, which it caches."""

    def __init__(self, client: Client) -> None:
        self._results, self._now_ms = client.results, time.time() * 1000
        self._states: dict[str, ChordState] = {}
        self._bodies: dict[str, Links | None] = {}  #: as stored for a repair
        self._open_in_redis: set[str] = set()

    def read_chords(self, tasks: Iterable[Links]) -> None:
        """Read these tasks' chords in batches. Call it before a retry can change them."""
        parts = {each for each in tasks if each.chord}
        self._read_bodies({each.chord for each in parts} - self._bodies.keys())
        for links in parts:
            self._resolve(links)

    def _read_bodies(self, groups: Iterable[str]) -> None:
        for some in chunked(filter(fits_in_key, groups), BATCH):
            stored = self._results.get_many(CHORD_KEY + id + REPAIR + BODY for id in some)
            markers = self._results.get_many(CHORD_KEY + id + REPAIR + PREFIXED for id in some)
            for id, body, marker in zip(some, stored, markers, strict=True):
                summary = read_body_summary(marker) if marker else None
                self._bodies[id] = read_body_links(body) if body else summary
            in_redis = [id for id, marker in zip(some, markers, strict=True) if marker]
            flags = self._results.get_many(CHORD_KEY + id + REPAIR + OPEN for id in in_redis)
            self._open_in_redis.update(
                id for id, flag in zip(in_redis, flags, strict=True) if flag is not None
            )

    def chord_state(self, group: str) -> ChordState:
        if not fits_in_key(group):
            return ChordState.ABSENT
        if group not in self._bodies:
            self._read_bodies([group])
        if group in self._open_in_redis:
            return ChordState.OPEN
        if not (self._bodies[group] or group in self._states or len(self._states) >= LOOKUPS_MAX):
            if (progress := self._results.chord_progress(CHORD_KEY + group)) is None:
                is_absent = self._results.get(CHORD_KEY + group + REPAIR + PREFIXED) is None
                self._states[group] = ChordState.ABSENT if is_absent else ChordState.REPAIRABLE
            else:
                self._states[group] = ChordState.ENDED if progress.ended else ChordState.OPEN
        return self._states.get(group, ChordState.REPAIRABLE)

    def _resolve(self, links: Links) -> tuple[Links, str]:
        """Add the links of a task's chords to its own, and return them with any warning."""
        errbacks, steps, has_failed = links.errbacks, links.steps, True
        warning = self._expired(links)
        for _ in range(DEPTH_MAX):
            if not links.chord:
                break
            state = self.chord_state(links.chord)
            has_failed &= state is not ChordState.OPEN
            # A retry's message lacks the body, but the errbacks of an open chord have not run.
            missing = UNKNOWN_LINKS if has_failed else NO_LINKS
            links = links.body or self._bodies.get(links.chord) or missing
            warning = warning or state.warning(next(iter(links.steps), "")) or self._expired(links)
            errbacks += links.errbacks if has_failed else ()
            steps += () if warning else links.steps
        return Links(errbacks, steps, is_known=links.is_known and not links.chord), warning

    def _expired(self, links: Links) -> str:
        if links.expiry is None or links.expiry[0] > self._now_ms:
            return ""
        return f"step {links.expiry[1]} has expired, so it and its later steps must be sent again"

    def may_follow_errback(self, links: Links) -> bool:
        """Return whether a task's errback has run, or whether that is unknown."""
        whole, _ = self._resolve(links)
        return bool(whole.errbacks) or not whole.is_known

    def effects(
        self, tasks: Iterable[Links], warnings: Iterable[str] = (), repeated: Iterable[str] = ()
    ) -> RetryEffects:
        """Sum the effects of retrying tasks, and add further `warnings` and `repeated` steps."""
        errbacks: Counter[str] = Counter()
        steps: Counter[str] = Counter()
        reasons, after_errback, unknown = dict.fromkeys(warnings), 0, 0
        for links, count in Counter(tasks).items():
            whole, warning = self._resolve(links)
            errbacks.update(dict.fromkeys(whole.errbacks, count))
            steps.update(dict.fromkeys(whole.steps, count))
            after_errback += count * bool(whole.errbacks)
            unknown += count * (not whole.is_known)
            reasons[warning] = None
        listed = list(filter(None, reasons))
        if rest := listed[NAMES_MAX:]:
            listed[NAMES_MAX:] = [f"and {count_text(len(rest), 'other problem')}"]
        return RetryEffects(
            after_errback=after_errback,
            errbacks=limited(errbacks),
            next_steps=limited(steps),
            unknown=unknown,
            warnings=listed,
            repeated_steps=limited(Counter(repeated)),
        )


def fits_in_key(group: str) -> bool:
    return len((CHORD_KEY + group + REPAIR + PREFIXED).encode()) <= KEY_BYTES_MAX


def limited(counts: Mapping[str, int]) -> dict[str, int]:
    items = list(counts.items())
    rest = sum(count for _, count in items[NAMES_MAX:])
    return dict(items[:NAMES_MAX]) | ({OTHERS: rest} if rest else {})
