"""Data model for the results of a broker comparison."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

BUSY_CORES = 0.3
"""CPU usage of other programs, in cores, above which only ratios are meaningful."""

Rounds = list[float]


@dataclass(slots=True)
class Comparison:
    """Results of a comparison, with one value per workload, broker and round."""

    command: str
    machine: str
    others: Rounds = field(default_factory=list)  #: cores used by other programs
    rows: dict[str, dict[str, Rounds]] = field(default_factory=dict)
    curves: dict[str, dict[str, dict[int, Rounds]]] = field(default_factory=dict)

    @property
    def busy(self) -> bool:
        return statistics.median(self.others) > BUSY_CORES

    @property
    def brokers(self) -> list[str]:
        """Names of the measured brokers. The first is the baseline for ratios."""
        measured = (*self.rows.values(), *self.curves.values())
        return list(dict.fromkeys(name for seen in measured for name in seen))


def less_is_better(row: str) -> bool:
    """Return whether lower is better for a row, which is the case if its name has a unit."""
    return ", ms" in row or ", %" in row


def times_as_good(row: str, one: Rounds, other: Rounds) -> Rounds:
    """Return how many times better `one` is than `other` in each round, which cancels noise."""
    if less_is_better(row):
        one, other = other, one
    return [a / b for a, b in zip(one, other, strict=False)]
