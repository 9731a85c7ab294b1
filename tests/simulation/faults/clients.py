"""Client faults: crashes and broken connections."""

from typing import TYPE_CHECKING

from tests.simulation.faults.catalogue import CLUSTER
from tests.simulation.schedule import a_client

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario


@CLUSTER.kind(6_000, client=a_client)
def kill_client(scene: Scenario, client: str) -> None:
    """Kill a client. A new process with a new session replaces it."""
    scene.clients[client].kill()


@CLUSTER.kind(4_000, client=a_client)
def cut_client(scene: Scenario, client: str) -> None:
    """Break a client's connection. Its session resumes, possibly on another node."""
    scene.clients[client].unplug()
