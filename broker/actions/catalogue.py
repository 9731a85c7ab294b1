"""All actions. The command line and the HTTP API have what stands here."""

from __future__ import annotations

from typing import Final

from broker.actions import (
    again,
    bindings,
    caches,
    deploys,
    exchanges,
    history,
    keys,
    locks,
    messages,
    nodes,
    policies,
    queues,
    schedules,
    sessions,
    stories,
    tasks,
    users,
    workers,
)
from broker.actions.action import Action, Definition

OF_CLIENTS: Final[tuple[type[Action], ...]] = (
    *queues.ACTIONS,
    *keys.ACTIONS,
    *exchanges.ACTIONS,
    *bindings.ACTIONS,
    *policies.ACTIONS,
    *messages.ACTIONS,
    *tasks.ACTIONS,
    *history.ACTIONS,
    *again.ACTIONS,
    *deploys.ACTIONS,
    *workers.ACTIONS,
    *stories.ACTIONS,
    *schedules.ACTIONS,
    *locks.ACTIONS,
    *caches.ACTIONS,
    *sessions.ACTIONS,
    *users.ACTIONS,
)
ALL: Final[tuple[type[Definition], ...]] = (*OF_CLIENTS, *nodes.ACTIONS)


def actions_of(kind: str) -> tuple[type[Action], ...]:
    """Return the actions for the first word of their commands, as in "queue"."""
    return tuple(each for each in OF_CLIENTS if each.command.partition(" ")[0] == kind)
