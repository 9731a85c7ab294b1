"""What a comparison of brokers has measured."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

BUSY_CORES = 0.3
"""When other programs used more than that, only ratios say something."""

Rounds = list[float]


@dataclass(slots=True)
class Comparison:
    """All that was measured: of each broker one figure a round."""

    command: str
    machine: str
    others: Rounds = field(default_factory=list)  #: cores that other programs used
    rows: dict[str, dict[str, Rounds]] = field(default_factory=dict)
    curves: dict[str, dict[str, dict[int, Rounds]]] = field(default_factory=dict)

    @property
    def busy(self) -> bool:
        return statistics.median(self.others) > BUSY_CORES

    @property
    def brokers(self) -> list[str]:
        """The first is the one that others are compared with."""
        measured = (*self.rows.values(), *self.curves.values())
        return list(dict.fromkeys(name for seen in measured for name in seen))


def less_is_better(row: str) -> bool:
    """Rates have no unit in their names."""
    return ", ms" in row or ", %" in row


def times_as_good(row: str, one: Rounds, other: Rounds) -> Rounds:
    """Of `one`, in each round: what slowed a round down slowed both."""
    if less_is_better(row):
        one, other = other, one
    return [a / b for a, b in zip(one, other, strict=False)]
