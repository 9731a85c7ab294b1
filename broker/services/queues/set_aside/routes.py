"""Validates the operations that decline and pause tasks, and turns them into commands."""

from typing import Any, Final

from broker.core.cluster.cluster import Cluster
from broker.errors import Code
from broker.services.queues.set_aside.task_names import find_task_names
from broker.text.formatting import excerpt
from broker.wire import commands as c
from broker.wire import plans
from broker.wire import set_aside as wire
from broker.wire.access import GUEST, NODE
from broker.wire.base import convert_struct
from broker.wire.key_limits import rate_of
from broker.wire.rate_spellings import canonical_rate
from broker.wire.task_ends import NAME_MAX

LOGGED_MAX: Final = 1000
"""Maximum number of task names that a node logs as declined."""


def decline_command(caller: plans.Caller, operation: wire.DeclineMessage) -> c.Decline:
    """Return the command for a `DeclineMessage`."""
    causes = ("cause", wire.WaitCause.UNREGISTERED.value, wire.WaitCause.ARGUMENTS.value)
    bounds = (("wait_ms", 0, wire.WAIT_MS_MAX), causes)
    plans.reject_if(plans.range_error(operation, bounds))
    return convert_struct(c.Decline, operation, caller, task=operation.task[:NAME_MAX])


class DeclineLog:
    """Logs the first call of each task that a worker declines, so that `raftmq dev` shows it."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._logged: set[tuple[str, str]] = set()

    def add(self, caller: plans.Caller, command: c.Decline) -> None:
        if (key := (caller.vhost, command.task)) in self._logged:
            return
        if len(self._logged) >= LOGGED_MAX:
            return
        self._logged.add(key)
        is_unknown = command.cause == wire.WaitCause.UNREGISTERED
        why = "has not registered it" if is_unknown else "does not accept its arguments"
        self._cluster.log(
            f"a worker returned task {excerpt(command.task, 200)} to its queue, because it {why}; "
            "if the task is new or has changed, restart the worker"
        )


def plan_pause(cluster: Cluster, caller: plans.Caller, operation: wire.PauseTask) -> plans.Plan:
    """Return the plan for pausing or resuming a task name."""
    if not operation.name:
        plans.reject_if("the task name must not be empty")
    if operation.paused and operation.rate:
        plans.reject_if("a rate applies only to resuming")
    rate = rate_of(canonical_rate(operation.rate)) if operation.rate else None
    if isinstance(rate, str):
        raise plans.OperationRefused(Code.INVALID_ARGUMENT, f"rate {rate}")
    session = cluster.registry.get(caller.session)
    by = "" if session is None or session.user in (GUEST, NODE) else session.user
    command = convert_struct(c.TaskPause, operation, caller, rate=rate, by=by)
    return [plans.Send(plans.TOPOLOGY, c.encode(command))]


def with_paused_task(
    paused: dict[str, wire.PausedTask], options: dict[str, Any] | None, payload: bytes
) -> dict[str, Any] | None:
    """Return a message's options, with its task name added if that name is paused."""
    for name in find_task_names(payload, paused):
        if paused[name].rate is None:
            return {**(options or {}), wire.TASK_LOGGED: name}
    return options
