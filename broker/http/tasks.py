"""Sends Celery tasks by name over HTTP, for programs that are not in Python, and shows their state.

POST /tasks --> its message waits --> a worker runs it --> its result, if the application has
                                                           the result backend raftmq://
GET /tasks/{id}  its messages, its result, and its runs from the history
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta, timezone
from time import time
from typing import Annotated, Any, Final, NamedTuple
from uuid import uuid4

import msgspec
from msgspec import Meta

from broker.actions.progress import searching
from broker.actions.tasks import RESULT_KEY
from broker.client import Client, Content, TaskRun
from broker.client.tasks.past import lost_with, past_of
from broker.errors import AccessRefused, Code, NotFound, Refused
from broker.http.answers import BadRequest
from broker.http.new_messages import Name, Priority, Seconds, asked, published
from broker.http.page_clients import PageClient
from broker.metadata.topics import matches, words_of
from broker.protocol import Browse, FindTasks, task_key
from broker.wire.plain_values import map_strings
from broker.wire.queues import MessageView, PageView
from broker.wire.redaction import redact
from broker.wire.results import GetResults
from broker.wire.task_ends import EndState, end_of
from broker.wire.task_json import UNREADABLE, decode_task_json, encode_task_json

QUEUE: Final = "celery"
ETA_LEAD_MS: Final = 5000
"""A worker gets a task this long before its ETA, and waits for the rest. Tasks from Celery have the
same lead."""
SHOWN: Final = 1024
"""Maximum length of the arguments in the logs of workers, in characters."""
SEARCHES_MAX: Final = 2
"""Searches for single tasks in the history that run at the same time. Others wait."""
ENDED: Final = ("SUCCESS", "FAILURE", "REVOKED", "REJECTED", "IGNORED")
RAISED: Final = ("FAILURE", "RETRY", "REVOKED")
"""The states in which Celery stores an exception as the result."""

STATES: Final = {
    "checked_out": "CHECKED_OUT",
    "ready": "QUEUED",
    "departing": "QUEUED",
    "scheduled": "SCHEDULED",
    "parked": "DEAD",
}
"""The state of a task by the state of its message. If a task has several messages, the first state
in this order counts."""

EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)
ONE_TIME: Final = "Send eta, countdown or none of them."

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


class SentTask(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task that is in its queue."""

    task_id: str
    already: bool = False  #: of a task that runs again: it was sent before, and not once more


class TaskPlace(msgspec.Struct, frozen=True):
    """A message of a task."""

    queue: str
    id: int
    state: str


class TaskResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a task in the result backend. Null: not known.

    Celery stores the fields from `name` on only with the setting `result_extended`.
    """

    status: str  #: SUCCESS, FAILURE, STARTED, RETRY, REVOKED, ...
    result: Any = None  #: of a failure: exc_type, exc_message, exc_module
    traceback: str | None = None
    date_done: str | None = None
    name: str | None = None
    args: Any = None
    kwargs: Any = None
    worker: str | None = None
    retries: int | None = None
    queue: str | None = None  #: the routing key of the task's message
    exchange: str | None = None  #: the exchange of its message; null: stored by an older version
    priority: int | None = None
    argsrepr: str | None = None  #: `args` as lists show them; null: stored by an older version
    kwargsrepr: str | None = None  #: the same for `kwargs`


class TaskTarget(NamedTuple):
    """The exchange and the routing key for a task's message."""

    exchange: str
    routing_key: str


class TaskLoss(msgspec.Struct, frozen=True):
    """The worker with which a task was lost."""

    worker: str  #: "": not known
    at_ms: int  #: when the worker went away, or else when the task was ended


class TaskView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a task, its messages, its result and its runs."""

    task_id: str
    found: list[TaskPlace]  #: its messages
    state: str
    """The state in the result or the history, or QUEUED, SCHEDULED, CHECKED_OUT, LOST, DEAD,
    UNKNOWN."""
    worker: str = ""  #: the worker that has the task, or had it last
    since_ms: int | None = None  #: when that worker received the task
    due_ms: int | None = None  #: when a scheduled task runs
    result: TaskResult | None = None  #: null: there is no result, or the user may not see it
    task: str = ""  #: its name, from its message or the history
    arguments: str = ""  #: from there too, as Celery's `argsrepr` and `kwargsrepr` give them
    runs: list[TaskRun] = []  #: from the history, the newest first; for the role app
    lost: TaskLoss | None = None  #: null: it was not lost with a worker
    again_id: str = ""  #: the task that was sent in its place after it failed


async def send(client: PageClient, body: NewTask) -> SentTask:
    """Send a Celery task.

    When the answer arrives, a majority of the nodes has the task on disk.
    """
    task_id, content, options = message_of(body, "http")
    await published(client, content, "", body.queue, body.priority, options)
    return SentTask(task_id)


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
    if not result.name or not isinstance(result.args, list) or not isinstance(result.kwargs, dict):
        text = (
            f"the result of task '{id}' has no name and arguments: set result_extended=True in "
            "the Celery application, and use JSON as its serializer"
        )
        raise Refused(text, Code.PRECONDITION_FAILED)
    priority = min(max(result.priority or 0, 0), 9)
    return NewTask(
        result.name, result.args, result.kwargs, result.queue or QUEUE, priority=priority
    )


class TaskPages:
    """Answers about single tasks."""

    def __init__(self, worker: Callable[[int], str]) -> None:
        """worker: returns the name of the Celery worker with a session. It runs in a thread."""
        self._worker = worker
        self._searches = asyncio.Semaphore(SEARCHES_MAX)

    async def show(self, client: PageClient, id: str) -> TaskView:
        """The state of a Celery task, its messages, its result and its runs."""
        found = [TaskPlace(*row[1:]) for row in await asked(client, lambda s: FindTasks(s, (id,)))]
        found.sort(key=lambda place: list(STATES).index(place.state))
        seen = await _message(client, found[0]) if found else None
        # Read the result last: if the task has finished meanwhile, its result is there.
        result = await _result(client, id)
        holder, worker = seen.holder if seen is not None else None, ""
        if holder is not None:
            worker = await asyncio.to_thread(self._worker, holder.session)
        view = view_of(id, found, seen, result, worker)
        if is_first_attempt(view, seen):
            return view
        async with self._searches:
            return await asyncio.to_thread(with_past, client, view, seen)


def is_first_attempt(view: TaskView, seen: MessageView | None) -> bool:
    """Whether a task waits or runs for the first time, so that the history has nothing of it."""
    if seen is None or seen.lost or seen.deaths or seen.headers.get("retries"):
        return False
    return seen.deliveries <= (seen.holder is not None) and view.state not in ENDED


def with_past(client: Client, view: TaskView, seen: MessageView | None) -> TaskView:
    """Add what the history and the gone workers say of a task. seen: its first message."""
    past = past_of(client, view.task_id, searching)
    state, last, lost = view.state, past.last, None
    if last is not None and not view.found and state not in ENDED:
        state = last.state.upper() if past.end is not None or state == "UNKNOWN" else state
    if view.found and state not in ENDED and (seen is None or seen.lost):
        gone = lost_with(client, [(place.queue, place.id) for place in view.found])
        lost = None if gone is None else TaskLoss(gone.worker, gone.at_ms)
        state = "LOST" if lost is not None or seen is not None else state
    elif last is not None and last.state == "lost" and state != "SUCCESS":
        gone = lost_with(client, task_id=view.task_id)
        lost = TaskLoss(last.worker, last.ended_ms if gone is None else gone.at_ms)
    worker = (lost and lost.worker) or view.worker or (last and last.worker) or ""
    if last is not None and seen is None:
        view = msgspec.structs.replace(view, task=last.task, arguments=last.arguments)
    return msgspec.structs.replace(
        view, state=state, worker=worker, runs=list(past.runs), lost=lost, again_id=past.again_id
    )


def view_of(
    id: str,
    found: list[TaskPlace],
    seen: MessageView | None,
    result: TaskResult | None,
    worker: str = "",
) -> TaskView:
    """Combine the messages and the result of a task.

    found: its messages, sorted by `STATES`. seen: the first of them. worker: the name of the worker
    that has it; "" if not known.
    """
    state = STATES[found[0].state] if found else "UNKNOWN"
    if result is not None and (result.status in ENDED or state in ("UNKNOWN", "CHECKED_OUT")):
        state = result.status
    holder = seen.holder if seen is not None else None
    if holder is not None:
        worker = worker or f"{holder.host}:{holder.pid}"
    elif result is not None:
        worker = result.worker or ""
    return TaskView(
        task_id=id,
        found=found,
        state=state,
        worker=worker,
        since_ms=holder.since_ms if holder is not None else None,
        due_ms=seen.due_ms if seen is not None else None,
        result=result,
        task="" if seen is None else seen.task,
        arguments="" if seen is None else end_of(seen.headers, EndState.RETRY, 0).arguments,
    )


async def _message(client: PageClient, place: TaskPlace) -> MessageView | None:
    try:
        page = await asked(client, lambda seq: Browse(seq, place.queue, ids=(place.id,), preview=0))
    except (AccessRefused, NotFound):  # the user may not see messages, or the queue is gone
        return None
    messages = msgspec.convert(page, PageView).messages
    return messages[0] if messages else None


async def _result(client: PageClient, id: str) -> TaskResult | None:
    """Return the result of a task; None if there is none, or if it is not JSON."""
    try:
        (data,) = await asked(client, lambda seq: GetResults(seq, (f"{RESULT_KEY}{id}",)))
    except AccessRefused:
        return None
    return result_of(data)


def result_of(data: bytes | None, *, exact: bool = False) -> TaskResult | None:
    """Decode a task's result from the result store, with its error redacted.

    exact: see `decode_task_json`.
    """
    try:
        return _redacted(decode_task_json(data, TaskResult, exact=exact)) if data else None
    except UNREADABLE:
        return TaskResult(status="UNREADABLE")


def _redacted(result: TaskResult) -> TaskResult:
    if result.status not in RAISED:
        return result
    traceback = result.traceback and redact(result.traceback)
    error = map_strings(redact, result.result)
    return msgspec.structs.replace(result, result=error, traceback=traceback)


def _due_ms(body: NewTask, now_ms: int) -> int | None:
    if body.eta is None:
        return now_ms + int(body.countdown * 1000) if body.countdown else None
    if body.countdown:
        raise BadRequest("eta, countdown: send only one of them")
    return (body.eta - EPOCH) // timedelta(milliseconds=1)


def _iso(unix_ms: int | None) -> str | None:
    if unix_ms is None:
        return None
    return (EPOCH + timedelta(milliseconds=unix_ms)).isoformat()


def _repr(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}..."
