"""The human-readable report of a lock chaos run."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise

from tests.chaos.histories.check import Verdict
from tests.chaos.histories.history import NEVER, End, History, Kind


@dataclass
class Report:
    """The results of one run. The run passed if `violations` is empty."""

    seconds: float
    processes: int
    clients: int
    faults: Counter[str]
    history: History
    verdict: Verdict
    violations: list[str] = field(default_factory=list)

    def lines(self) -> list[str]:
        history, verdict = self.history, self.verdict
        operations = history.operations
        grants = [o for o in operations if o.granted]
        ends = Counter(o.end.name.lower() for o in operations if o.kind is Kind.ACQUIRE)
        writes = Counter(write.accepted for write in history.writes)
        stale = sum(not write.valid for write in history.writes if write.accepted)
        lost = sum(lease.gone < NEVER for lease in history.leases.values())
        stop_s = longest_stop_s(grant.ended for grant in grants)
        return [
            f"{self.seconds:.0f} s: {self.processes} processes with {self.clients} clients",
            f"  locks                 {verdict.locks}",
            f"  leases                {len(history.leases)}, {lost} lost",
            f"  grants                {len(grants)}",
            f"  handovers             {sum(o.queued < NEVER for o in grants)}  (to waiters)",
            f"  deadlocks             {sum(o.end is End.DEADLOCK for o in operations)}",
            f"  acquires              {counts(ends)}",
            f"  conversions           {sum(o.kind is Kind.CONVERT for o in grants)}",
            f"  writes accepted       {writes[True]}, {stale} after the writer's deadline",
            f"  writes rejected       {writes[False]}  (stale token)",
            f"  longest gap           {stop_s:.1f} s without any grant",
            f"  faults                {counts(self.faults)}",
            f"  checked               {verdict.operations} operations, in {verdict.steps} steps",
            f"  violations            {len(self.violations)}",
            *[f"    {violation}" for violation in self.violations],
            *[f"    undecided: {each}" for each in verdict.undecided],
        ]


def longest_stop_s(times_ms: Iterable[float]) -> float:
    """Return the longest gap between consecutive times, in seconds."""
    return max((b - a for a, b in pairwise(sorted(times_ms))), default=0.0) / 1000


def counts(counts: Counter[str]) -> str:
    """Format a counter as a comma-separated list."""
    return ", ".join(f"{what} {count}" for what, count in sorted(counts.items())) or "none"
