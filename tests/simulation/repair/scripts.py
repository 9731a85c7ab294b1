"""Runs the repair simulation with faults at fixed times."""

from collections import Counter

from tests.simulation.repair.scenario import run
from tests.simulation.schedule import Fault

THREE_NODES, FIVE_NODES, FIVE_REPLICAS, SPARES, SPARES_IN_ZONES = 21, 151, 39, 34, 434
"""Seeds with few shards, a light load and fast snapshots."""


def at(seconds: float, kind: str, **arguments: object) -> Fault:
    return Fault(1000 * seconds, kind, arguments)


def simulate(*faults: Fault, seed: int = THREE_NODES) -> Counter[str]:
    """Check that all faults happen and the invariants hold, and return the notable events."""
    outcome = run(seed, faults[-1].at_ms + 6000, list(faults))
    assert outcome.faults == Counter(fault.kind for fault in faults)
    assert outcome.confirmed
    return Counter(outcome.seen)
