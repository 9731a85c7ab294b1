"""The dimensions of the conformance matrix, the cells that cannot exist, and a pairwise cover."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from functools import cache
from itertools import combinations, product
from typing import NamedTuple

from tests.kombu_transport.lifecycle.expected import EXPECTED, PROCESS_POOLS


class Setup(NamedTuple):
    """The dimensions of a cell that require a separate worker."""

    backend: str
    celery: str
    pool: str
    start: str


class Cell(NamedTuple):
    backend: str
    celery: str
    pool: str
    start: str
    outcome: str
    ack: str
    position: str

    @property
    def setup(self) -> Setup:
        return Setup(*self[:4])

    def __str__(self) -> str:
        return "-".join(self)


DIMENSIONS = {
    "backend": ("raftmq", "redis", "django", "none"),
    "celery": ("5.5", "5.6", "5.7"),
    "pool": ("prefork", "spawn", "solo", "threads", "gevent", "eventlet"),
    "start": ("cli", "code", "fixture"),
    "outcome": tuple(EXPECTED),
    "ack": ("early", "late"),
    "position": ("alone", "chain", "chord", "chain_in_chord"),
}

IMPOSSIBLE: dict[str, Callable[[Cell], bool]] = {
    "Celery can spawn pool processes only since 5.7.": lambda cell: (
        cell.pool == "spawn" and cell.celery != "5.7"
    ),
    "A chord needs a result backend.": lambda cell: (
        cell.backend == "none" and "chord" in cell.position
    ),
    "A merged call needs the stored result of the first call.": lambda cell: (
        cell.backend == "none" and cell.outcome in ("merged", "unique")
    ),
    "Only the prefork pool has processes and soft time limits.": lambda cell: (
        cell.outcome in ("process_killed", "soft_time_limit") and cell.pool not in PROCESS_POOLS
    ),
    "Only the prefork and gevent pools enforce hard time limits.": lambda cell: (
        cell.outcome == "hard_time_limit" and cell.pool not in (*PROCESS_POOLS, "gevent")
    ),
    "The solo and threads pools cannot terminate a task.": lambda cell: (
        cell.outcome == "terminated" and cell.pool in ("solo", "threads")
    ),
    "django-celery-results cannot fail a chord whose part stored a `BaseException`.": lambda cell: (
        (cell.backend, cell.celery, cell.outcome) == ("django", "5.7", "base_exception")
        and "chord" in cell.position
        and cell.pool in PROCESS_POOLS
    ),
    "The pytest fixture runs a solo or threads worker with the RaftMQ backend.": lambda cell: (
        cell.start == "fixture"
        and (cell.backend != "raftmq" or cell.pool not in ("solo", "threads"))
    ),
    "A worker in a thread of a test does not handle signals.": lambda cell: (
        cell.start == "fixture" and cell.outcome.endswith(("_shutdown", "interrupted"))
    ),
    "A resumable task is always acknowledged late.": lambda cell: (
        cell.outcome == "interrupted" and cell.ack == "early"
    ),
}
"""docs/reference/compatibility.md lists these reasons."""

Pair = tuple[tuple[int, str], tuple[int, str]]


def all_cells() -> Iterator[Cell]:
    """Yield every possible cell. Cells with the same setup are adjacent."""
    for cell in map(Cell._make, product(*DIMENSIONS.values())):
        if not any(is_impossible(cell) for is_impossible in IMPOSSIBLE.values()):
            yield cell


def pairs_in(values: tuple[str, ...]) -> set[Pair]:
    return set(combinations(enumerate(values), 2))


@cache
def pairwise_cover() -> list[Cell]:
    """Return cells that contain every possible pair of values, with few setups.

    Starting a worker costs more than running a cell, so the setups are chosen first.
    """
    by_setup: dict[Setup, list[Cell]] = {}
    for cell in all_cells():
        by_setup.setdefault(cell.setup, []).append(cell)
    setups = _greedy_cover(list(by_setup))
    return sorted(_greedy_cover([cell for each in setups for cell in by_setup[each]]), key=_order)


def _greedy_cover(candidates: list) -> list:
    random.Random(0).shuffle(candidates)  # otherwise ties would always favor the first values
    gains = dict.fromkeys(candidates, len(pairs_in(candidates[0])))
    containing: dict[Pair, list] = {}
    for candidate in candidates:
        for pair in pairs_in(candidate):
            containing.setdefault(pair, []).append(candidate)
    chosen = []
    while containing:
        chosen.append(best := max(gains, key=gains.__getitem__))
        for pair in pairs_in(best):
            for candidate in containing.pop(pair, ()):
                gains[candidate] -= 1
    return chosen


def _order(cell: Cell) -> list[int]:
    return [values.index(value) for values, value in zip(DIMENSIONS.values(), cell, strict=True)]
