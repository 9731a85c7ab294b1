"""The services of a node.

A new service needs a folder, an entry in this list, and a field of `MachineState`.
"""

from __future__ import annotations

from typing import Final

from broker.cache.service import CacheService
from broker.locks.service import LockService
from broker.metadata.machine import MetadataMachine
from broker.queues.service import QueueService
from broker.results.service import ResultService
from broker.server.history import HistoryService
from broker.server.space import SpaceService
from broker.shard.contract import Machine
from broker.tasks.service import TaskService

SERVICES: Final = (ResultService, CacheService, LockService, QueueService, TaskService)
"""In this order, each entry makes time pass in the machines, and a session ends in them. Never
change the order: replicas of different versions must do the same."""

OBSERVERS: Final = (HistoryService, SpaceService)
"""They keep no state in the shards."""

MACHINES: Final[tuple[type[Machine], ...]] = (
    *(service.machine for service in SERVICES),
    MetadataMachine,
)
"""The state machines in each shard."""
