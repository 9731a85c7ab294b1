"""Cluster-level faults, with one function per fault kind and one module per target.

    @CLUSTER.kind(8_000, node=a_node, down_ms=between(10, 5_000))
    def crash(scene: Scenario, node: str, down_ms: float) -> bool: ...

The function's name is the name of the fault. `every_ms` sets how often the fault occurs in seeds
that enable it; the other keywords generate its arguments, which must be plain JSON values. The
function returns False if it had no target, and the fault is then not counted. A fault repairs its
own damage after a while, and `Scenario.heal` repairs the rest when the recovery phase
starts. Every fault module must be imported below.
"""

from tests.simulation.faults import (
    clients,
    environment,
    leaders,
    links,
    membership,
    processes,
    snapshots,
)
from tests.simulation.faults.catalogue import CLUSTER

__all__ = [
    "CLUSTER",
    "clients",
    "environment",
    "leaders",
    "links",
    "membership",
    "processes",
    "snapshots",
]
