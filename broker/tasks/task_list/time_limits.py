"""Extends the time limit of a short scan, so that its result does not depend on the node's load."""

from typing import Final

EXACT_MAX: Final = 5000
"""Number of messages or runs up to which a scan is completed."""
EXACT_S: Final = 2.0
"""Time limit for such a scan, which it reaches only on an overloaded node."""


def time_limit_s(candidates: int, usual_s: float) -> float:
    """Return the time limit for scanning `candidates` items, where 0 means an unknown number."""
    return max(usual_s, EXACT_S) if 0 < candidates <= EXACT_MAX else usual_s
