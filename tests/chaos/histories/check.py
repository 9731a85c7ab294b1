"""Runs all checks on a lock history."""

from collections import defaultdict
from typing import NamedTuple

from tests.chaos.histories.history import History, Operation
from tests.chaos.histories.rules import Violation, check_rules
from tests.chaos.histories.search import STEPS_MAX, Search

ORDER = "some order explains all answers"


class Verdict(NamedTuple):
    """The violations found and the amount of work done."""

    objections: list[Violation]
    locks: int
    operations: int
    steps: int
    undecided: list[str]  #: locks whose search hit the step limit, with its progress


def check(history: History, steps_max: int = STEPS_MAX) -> Verdict:
    """Apply the rules, then check each lock for linearizability.

    A history of several objects is linearizable if that of each object is (Herlihy & Wing 1990).
    """
    objections = list(check_rules(history))
    by_lock: defaultdict[tuple[str, str], list[Operation]] = defaultdict(list)
    for operation in history.operations:
        by_lock[operation.domain, operation.lock].append(operation)
    steps, undecided = 0, []
    for (domain, lock), operations in sorted(by_lock.items()):
        if lock in history.broken:
            continue
        found = Search(history, operations).run(steps_max)
        steps += found.steps
        name = f"{domain}/{lock}" if domain else lock
        if not found.decided:
            undecided.append(f"{name}: {found.stuck}")
        elif found.stuck:
            objections.append(Violation(ORDER, f"{name}: {found.stuck}"))
    return Verdict(objections, len(by_lock), len(history.operations), steps, undecided)
