"""The human-readable report of a cache chaos run."""

from collections import Counter
from dataclasses import dataclass, field

from tests.chaos.cache.caller import Tally
from tests.chaos.histories.call_search import Verdict
from tests.chaos.histories.calls import Call, CallType
from tests.chaos.histories.history import NEVER
from tests.chaos.report import counts, longest_stop_s


@dataclass
class CacheReport:
    """The results of one run. The run passed if `violations` is empty."""

    seconds: float
    processes: int
    threads: int
    faults: Counter[str]
    calls: list[Call]
    tally: Tally
    verdict: Verdict
    violations: list[str] = field(default_factory=list)

    def lines(self) -> list[str]:
        verdict, (hits, misses) = self.verdict, self.tally
        changes = [call for call in self.calls if call.did is not CallType.READ]
        done = [call for call in changes if call.done]
        refused = sum(not call.done and call.ended < NEVER for call in changes)
        slowest_s = max((call.ended - call.began for call in done), default=0.0) / 1000
        kinds = Counter(call.did.name.lower() for call in done)
        stop_s = longest_stop_s(call.ended for call in done)
        return [
            f"{self.seconds:.0f} s: {self.processes} processes with {self.threads} threads each",
            f"  reads                 {hits + misses}  (by surviving processes)",
            f"  ... cache hits        {hits / max(1, hits + misses):.1%}",
            f"  writes                {counts(kinds)}",
            f"  ... rejected          {refused}  (precondition failed)",
            f"  ... outcome unknown   {len(changes) - len(done) - refused}",
            f"  slowest write         {slowest_s:.1f} s",
            f"  longest gap           {stop_s:.1f} s without any write",
            f"  faults                {counts(self.faults)}",
            f"  checked               {verdict.calls} calls, in {verdict.steps} steps",
            f"  violations            {len(self.violations)}",
            *[f"    {violation}" for violation in self.violations],
        ]
