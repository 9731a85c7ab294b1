"""Minimizes a failing fault schedule by delta debugging.

It removes halves, then quarters, and so on down to single faults, as long as the run still fails.
"""

from collections.abc import Callable

from tests.simulation.schedule import Fault

RUNS_MAX = 200


def shrink(
    faults: list[Fault], fails: Callable[[list[Fault]], bool], runs_max: int = RUNS_MAX
) -> list[Fault]:
    """Return a small, not necessarily minimal, subset of `faults` for which `fails` is true.

    `fails(faults)` must be true. After `runs_max` runs, the best result so far is returned.
    """
    runs, parts = 0, 2
    if faults and fails([]):
        return []
    while faults:
        size = max(1, len(faults) // parts)
        for start in range(0, len(faults), size):
            rest = faults[:start] + faults[start + size :]
            runs += 1
            if runs > runs_max:
                return faults
            if fails(rest):
                faults, parts = rest, max(parts - 1, 2)
                break
        else:
            if size == 1:
                return faults
            parts = min(parts * 2, len(faults))
    return faults
