"""The seeds that `make test` runs on each level: to one of them each known bug shows itself.

The known bugs are those of `tests/mutants` that a simulation or a random walk catches. `make
mutants SLICE=yes` looks whether they still show, and names the seed that is missing here when one
does not: a change of the product changes what a seed does.
"""

from __future__ import annotations

SLICES: dict[str, tuple[int, ...]] = {
    "group": (*range(1, 18), 24, 31, 41, 64, 73, 112, 123, 984),
    "lock walks": (*range(1, 11), 37),
    "cluster": (1, 2, 4, 13, 14, 38, 50, 54),
    "fanout": (4, 7, 8, 21),
    "rules": (1, 2, 3, 5, 6, 7, 10, 12, 14, 21),
    "keys": (1, 2, 3),
    "locks": (1, 2, 3, 4, 5, 9, 14, 15, 19, 30),
    "cache": (1, 6, 10, 12, 17, 18),
}
