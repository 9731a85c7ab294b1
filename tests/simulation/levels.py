"""Registry of simulation levels by name."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from tests.simulation import absences, fanout, scenario
from tests.simulation.cache import scenario as cache
from tests.simulation.keys import scenario as keys
from tests.simulation.locks import scenario as locks
from tests.simulation.raft import scenario as raft
from tests.simulation.repair import scenario as repair
from tests.simulation.rules import scenario as rules
from tests.simulation.schedule import Fault
from tests.simulation.set_aside import scenario as set_aside
from tests.simulation.unique import scenario as unique

TraceSink = Callable[[str], None]


class Outcome(Protocol):
    """Result fields common to all simulation levels."""

    seed: int
    simulated_ms: float
    confirmed: int
    faults: dict[str, int]
    like: str  #: description of the parameters that affect simulation speed


class Run(Protocol):
    """Function that simulates one seed and raises `Violation` if an invariant fails."""

    def __call__(
        self,
        seed: int,
        chaos_ms: float = ...,
        faults: list[Fault] | None = None,
        tell: TraceSink | None = None,
    ) -> Outcome: ...


class Level(NamedTuple):
    """A simulation level: how to run a seed and how to generate its default faults."""

    run: Run
    draw: Callable[[int, float], list[Fault]]
    chaos_ms: float


LEVELS: dict[str, Level] = {
    "raft": Level(raft.run, raft.draw, raft.CHAOS_MS),
    "cluster": Level(scenario.run, scenario.draw, scenario.CHAOS_MS),
    "absences": Level(absences.run, absences.draw, absences.CHAOS_MS),
    "repair": Level(repair.run, repair.draw, repair.CHAOS_MS),
    "fanout": Level(fanout.run, fanout.draw, fanout.CHAOS_MS),
    "rules": Level(rules.run, rules.draw, rules.CHAOS_MS),
    "keys": Level(keys.run, keys.draw, keys.CHAOS_MS),
    "unique": Level(unique.run, unique.draw, unique.CHAOS_MS),
    "set-aside": Level(set_aside.run, set_aside.draw, set_aside.CHAOS_MS),
    "locks": Level(locks.run, locks.draw, locks.CHAOS_MS),
    "cache": Level(cache.run, cache.draw, cache.CHAOS_MS),
}
