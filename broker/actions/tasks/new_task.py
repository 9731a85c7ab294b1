"""Builds the message of a Celery task from its name and arguments, or from a stored result."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta, timezone
from time import time
from typing import Annotated, Any, Final, NamedTuple
from uuid import uuid4

import msgspec
from msgspec import Meta

from broker.actions.fields import Name, Priority, Seconds
from broker.actions.shell_words import command_line
from broker.actions.tasks.show import TaskResult
from broker.client import Content
from broker.errors import Code, ConfigError, Refused
from broker.metadata.topics import matches, words_of
from broker.protocol import task_key
from broker.wire.task_json import encode_task_json

QUEUE: Final = "celery"
ETA_LEAD_MS: Final = 5000
"""A worker gets a task this long before its ETA, and waits for the rest. Tasks from Celery have the
same lead."""
SHOWN: Final = 1024
"""Maximum length of the arguments in the logs of workers, in characters."""
ENDED: Final = ("SUCCESS", "FAILURE", "REVOKED", "REJECTED", "IGNORED")

EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)

TaskId = Annotated[str, Meta(max_length=255)]


class NewTask(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A task to run. The fields have the names of Celery's `apply_async`."""

    task: Annotated[str, Meta(min_length=1, max_length=255)]  #: name, for example `shop.tasks.pay`
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    queue: Annotated[str, Meta(min_length=1, max_length=255)] = QUEUE
    priority: Priority = 0  #: 9 is the highest
    countdown: Seconds = 0.0  #: seconds until the task runs
    eta: Annotated[datetime, Meta(tz=True)] | None = None
    """When the task runs, for example 2030-01-31T08:00:00Z. Use either this or `countdown`."""
    expires: Seconds | None = None  #: seconds after which no worker starts the task
    task_id: TaskId = ""  #: "": the node creates one
    deduplication_id: Name = ""
    """If a request is repeated with the same id, the queue drops the second task."""
    vhost: Name = "/"


class TaskTarget(NamedTuple):
    """The exchange and the routing key for a task's message."""

    exchange: str
    routing_key: str


def message_of(body: NewTask, origin: str) -> tuple[str, Content, dict[str, Any]]:
    """Return a task's id, its message as Celery's workers read it, and the options to publish it.

    origin: the sender, as workers and Flower show it.
    """
    task_id = body.task_id or str(uuid4())
    now_ms = int(time() * 1000)
    due_ms = _due_ms(body, now_ms)
    options: dict[str, Any] = {"key": task_key(task_id)}
    hold_ms = 0 if due_ms is None else max(0, due_ms - ETA_LEAD_MS - now_ms)
    if hold_ms:
        options["not_before_ms"] = now_ms + hold_ms
    if body.expires is not None:
        # Workers also get expired tasks, because they must store the result REVOKED for programs
        # that wait for it.
        options["dead_ttl_ms"] = max(0, int(body.expires * 1000) - hold_ms)
    if body.deduplication_id:
        options["dedup_id"] = body.deduplication_id
    ends_ms = None if body.expires is None else now_ms + int(body.expires * 1000)
    headers = {
        "lang": "py",
        "task": body.task,
        "id": task_id,
        "root_id": task_id,
        "parent_id": None,
        "group": None,
        "eta": _iso(due_ms),
        "expires": _iso(ends_ms),
        "retries": 0,
        "timelimit": [None, None],
        "argsrepr": _repr(body.args),
        "kwargsrepr": _repr(body.kwargs),
        "origin": origin,
    }
    properties = {
        "content_type": "application/json",
        "content_encoding": "utf-8",
        "delivery_mode": 2,
        "priority": body.priority,
        "correlation_id": task_id,
    }
    links = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}
    payload = encode_task_json([body.args, body.kwargs, links])
    return task_id, Content(properties, headers, payload), options


def target_of(result: TaskResult | None, queue: str) -> TaskTarget | None:
    """Return where to send a task again: to this queue, or to where the task was sent before.

    None: the result does not have the exchange; see `queue_for`.
    """
    if queue:
        return TaskTarget("", queue)
    if result is None or result.exchange is None:
        return None
    return TaskTarget(result.exchange, result.queue or "")


def queue_for(
    key: str,
    kinds: Mapping[str, str],
    bindings: Iterable[Mapping[str, Any]],
    *,
    has_queue: bool,
) -> str:
    """Return the only queue that can have had a task with this routing key.

    Raise `Refused` if there is no such queue or more than one, so that the task does not go to a
    wrong queue.

    kinds: the type of each exchange, by name. has_queue: whether a queue has the key as its name.
    """
    found = {key} if has_queue else set()
    words = words_of(key)
    for each in bindings:
        bound, kind = each["routing_key"], kinds.get(each["exchange"])
        if each["queue"] and (
            (kind == "direct" and bound == key)
            or (kind == "topic" and matches(words_of(bound), words))
        ):
            found.add(each["queue"])
    if len(found) == 1:
        return found.pop()
    which = f"leads to {' or '.join(sorted(found))}" if found else "leads to no queue"
    text = f"queue: name the queue, because the task's routing key '{key}' {which}"
    raise Refused(text, Code.PRECONDITION_FAILED)


def again_of(id: str, result: TaskResult | None) -> NewTask:
    """Return a new task like a finished one. Raise `Refused` if its result lacks the name or the
    arguments."""
    if result is None:
        raise Refused(f"there is no readable result of task '{id}'", Code.NOT_FOUND)
    if result.status not in ENDED:
        text = f"task '{id}' is not finished: its state is {result.status}"
        raise Refused(text, Code.PRECONDITION_FAILED)
    if result.raftmq_unsent:  # its arguments lack the result of the task before it
        text = (
            f"task '{id}' was never sent, because an earlier task did not succeed. Retry that task "
            f"instead: `{command_line('task show', id)}` shows it"
        )
        raise Refused(text, Code.PRECONDITION_FAILED)
    if not result.name or not isinstance(result.args, list) or not isinstance(result.kwargs, dict):
        text = (
            f"the result of task '{id}' has no name and arguments. It needs result_extended=True "
            "and JSON as the serializer, and a large task that was removed from its queue never "
            "keeps its arguments"
        )
        raise Refused(text, Code.PRECONDITION_FAILED)
    priority = min(max(result.priority or 0, 0), 9)
    return NewTask(
        result.name, result.args, result.kwargs, result.queue or QUEUE, priority=priority
    )


def _due_ms(body: NewTask, now_ms: int) -> int | None:
    if body.eta is None:
        return now_ms + int(body.countdown * 1000) if body.countdown else None
    if body.countdown:
        raise ConfigError("eta, countdown: send only one of them")
    return (body.eta - EPOCH) // timedelta(milliseconds=1)


def _iso(unix_ms: int | None) -> str | None:
    if unix_ms is None:
        return None
    return (EPOCH + timedelta(milliseconds=unix_ms)).isoformat()


def _repr(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}..."
