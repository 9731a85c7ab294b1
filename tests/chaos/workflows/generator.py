"""Derives workflows from a seed."""

import itertools
from collections.abc import Collection
from random import Random

from msgspec.structs import replace

from tests.chaos.workflows.celery_bugs import is_mishandled
from tests.chaos.workflows.plan import (
    REPAIRS,
    REPLACING,
    Chain,
    Chord,
    Ending,
    FaultKind,
    Group,
    Node,
    Resend,
    Script,
    Step,
    Workflow,
    own_steps,
    steps_in,
)

STEPS_MAX = 24
FAULT_SHARE = 0.3
SLOW_RERUN_S = 3.0
"""Long enough for a run that was cut off to reconnect and finish first."""
FAULT_WEIGHTS = {
    FaultKind.PROCESS: 60,
    FaultKind.WORKER: 5,
    FaultKind.CUT: 12,
    FaultKind.OUTAGE: 3,
    FaultKind.SOFT_LIMIT: 5,
    FaultKind.HARD_LIMIT: 5,
    FaultKind.REQUEUING_LIMIT: 8,
}
"""The faults that a task causes at a point of its run."""
SPECIAL_CASES = (*Resend, Ending.LOOP, Ending.RETRY_AND_RETURN)
"""Every third workflow is the next of these, so that even a short run has them all."""


def generate(
    seed: int,
    number: int,
    faults: Collection[FaultKind],
    *,
    fans_out: bool = False,
    cancels: float = 0,
) -> Workflow:
    """Return a workflow. Its shape does not depend on `faults` or on the other workflows.

    With `fans_out`, its first step sends a group with a chain, unless it is a special case.
    `cancels` is the probability that it is canceled, unless it is resent.
    """
    case = None if number % 3 else SPECIAL_CASES[number // 3 % len(SPECIAL_CASES)]
    source = Random(f"{seed} {number}")
    while True:
        generator = _Generator(source, number, faults)
        root = generator.fan_out() if fans_out and case is None else generator.root(case)
        if len([*steps_in(root)]) <= STEPS_MAX and not is_mishandled(root):
            break
    if isinstance(case, Resend):
        return Workflow(number, root, case)
    runs = source.randint(0, len([*own_steps(root)]) * 2 // 3)  # some steps never run
    return Workflow(number, root, cancel_after=runs if source.random() < cancels else None)


class _Generator:
    def __init__(self, source: Random, number: int, faults: Collection[FaultKind]) -> None:
        self._source = source
        self._names = (f"{number}.{each}" for each in itertools.count())
        self._faults = {kind: n for kind, n in FAULT_WEIGHTS.items() if kind in faults}

    def root(self, case: Resend | Ending | None) -> Node:
        if case in REPAIRS:
            return Chain((self._crashing(Ending.RETURN), self._broken(case), self._single(1)))
        if case is Ending.LOOP:
            return Chain((self._crashing(*[case] * 3, Ending.RETURN), self._single(1)))
        if case is Ending.RETRY_AND_RETURN:
            step = self._crashing(case, Ending.RETURN)
            return Chain((replace(step, links=(self._plain(),)), self._plain()))
        if case is Resend.TASK_ID:
            return replace(self._step(1), links=(self._any(1),))
        depth = self._source.randint(1, 3)
        return self._source.choice([self._chain, self._chain, self._chord, self._group])(depth)

    def fan_out(self) -> Chain:
        first, branches = self._plain(), Group((self._chain(1), self._single(2)))
        return Chain((first, branches, self._step(0)))

    # --- canvases -------------------------------------------------------------------------

    def _any(self, depth: int) -> Node:
        return self._one_of(depth, self._step, self._chain, self._chord, self._group)

    def _single(self, depth: int) -> Node:
        """Return a node that ends in one task. Celery flattens a group inside a group."""
        return self._one_of(depth, self._step, self._step, self._chain, self._chord)

    def _one_of(self, depth: int, *kinds) -> Node:
        return self._source.choice(kinds)(depth) if depth > 0 else self._step(0)

    def _chain(self, depth: int) -> Chain:
        parts: list[Node] = []
        for _ in range(self._source.randint(2, 4)):
            if self._chance(0.12):
                parts += [self._group(depth), self._step(depth - 1)]
            else:
                parts.append(self._one_of(depth - 1, self._step, self._step, self._chord))
        return Chain(tuple(parts))

    def _group(self, depth: int) -> Group:
        return Group(tuple(self._single(depth - 1) for _ in range(self._source.randint(2, 3))))

    def _chord(self, depth: int) -> Chord:
        return Chord(
            self._group(depth), self._one_of(depth - 1, self._step, self._step, self._chain)
        )

    # --- steps ----------------------------------------------------------------------------

    def _step(self, depth: int) -> Step:
        name, endings = next(self._names), {Ending.RETURN: 80, Ending.RAISE: 5}
        if self._chance(0.3):
            endings |= {Ending.REPLACE: 80}
        (last,) = self._source.choices(list(endings), list(endings.values()))
        others = [*endings, Ending.RETRY, *[Ending.REPLACE_OTHER] * (Ending.REPLACE in endings)]
        fault = self._fault(self._faults)
        usual = [*[Ending.RETRY] * self._chance(0.15), last]
        attempts = tuple(self._scripts(ending, others, fault) for ending in usual)
        used = {script.ending for scripts in attempts for script in scripts}
        count = max((n for n, each in enumerate(REPLACING, 1) if each in used), default=0)
        return Step(
            name,
            attempts,
            fault,
            replacements=tuple(self._any(depth) for _ in range(count)),
            links=tuple(self._any(depth) for _ in range(self._chance(0.1) + self._chance(0.03))),
            errback=self._errback()
            if self._chance(0.4 if Ending.RAISE in used else 0.15)
            else None,
            child=self._plain() if self._chance(0.05) else None,
            is_immutable=self._chance(0.15),
        )

    def _scripts(
        self, ending: Ending, others: list[Ending], fault: FaultKind | None
    ) -> tuple[Script, ...]:
        """Return the runs of one message: up to two with a fault, and then one without."""
        scripts, seconds = [], 0.0
        for _ in range(self._chance(FAULT_SHARE) * (1 + self._chance(0.25))):
            points = 8 if ending in REPLACING or self._chance(0.2) else 4
            scripts.append(Script(ending, self._source.randint(1, points), seconds))
            if self._chance(0.5):
                ending = self._source.choice(others)
            seconds = SLOW_RERUN_S * (self._chance(0.5) and fault is FaultKind.CUT)
        return (*scripts, Script(ending, 0, seconds))

    def _crashing(self, *endings: Ending) -> Step:
        """Return a step that may crash, but whose reruns end in the same way."""
        fault = self._fault({FaultKind.PROCESS: 1} if FaultKind.PROCESS in self._faults else {})
        attempts = tuple(self._scripts(ending, [ending], fault) for ending in endings)
        return Step(next(self._names), attempts, fault)

    def _broken(self, resend: Resend) -> Step:
        """Return a step that fails for an operator to resend it."""
        is_parked = resend is Resend.UNPARK  # such a message keeps its count of retries
        return replace(
            self._crashing(*[Ending.RETRY] * (not is_parked), Ending.RAISE),
            errback=self._plain(),
            is_immutable=True,
            is_parked=is_parked,
            is_fixed=self._chance(0.5),
        )

    def _errback(self) -> Step:
        return replace(self._plain(), is_direct=self._chance(0.25))

    def _plain(self) -> Step:
        return Step(next(self._names))

    def _fault(self, weights: dict[FaultKind, int]) -> FaultKind | None:
        return self._source.choices([*weights] or [None], [*weights.values()] or [1])[0]

    def _chance(self, probability: float) -> bool:
        return self._source.random() < probability
