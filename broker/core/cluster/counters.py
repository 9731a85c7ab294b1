"""A node's counters, and rate-limited logging of malformed frames.

The counters are plain ints, so an increment takes only tens of nanoseconds.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from broker.wire.limit_usage import LimitUsage


@dataclass(slots=True)
class Counters:
    """Totals since the node started. The engine updates them on its hot path."""

    client_frames: int = 0
    peer_frames: int = 0
    malformed_frames: int = 0
    refused: int = 0
    logins_refused: int = 0
    turns: int = 0
    commits: int = 0
    commit_seconds: float = 0.0
    thread_commits: int = 0
    cpu_throttled_seconds: float = 0.0
    journaled: int = 0
    journal_bytes: int = 0
    sessions_opened: int = 0
    sessions_resumed: int = 0
    sessions_expired: int = 0
    elections: int = 0
    handovers: int = 0
    other_incarnation: int = 0
    audits: int = 0
    audits_equal: int = 0
    audits_different: int = 0
    damaged_records: int = 0
    scrubbed_bytes: int = 0
    scrub_passes: int = 0
    snapshots_sent: int = 0
    snapshots_received: int = 0
    snapshots_failed: int = 0
    snapshot_bytes_sent: int = 0
    snapshot_bytes_received: int = 0
    trusted_cas: tuple[str, ...] = ()
    certificate_left_s: float | None = None
    """Seconds until the node's certificate expires, or None if it has no certificate."""
    expiring_ca: str = ""  #: see `Signs`
    disk_free: float | None = None
    """Free fraction of the data directory's disk, from 0 to 1, or None if unknown."""
    store_free: float | None = None
    """Free fraction of `store_bytes_max`, from 0 to 1, or None if unknown."""
    services: dict[type, Any] = field(default_factory=dict)
    """Each service's counters, keyed by their class; see `of`."""
    diverged_shards: dict[int, int] = field(default_factory=dict)
    """By shard, the number of failed audits since all of its replicas last agreed."""
    failed_jobs: list[str] = field(default_factory=list)
    """Names of the background jobs that have had an unexpected error."""

    def of[Counts](self, kind: type[Counts]) -> Counts:
        """Return the counters of the given class, creating them on first use."""
        counts: Counts | None = self.services.get(kind)
        if counts is None:
            counts = self.services[kind] = kind()
        return counts


@dataclass(slots=True)
class NodeLimits:
    """The usage of the limits on what a node keeps outside its shards; see `Counters.of`."""

    usage: dict[str, LimitUsage] = field(default_factory=dict)

    def record(self, limit: str, used: int, maximum: int, holder: str) -> None:
        self.usage[limit] = LimitUsage(limit, used, maximum, holder)


LINES_PER_MINUTE = 5
MINUTE_MS = 60_000
CHARACTERS_MAX = 300


class MalformedFrames:
    """Counts dropped malformed frames and logs at most `LINES_PER_MINUTE` of them per minute."""

    def __init__(self, counters: Counters, log: Callable[[str], None]) -> None:
        self._counters, self._log = counters, log
        self._began_ms = -MINUTE_MS
        self._lines = self._left_out = 0

    def record(self, text: str, now_ms: int) -> None:
        """Count a malformed frame. `text` describes the problem."""
        self._counters.malformed_frames += 1
        if now_ms - self._began_ms >= MINUTE_MS:
            if self._left_out:
                self._log(f"{self._left_out} more malformed frames were dropped")
            self._began_ms, self._lines, self._left_out = now_ms, 0, 0
        if self._lines < LINES_PER_MINUTE:
            self._lines += 1
            self._log(text[:CHARACTERS_MAX])
        else:
            self._left_out += 1


@dataclass(slots=True)
class DataReport:
    """What the process has found in its data directory; see `Signs`."""

    hidden: str = ""
    rebuilt: str = ""
