"""Calculates and formats the figures of `benchmarks.busy_worker`."""

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

from benchmarks import blocks


class Run(NamedTuple):
    """One execution of a task, with times in seconds."""

    pid: int
    start: float
    end: float


class Drain(NamedTuple):
    """The figures of one broker in one round."""

    rate: float  #: tasks per second
    idle_ms: float  #: mean time between two tasks of one process

    def __str__(self) -> str:
        return f"{self.rate:.0f} ({self.idle_ms:.1f} ms)"


Results = dict[str, dict[str, list[Drain]]]
"""The rounds, by row and broker. Every row has the same brokers in the same order."""


def drain_of(runs: Sequence[Run]) -> Drain:
    """Return the figures of a period in which the worker always had a backlog."""
    starts = [run.start for run in runs]
    gaps = [b.start - a.end for a, b in pairwise(sorted(runs)) if a.pid == b.pid]
    return Drain((len(runs) - 1) / (max(starts) - min(starts)), 1e3 * fmean(gaps))


def summary(results: Results) -> str:
    """Return Markdown tables of the medians, and of the first broker's ratios within each round."""
    first, *others = next(iter(results.values()))
    medians = [["Tasks/s (idle time between two tasks)", first, *others]]
    ratios = [[f"Rate of {first} relative to: median (range)", *others]]
    for row, rounds in results.items():
        medians.append([row, *(str(_median(each)) for each in rounds.values())])
        ratios.append([row, *(_ratio(rounds[first], rounds[other]) for other in others)])
    return "\n\n".join(map(blocks.markdown, [medians, ratios] if others else [medians]))


def _median(rounds: list[Drain]) -> Drain:
    return Drain(median(each.rate for each in rounds), median(each.idle_ms for each in rounds))


def _ratio(ours: list[Drain], theirs: list[Drain]) -> str:
    ratios = [a.rate / b.rate for a, b in zip(ours, theirs, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
