"""Health checks for tasks that queues have set aside, and their summary by task name."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlencode

import msgspec

from broker.health.rules import UNCONSUMED_S, WARNING, CheckInput, CheckResults, Scope, rule
from broker.health.text import is_or_are
from broker.text.formatting import count_text, timestamp_text
from broker.wire.set_aside import (
    ARGUMENTS,
    PAUSED,
    RESUMING,
    UNREGISTERED,
    PausedTask,
    SetAsideCount,
)
from broker.wire.status import QueueStatus

WARNINGS_MAX: Final = 5
"""Maximum number of task names that each check reports. The remaining names share one warning."""

_CALLS: Final = 'max by (job, vhost, queue, task) (raftmq_set_aside_tasks{{state="{}"}})'
_RUNBOOK: Final = "operations/runbook.md#tasks-are-set-aside"


class WaitingTask(msgspec.Struct, frozen=True, kw_only=True):
    """The calls of one task name that are set aside in one state."""

    vhost: str
    task: str
    state: str  #: paused, resuming, routing, unregistered or arguments
    count: int
    queues: list[str]
    fails_ms: int | None = None  #: when the first call fails; null if its queue has no worker
    rate: str = ""  #: while resuming, the rate per queue
    since_ms: int | None = None  #: when the name was paused or resumed
    by: str = ""  #: the user who did that; "" if security is off


def waiting_tasks(queues: Iterable[QueueStatus], pauses: Iterable[PausedTask]) -> list[WaitingTask]:
    """Combine the counts of all queues by task name and state, largest first.

    A paused name is listed even without calls. A resumed name is listed only while it has a
    backlog, because its record outlasts the backlog.
    """
    records = {(e.vhost, e.name, PAUSED if e.rate is None else RESUMING): e for e in pauses}
    parts: dict[tuple[str, str, str], list[tuple[QueueStatus, SetAsideCount]]] = defaultdict(list)
    parts |= {key: [] for key, record in records.items() if record.rate is None}
    for queue in queues:
        for each in queue.set_aside:
            parts[queue.vhost, each.task, each.state].append((queue, each))
    found = []
    for (vhost, task, state), counts in sorted(parts.items()):
        record = records.get((vhost, task, state))
        deadlines = [each.fails_ms for queue, each in counts if each.fails_ms and queue.consumers]
        found.append(
            WaitingTask(
                vhost=vhost,
                task=task,
                state=state,
                count=sum(each.count for _, each in counts),
                queues=sorted(queue.name for queue, _ in counts),
                fails_ms=min(deadlines, default=None),
                rate=str(record.rate or "") if record else "",
                since_ms=record.since_ms if record else None,
                by=record.by if record else "",
            )
        )
    return sorted(found, key=lambda each: -each.count)


@rule(
    _RUNBOOK,
    "Deploy workers that have the task, or run `raftmq task discard NAME`.",
    "RaftMQTaskUnregistered",
    _CALLS.format(UNREGISTERED),
    "> 0",
    "Calls of {{ $labels.task }} are waiting because no worker has registered this task.",
    scope=Scope.TASK,
)
def _check_unregistered(seen: CheckInput) -> CheckResults:
    return _warn_declined(seen, UNREGISTERED, "no worker has registered this task")


@rule(
    _RUNBOOK,
    "Deploy workers whose version of the task fits the calls, or run `raftmq task discard NAME`.",
    "RaftMQTaskArgumentsRejected",
    _CALLS.format(ARGUMENTS),
    "> 0",
    "Calls of {{ $labels.task }} are waiting because no worker accepts their arguments.",
    scope=Scope.TASK,
)
def _check_arguments(seen: CheckInput) -> CheckResults:
    return _warn_declined(seen, ARGUMENTS, "no worker accepts the arguments")


@rule(
    _RUNBOOK,
    "Resume the task with `raftmq task resume`.",
    "RaftMQPausedTaskWaits",
    _CALLS.format(PAUSED),
    "> 0",
    "Calls of {{ $labels.task }} are waiting because this task is paused.",
    lasts="1h",
    scope=Scope.TASK,
)
def _check_paused(seen: CheckInput) -> CheckResults:
    now_ms = max((shard.now_ms for shard in seen.tasks.values()), default=0)
    found = [
        each
        for each in _in_state(seen, PAUSED)
        if each.since_ms and not 0 < now_ms <= each.since_ms + UNCONSUMED_S * 1000
    ]
    most = len(found) if seen.for_webhook else WARNINGS_MAX
    for each in found[:most]:
        since = timestamp_text(each.since_ms or 0) + (f" by {each.by}" if each.by else "")
        text = f"{_waiting_text(each)}; this task has been paused since {since}."
        yield WARNING, text, _link(each), {"vhost": each.vhost, "task": each.task}
    yield from _warn_rest(found[most:], "paused")


def _warn_declined(seen: CheckInput, state: str, reason: str) -> CheckResults:
    found = _in_state(seen, state)
    most = len(found) if seen.for_webhook else WARNINGS_MAX
    for each in found[:most]:
        text = f"{_waiting_text(each)}; {reason}."
        if each.fails_ms:
            subject = "It" if each.count == 1 else "The first"
            text += f" {subject} will fail at {timestamp_text(each.fails_ms)}."
        yield WARNING, text, _link(each), {"vhost": each.vhost, "task": each.task}
    yield from _warn_rest(found[most:], "waiting for a suitable worker")


def _warn_rest(rest: list[WaitingTask], state: str) -> CheckResults:
    if rest:
        names = count_text(len(rest), "more task name")
        text = f"{names} {is_or_are(names)} {state}; see `raftmq task paused`."
        yield WARNING, text, _link(rest[0])


def _in_state(seen: CheckInput, state: str) -> list[WaitingTask]:
    every = waiting_tasks(seen.status.queues, seen.status.paused_tasks)
    return [
        each
        for each in every
        if each.state == state and each.count and seen.includes(each.vhost, each.task)
    ]


def _waiting_text(each: WaitingTask) -> str:
    count = count_text(each.count, f"{each.task} task")
    where = f" in virtual host '{each.vhost}'" if each.vhost != "/" else ""
    return f"{count} {is_or_are(count)} waiting{where}"


def _link(each: WaitingTask) -> str:
    return f"/paused?{urlencode({'vhost': each.vhost})}"
