"""Seeds that the tests run at each level, chosen so that together they detect every known bug.

The known bugs are the mutants in `tests/mutants` that a simulation or a random walk detects.
Product changes alter what a seed does, so `make mutants SLICE=yes` checks that each mutant is still
detected and, if not, reports a seed to add here.
"""

SLICES: dict[str, tuple[int, ...]] = {
    "group": (*range(1, 18), 24, 31, 41, 64, 73, 112, 123, 984),
    "lock walks": (*range(1, 11), 37),
    "cluster": (1, 2, 4, 13, 14, 38, 50, 54),
    "fanout": (4, 7, 8, 21),
    "rules": (1, 2, 3, 5, 6, 7, 10, 12, 14, 21),
    "keys": (1, 2, 3),
    "unique": (1, 2),
    "set-aside": (1, 2),
    "locks": (1, 2, 3, 4, 5, 9, 14, 15, 19, 30),
    "cache": (1, 6, 10, 12, 17, 34),
}
