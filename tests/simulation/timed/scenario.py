"""Scenario in which nodes and clients have their own slightly drifting monotonic clocks.

It adds client pauses to the base scenario and, in some seeds, clocks that exceed their drift bound.
The recovery phase synchronizes the wall clocks and resumes all clients.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

from tests.simulation.scenario import WARM_UP_MS, Scenario
from tests.simulation.schedule import Fault, FaultCatalog
from tests.simulation.setting import Setting
from tests.simulation.timed.client import TimedClient
from tests.simulation.timed.faults import PAUSES, WILD


class TimedScenario(Scenario):
    """Base class for the scenarios that involve leases."""

    level: ClassVar[str]
    own_faults: ClassVar[FaultCatalog[Any]]  #: in addition to cluster faults and pauses

    def __init__(
        self,
        seed: int,
        *arguments: Any,
        lease_ms: float,
        wild: bool,
        setting: Setting | None = None,
    ) -> None:
        """`lease_ms` is the typical lease duration; `wild` lets clocks exceed their bound."""
        self.lease_ms, self.wild = lease_ms, wild
        self.unsound: set[str] = set()  #: nodes and clients whose clocks exceeded the bound
        super().__init__(seed, *arguments, setting=setting)
        chance = self.world.random_stream(f"{self.level}/clocks")
        for node in self.nodes.values():
            node.clock.set_pace(1 + chance.uniform(-0.009, 0.009))

    @property
    def timed(self) -> Mapping[str, TimedClient]:
        """Clients that have their own clocks, by name."""
        return {name: each for name, each in self.clients.items() if isinstance(each, TimedClient)}

    def _catalogues(self) -> list[FaultCatalog[Any]]:
        return [self.own_faults, PAUSES, *([WILD] if self.wild else [])]

    def _draw(self, seed: int) -> list[Fault]:
        faults, end_ms = super()._draw(seed), WARM_UP_MS + self.chaos_ms
        for catalogue in self._catalogues():
            faults += catalogue.draw(seed, self.place, WARM_UP_MS, end_ms)
        return sorted(faults, key=lambda fault: (fault.at_ms, fault.kind))

    def _do(self, fault: Fault) -> bool:
        for catalogue in (self.own_faults, PAUSES, WILD):
            if fault.kind in catalogue.kinds:
                return catalogue.strike(self, fault)
        return super()._do(fault)

    def heal(self) -> None:
        super().heal()
        self.synchronize_clocks()
        for client in self.timed.values():
            client.peace = True
            client.resume()
