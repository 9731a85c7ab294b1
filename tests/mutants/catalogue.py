"""Imports every mutant module, which populates the registry."""

from __future__ import annotations

from tests.mutants import (
    caches,
    changes,
    deliveries,
    elections,
    graces,
    keys,
    leases,
    lock_walks,
    locks,
    machines,
    questions,
    reads,
    repairs,
    replication,
    rules,
    service,
    set_aside,
    snapshots,
    space,
    spares,
    storage,
    task_calls,
    task_ends,
    transfers,
    unique,
    webhooks,
)
from tests.mutants.mutant import MUTANTS

__all__ = ["MUTANTS"]

PARTS = (
    elections,
    replication,
    rules,
    reads,
    questions,
    snapshots,
    changes,
    repairs,
    space,
    spares,
    storage,
    machines,
    task_calls,
    task_ends,
    deliveries,
    keys,
    unique,
    set_aside,
    webhooks,
    graces,
    service,
    transfers,
    leases,
    lock_walks,
    locks,
    caches,
)
