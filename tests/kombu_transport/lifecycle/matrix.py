"""The dimensions of the conformance matrix, the cells that cannot exist, and small covers."""

import random
from collections.abc import Callable, Iterator, Set
from functools import cache
from itertools import combinations, product
from typing import NamedTuple

from tests.kombu_transport.lifecycle.expected import EXPECTED, PROCESS_POOLS


class Setup(NamedTuple):
    """The dimensions of a cell that require a separate worker."""

    backend: str
    pool: str
    start: str


class Cell(NamedTuple):
    backend: str
    pool: str
    start: str
    outcome: str
    ack: str
    position: str

    @property
    def setup(self) -> Setup:
        return Setup(*self[:3])

    def __str__(self) -> str:
        return "-".join(self)


DIMENSIONS = {
    "backend": ("raftmq", "redis", "django", "none"),
    "pool": ("prefork", "spawn", "solo", "threads", "gevent", "eventlet"),
    "start": ("cli", "code", "fixture"),
    "outcome": tuple(EXPECTED),
    "ack": ("early", "late"),
    "position": ("alone", "chain", "chord", "chain_in_chord"),
}

IMPOSSIBLE: dict[str, Callable[[Cell], bool]] = {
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
        (cell.backend, cell.outcome) == ("django", "base_exception")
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

Combination = tuple[tuple[int, str], ...]


def all_cells() -> Iterator[Cell]:
    """Yield every possible cell. Cells with the same setup are adjacent."""
    for cell in map(Cell._make, product(*DIMENSIONS.values())):
        if not any(is_impossible(cell) for is_impossible in IMPOSSIBLE.values()):
            yield cell


def combinations_in(values: tuple[str, ...], size: int) -> set[Combination]:
    return set(combinations(enumerate(values), size))


@cache
def cover(size: int) -> list[Cell]:
    """Return cells that contain every possible combination of `size` values, with few setups.

    Starting a worker costs more than running a cell, so the setups are chosen first. Others are
    added only for combinations that are impossible with those.
    """
    cells = list(all_cells())
    setups = set(_greedy_cover(list(dict.fromkeys(cell.setup for cell in cells)), size))
    chosen = _greedy_cover([cell for cell in cells if cell.setup in setups], size)
    covered = set().union(*(combinations_in(cell, size) for cell in chosen))
    return sorted(chosen + _greedy_cover(cells, size, covered), key=_order)


def _greedy_cover(candidates: list, size: int, covered: Set[Combination] = frozenset()) -> list:
    random.Random(0).shuffle(candidates)  # otherwise ties would always favor the first values
    gains: dict[tuple, int] = {}
    containing: dict[Combination, list] = {}
    for candidate in candidates:
        if new := combinations_in(candidate, size) - covered:
            gains[candidate] = len(new)
        for combination in new:
            containing.setdefault(combination, []).append(candidate)
    chosen = []
    while containing:
        chosen.append(best := max(gains, key=gains.__getitem__))
        for combination in combinations_in(best, size):
            for candidate in containing.pop(combination, ()):
                gains[candidate] -= 1
    return chosen


def _order(cell: Cell) -> list[int]:
    return [values.index(value) for values, value in zip(DIMENSIONS.values(), cell, strict=True)]
