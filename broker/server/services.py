"""The registry of a node's services.

A new service needs a package, an entry in `SERVICES` and a field in `MachineState`.
"""

from typing import Final

from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.contract import Machine
from broker.server.health_indicators import IndicatorService
from broker.server.space import SpaceService
from broker.services.cache.service import CacheService
from broker.services.history.service import TaskService
from broker.services.locks.service import LockService
from broker.services.queues.service import QueueService
from broker.services.results.service import ResultService

SERVICES: Final = (ResultService, CacheService, LockService, QueueService, TaskService)
"""The services, in the order in which their state machines advance time and close sessions.

Never change the order, because replicas that run different versions must behave identically.
"""

OBSERVERS: Final = (IndicatorService, SpaceService)
"""Services that only observe the node and have no replicated state."""

MACHINES: Final[tuple[type[Machine], ...]] = (
    *(service.machine for service in SERVICES),
    MetadataMachine,
)
"""The state machines of each shard."""
