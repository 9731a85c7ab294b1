"""The registry of all actions, from which the CLI and the HTTP API are generated."""

from typing import Final

from broker.actions import (
    backups,
    bindings,
    caches,
    exchanges,
    key_purge,
    key_stats,
    keys,
    locks,
    messages,
    mutes,
    nodes,
    policies,
    queue_history,
    queues,
    resume_delivery,
    sessions,
    users,
    webhooks,
)
from broker.actions.action import Action, ActionDefinition
from broker.actions.tasks import (
    deploys,
    dismiss,
    erase,
    history,
    list_schedules,
    list_tasks,
    list_workflows,
    pauses,
    purge_results,
    retry_many,
    revoke,
    running,
    schedule_entries,
    show_status,
    show_timeline,
    show_worker,
    worker_control,
    workers,
)

CLIENT_ACTIONS: Final[tuple[type[Action], ...]] = (
    *queues.ACTIONS,
    *resume_delivery.ACTIONS,
    *backups.ACTIONS,
    *queue_history.ACTIONS,
    *keys.ACTIONS,
    *key_purge.ACTIONS,
    *key_stats.ACTIONS,
    *exchanges.ACTIONS,
    *bindings.ACTIONS,
    *policies.ACTIONS,
    *messages.ACTIONS,
    *revoke.ACTIONS,
    *purge_results.ACTIONS,
    *dismiss.ACTIONS,
    *running.ACTIONS,
    *pauses.ACTIONS,
    *list_tasks.ACTIONS,
    *history.ACTIONS,
    *retry_many.ACTIONS,
    *erase.ACTIONS,
    *deploys.ACTIONS,
    *workers.ACTIONS,
    *show_worker.ACTIONS,
    *worker_control.ACTIONS,
    *show_status.ACTIONS,
    *show_timeline.ACTIONS,
    *list_workflows.ACTIONS,
    *list_schedules.ACTIONS,
    *schedule_entries.ACTIONS,
    *locks.ACTIONS,
    *caches.ACTIONS,
    *sessions.ACTIONS,
    *users.ACTIONS,
    *webhooks.ACTIONS,
    *mutes.ACTIONS,
)
ALL: Final[tuple[type[ActionDefinition], ...]] = (*CLIENT_ACTIONS, *nodes.ACTIONS)


def actions_of(kind: str) -> tuple[type[Action], ...]:
    """Return the client actions of a command group, such as "queue"."""
    return tuple(each for each in CLIENT_ACTIONS if each.command.partition(" ")[0] == kind)
