"""Mutant registry, and the procedure for running a mutant against its judge.

The judge runs with the bug, one seed after another, until it reports a violation. The same seed
must then pass without the bug. A run that times out counts as a liveness violation.
"""

import dataclasses
import inspect
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import pytest

from tests.mutants.edit import Break
from tests.simulation.violation import Violation, violation_from

RUN_S = 300
"""Timeout of one run. Simulations take a few seconds at most, and some tests take a minute."""


class Judge(NamedTuple):
    """Simulation or test suite whose `run(seed)` raises `Violation` when it detects a bug."""

    name: str
    run: Callable[[int], object]
    seeds: int  #: default number of seeds to try before a mutant counts as surviving


@dataclass(frozen=True)
class Mutant:
    """Known bug. `apply` injects it into the product until the patch is undone."""

    name: str
    text: str  #: description of the bug and where it occurred
    part: str
    apply: Break
    judge: Judge
    first: int  #: first seed to try
    seeds: int


class MutantResult(NamedTuple):
    """Result of testing a mutant. `checker` is empty if the mutant survived."""

    name: str
    checker: str
    text: str
    seed: int
    tried: int
    seconds: float


MUTANTS: dict[str, Mutant] = {}


def mutant(judge: Judge, *, seeds: int = 0, first: int = 1) -> Callable[[Break], Break]:
    """Return a decorator that registers a function as a mutant to be detected by `judge`."""

    def register(apply: Break) -> Break:
        name = apply.__name__
        assert name not in MUTANTS, f"duplicate mutant name: {name}"
        assert apply.__doc__, f"{name} needs a docstring that describes the bug"
        module = inspect.getmodule(apply)
        assert module is not None
        part = module.__name__.rpartition(".")[2]
        text = " ".join(apply.__doc__.split())
        MUTANTS[name] = Mutant(name, text, part, apply, judge, first, seeds or judge.seeds)
        return apply

    return register


def hunt(
    mutant: Mutant, *, seeds: int = 0, innocent_too: bool = True, likely: Sequence[int] = ()
) -> MutantResult:
    """Run seeds until the mutant is detected or the seeds are exhausted.

    With `innocent_too`, a failing seed counts only if it passes without the mutant. The seeds in
    `likely` are tried first.
    """
    start, seeds = time.perf_counter(), min(seeds or mutant.seeds, mutant.seeds)
    others = [seed for seed in range(mutant.first, mutant.first + seeds) if seed not in likely]
    for tried, seed in enumerate([*likely, *others], 1):
        found = _find_violation(mutant, seed)
        if found is None:
            continue
        seconds = time.perf_counter() - start
        harmless = dataclasses.replace(mutant, apply=lambda patch: None)
        innocent = _find_violation(harmless, seed) if innocent_too else None
        if innocent is not None:  # this seed found a real bug in the product
            print(f"{mutant.judge.name} {seed} also fails without a mutant: {innocent}"[:500])
            continue
        return MutantResult(mutant.name, found.checker, found.text, seed, tried, seconds)
    return MutantResult(
        mutant.name, "", "", 0, len(likely) + len(others), time.perf_counter() - start
    )


def _find_violation(mutant: Mutant, seed: int) -> Violation | None:
    with pytest.MonkeyPatch.context() as patch:
        mutant.apply(patch)
        try:
            with _bounded():
                mutant.judge.run(seed)
        except Violation as violation:
            return violation
        except Exception as error:  # noqa: BLE001  whatever it breaks, it shows
            return violation_from(error)
    return None


@contextmanager
def _bounded() -> Iterator[None]:
    def stop(number: int, frame: object) -> None:
        raise Violation("liveness", f"did not finish within {RUN_S} s")

    before = signal.signal(signal.SIGALRM, stop)
    signal.setitimer(signal.ITIMER_REAL, RUN_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
