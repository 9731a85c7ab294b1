"""Fault schedules: lists of (time, kind, arguments) generated in advance from a seed.

    Catalogue --kind(...)--> kinds --draw(seed)--> Schedule --at each time--> strike(scene, ...)

The seed determines which fault kinds are enabled (swarm testing), how often they occur, and their
arguments. Each kind has its own random stream, so adding a kind does not change the schedules of
the others. A schedule is plain JSON, so it can be saved, shrunk and replayed.
"""

import json
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

ON_SHARE = 0.5
"""Approximate fraction of fault kinds that each seed enables."""


@dataclass(frozen=True)
class FaultTargets:
    """Nodes, clients and shards from which fault arguments are chosen."""

    nodes: list[str]
    clients: list[str]
    shards: int


Draw = Callable[[Random, FaultTargets], Any]
"""Generator of one fault argument, which must be a plain JSON value."""


class Fault(NamedTuple):
    """Fault scheduled at a virtual time in milliseconds."""

    at_ms: float
    kind: str
    arguments: dict[str, Any]


@dataclass(frozen=True)
class Kind[Scene]:
    """Fault kind. `strike` injects it and returns False if it had no target."""

    every_ms: float  #: mean interval when enabled; each seed scales it by 0.5, 1 or 2
    draws: dict[str, Draw]
    strike: Callable[..., bool | None]


@dataclass
class FaultCatalog[Scene]:
    """Registry of the fault kinds of one simulation level."""

    kinds: dict[str, Kind[Scene]] = field(default_factory=dict)

    def kind(
        self, every_ms: float, **draws: Draw
    ) -> Callable[[Callable[..., bool | None]], Callable[..., bool | None]]:
        """Return a decorator that registers `name(scene, **arguments)` as the fault kind `name`."""

        def register(strike: Callable[..., bool | None]) -> Callable[..., bool | None]:
            name = strike.__name__
            assert name not in self.kinds, f"two kinds of faults are called {name}"
            self.kinds[name] = Kind(every_ms, draws, strike)
            return strike

        return register

    def draw(
        self,
        seed: int,
        place: FaultTargets,
        start_ms: float,
        end_ms: float,
        always: Collection[str] = (),
    ) -> list[Fault]:
        """Generate a seed's faults in time order. The kinds in `always` are always enabled."""
        faults = []
        for name in sorted(self.kinds):
            kind, random = self.kinds[name], Random(f"{seed}/fault/{name}")
            if random.random() >= ON_SHARE and name not in always:
                continue
            mean_ms = kind.every_ms * random.choice([0.5, 1.0, 2.0])
            at_ms = start_ms + random.expovariate(1 / mean_ms)
            while at_ms < end_ms:
                arguments = {key: draw(random, place) for key, draw in kind.draws.items()}
                faults.append(Fault(round(at_ms, 3), name, arguments))
                at_ms += random.expovariate(1 / mean_ms)
        return sorted(faults, key=lambda fault: (fault.at_ms, fault.kind))

    def strike(self, scene: Scene, fault: Fault) -> bool:
        """Inject a fault and return whether it took effect."""
        return self.kinds[fault.kind].strike(scene, **fault.arguments) is not False


# --- argument generators ------------------------------------------------------------------


def between(low: float, high: float) -> Draw:
    """Return a generator of numbers in a range, rounded for readability."""
    return lambda random, place: round(random.uniform(low, high), 2)


def one_of(*values: Any) -> Draw:
    """Return a generator that picks one of the given values."""
    return lambda random, place: random.choice(values)


def a_node(random: Random, place: FaultTargets) -> str:
    """Pick the name of a random node."""
    return random.choice(place.nodes)


def two_nodes(random: Random, place: FaultTargets) -> list[str]:
    """Pick the names of two different nodes."""
    return random.sample(place.nodes, 2)


def nodes_in_order(random: Random, place: FaultTargets) -> list[str]:
    """Return the names of all nodes in random order."""
    return random.sample(place.nodes, len(place.nodes))


def some_nodes(random: Random, place: FaultTargets) -> list[str]:
    """Pick the names of at least one node, but not all nodes."""
    return sorted(random.sample(place.nodes, random.randrange(1, len(place.nodes))))


def a_client(random: Random, place: FaultTargets) -> str:
    """Pick the name of a random client."""
    return random.choice(place.clients)


def a_shard(random: Random, place: FaultTargets) -> int:
    """Pick a random shard number."""
    return random.randrange(place.shards)


# --- files --------------------------------------------------------------------------------


class Script(NamedTuple):
    """Replayable scenario: a level and a seed with an explicit list of faults."""

    level: str
    seed: int
    chaos_ms: float
    faults: list[Fault]

    def save(self, path: Path) -> None:
        """Write the script as JSON, with one fault per line."""
        head = {"level": self.level, "seed": self.seed, "chaos_ms": self.chaos_ms}
        lines = ",\n".join("  " + json.dumps(list(fault)) for fault in self.faults)
        path.write_text(json.dumps(head)[:-1] + f', "faults": [\n{lines}\n]}}\n')


def load(path: Path) -> Script:
    """Read a script written by `Script.save`."""
    data = json.loads(path.read_text())
    faults = [Fault(*fault) for fault in data.pop("faults")]
    return Script(**data, faults=faults)
