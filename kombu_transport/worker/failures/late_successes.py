"""Removes a task from `celery.lost` if the worker that was cut off has finished it after all.

That worker cannot settle the message, and may learn only afterward that its session has ended. So
after each reconnection, it checks its last runs and those that are still active. If it is killed
before that, its replacement finds the stored results and the recorded runs when it starts.

If a chord has counted the loss as a failure, the task stays kept until its part has ended and has
repaired the chord.
"""

import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from celery import states
from celery.app.task import Context
from celery.bootsteps import RUN
from kombu import serialization
from kombu.compression import decompress

from broker.client import Client, Content, TaskFilter, TaskRun
from broker.client.queues.messages import Found
from broker.errors import NotFound, RaftMQError
from broker.tasks.model.status import (
    CALL_FIELD,
    RETURNED_FIELD,
    RUN_FIELD,
    SLACK_MS,
    result_time_ms,
)
from broker.tasks.selection import Selection, messages_in
from broker.wire.queues import LOST_TASKS, MessageView
from broker.wire.task_ends import decode_end
from kombu_transport.message import Message
from kombu_transport.publishing.broker_requests import kept_copies, may_finish_late, original_id
from kombu_transport.runtime.client import borrow_client
from kombu_transport.runtime.run_states import Phase
from kombu_transport.runtime.thread_state import renewed_connections
from kombu_transport.worker.canvas.django_chords import reading_primary
from kombu_transport.worker.canvas.late_parts import LostRun, repair_chords
from kombu_transport.worker.delayed_calls import DelayedCalls
from kombu_transport.worker.outcome.facts import CONTINUED
from kombu_transport.worker.outcome.late_runs import FINISHED_LATE, remove_kept
from kombu_transport.worker.outcome.unsent_steps import abilities_of
from kombu_transport.worker.step_keys import call_of_kept
lazy from broker.tasks.repair.kept import read_contents

logger = logging.getLogger(__name__)

RUNS_CHECKED: Final = 1000
"""Number of recent runs that are checked, in addition to one for each slot of the pool.

A worker that is cut off can only finish the tasks that it has already received.
"""
CHECK_AFTER_S: Final = (0, 2, 10, 60)
"""When a run is looked up, because another worker may be just about to keep it."""
CHECK_AFTER_START_S: Final = (1, 10, 60)
SEARCH_US_MAX: Final = 200_000
"""Estimated time of the longest history search that a starting worker makes."""
TICK_S: Final = 1.0
POLL_MAX_S: Final = 10.0
FOLLOW_S: Final = 86_400.0
"""Time for which a worker waits for a late part of a chord. After that, its task stays kept."""

_checks: Final = DelayedCalls("raftmq-late-successes")
_followed: Final[set[tuple[str, int, bool]]] = set()  #: the calls of `repair_later` in progress


class _Run(NamedTuple):
    task_id: str
    message_id: int
    record: bytes
    is_adopted: bool = False  #: it has settled its redelivery, which records it


def check_after_reconnection(lifecycle: Any, active: Iterable[Any]) -> None:
    """Look for the runs of the previous session in `celery.lost`, in the background."""
    app, count = lifecycle.consumer.app, RUNS_CHECKED + (lifecycle.consumer.pool.limit or 0)
    messages = [each.message for each in active if isinstance(each.message, Message)]
    recent = tuple(lifecycle.recent_runs)[-count:]
    _check_repeatedly(app, [_Run(id, run.message_id, record) for run, _, id, record in recent])
    _check_when_ended(app, [each for each in messages if each.has_begun])


def _check_when_ended(app: Any, messages: list[Message]) -> None:
    left, ended = [], []
    for each in messages:
        if each.run_state.is_active or each.run_state.phase is Phase.REPORTING:
            left.append(each)
        else:  # even if it is adopted, because an interrupted finalizer may have kept it
            id, record = each.run_id.message_id, each.delivery.end
            ended.append(_Run(each.headers["id"], id, record, each.is_connected))
    _check_repeatedly(app, ended)
    if left:
        _checks.add(TICK_S, lambda: _check_when_ended(app, left))


def check_after_start(consumer: Any) -> None:
    """Look up the results of the first `RUNS_CHECKED` kept tasks, in the background."""

    def check() -> None:
        if consumer.blueprint.state == RUN:  # an embedded worker's process outlives it
            _check(consumer.app, partial(_remove_succeeded, consumer.app))

    for delay_s in CHECK_AFTER_START_S:
        _checks.add(delay_s, check)


def remove_once_kept(request: Any) -> None:
    """Remove a task whose run has succeeded too late to continue, even if it is not kept yet."""
    _repeat_check(request.app, partial(remove_kept, request.id, request.message.run_id.message_id))


def _check_repeatedly(app: Any, runs: list[_Run]) -> None:
    if runs:
        _repeat_check(app, partial(_remove_finished, app, runs, set()))


def _repeat_check(app: Any, act: Callable[[Client], None]) -> None:
    for delay_s in CHECK_AFTER_S:
        _checks.add(delay_s, partial(_check, app, act))


def _check(app: Any, act: Callable[[Client], None]) -> None:
    def act_if_any_is_kept() -> None:
        with borrow_client(app) as client, suppress(NotFound):
            if client.declare_queue(LOST_TASKS, passive=True).messages:
                act(client)

    _attempt(app, act_if_any_is_kept)


def _attempt(app: Any, step: Callable[[], bool | None]) -> bool | None:
    try:
        app.set_current()
        with renewed_connections(reuse=False):
            return step()
    except Exception as error:  # noqa: BLE001  from the broker or any result backend
        logger.warning("Cannot check for finished tasks in %s: %s", LOST_TASKS, error)
        return False


def _remove_succeeded(app: Any, client: Client) -> None:
    first = islice(messages_in(client, Selection(LOST_TASKS)), RUNS_CHECKED)
    messages = [each for each in first if may_finish_late(each) and each.task in app.tasks]
    recorded = _recorded_late_successes(client, messages)
    for kept in messages:
        task = app.tasks[kept.task]
        if kept.id in recorded or _has_stored_success(task, client, kept):
            _attempt(app, partial(_remove_after_repair, task, client, kept))


def _recorded_late_successes(client: Client, messages: list[MessageView]) -> set[int]:
    """Return the IDs of the messages whose only runs are a loss and its late success."""
    from broker.tasks.repair import failed_runs, kept

    found = set()
    runs = [failed_runs.FailedRun.from_kept(each) for each in kept.kept_tasks(messages)]
    # The history can be unavailable, and the worker's role may not allow these reads.
    with suppress(RaftMQError, failed_runs.OverBudget):
        _, succeeded = failed_runs.latest_final_runs(client, runs, budget_us=SEARCH_US_MAX)
        for run in (each for each in runs if succeeded.get(each.task_id, 0) > each.ended_ms):
            page = client.tasks.history(TaskFilter(task_id=run.task_id), check_gap=False)
            if run.kept and page.next is None and _has_finished_late(page.runs, run.ended_ms):
                found.add(run.kept.id)
    return found


def _has_finished_late(runs: list[TaskRun], kept_ms: int) -> bool:
    """Other calls can have the same ID, so the loss must be the one that was kept at that time."""
    if [each.state for each in runs] != ["success", "lost"]:
        return False
    success, loss = runs
    is_kept_run = loss.sent_ms is not None and loss.sent_ms <= kept_ms > loss.ended_ms - SLACK_MS
    is_same_run = success.sent_ms == loss.sent_ms and loss.worker in ("", success.worker)
    return is_kept_run and is_same_run and success.message != FINISHED_LATE


def _has_stored_success(task: Any, client: Client, kept: MessageView) -> bool:
    if not abilities_of(task.backend).is_readable:
        return False
    meta = reading_primary(task.backend).get_task_meta(kept.task_id, cache=False)
    return meta["status"] == states.SUCCESS and _is_late_success(client, meta, kept)


def _is_late_success(client: Client, meta: dict[str, Any], kept: MessageView) -> bool:
    """Return whether a success is that of the lost message, or of one that continues it."""
    if run := meta.get(RUN_FIELD):
        sent_ms, message_id, *_ = run
        is_own = message_id == original_id(kept)
        is_sent_late = sent_ms + SLACK_MS >= kept.published_ms
        is_continuation = is_sent_late and meta.get(CALL_FIELD) == call_of_kept(kept)
        return RETURNED_FIELD in meta and (is_own or is_continuation)
    is_later = (result_time_ms(meta, time.time()) or 0) + SLACK_MS >= kept.published_ms
    return is_later and not _may_have_other_call(client, kept)


def _may_have_other_call(client: Client, kept: MessageView) -> bool:
    """Return whether the history has another loss with its ID, or a later run that is no retry."""
    runs = client.tasks.history(TaskFilter(task_id=kept.task_id), check_gap=False).runs
    losses = [run for run in runs if run.state == "lost"]
    return len(losses) > 1 or any(
        run.retries <= lost.retries and (run.sent_ms or 0) > (lost.sent_ms or 0)
        for lost in losses
        for run in runs
    )


def _remove_finished(app: Any, runs: list[_Run], recorded: set[_Run], client: Client) -> None:
    places = client.find_tasks(run.task_id for run in runs)
    for run in runs:
        is_kept = any(each.queue == LOST_TASKS for each in places[run.task_id])
        end = decode_end(run.record) if is_kept and run.record else None
        if end is None or end.state not in CONTINUED or end.message == FINISHED_LATE:
            continue
        for kept in kept_copies(client, run.task_id, run.message_id):
            # First, so that bulk retries skip a task that stays kept.
            if not (run.is_adopted or run in recorded):
                client.tasks.record(kept.deaths[0]["queue"], end, message=run.message_id)
                recorded.add(run)
            _attempt(app, partial(_remove_after_repair, app.tasks[kept.task], client, kept))


def _remove_after_repair(task: Any, client: Client, kept: MessageView) -> None:
    """Remove a task whose run has continued, as soon as no chord needs its late result."""

    def remove(client: Client) -> None:
        if client.remove_messages(LOST_TASKS, [kept.id]):
            logger.info("Task %s has finished after all, so it is no longer kept", kept.task_id)

    message_id = original_id(kept)
    for _, content in read_contents(client, [Found(LOST_TASKS, kept.id, kept.state)]):
        run = LostRun(task.backend, _context_of(task.app, content), message_id, kept.published_ms)
        if repair_chords(run):
            remove(client)
        else:
            repair_later(run, then=partial(_check, task.app, remove))


def _context_of(app: Any, content: Content) -> Context:
    body, properties = content.body, content.properties
    if compression := content.headers.get("compression"):
        body = decompress(body, compression)
    accept = serialization.prepare_accept_content(app.conf.accept_content)
    kind, encoding = properties.get("content_type"), properties.get("content_encoding")
    _, _, links = serialization.loads(body, kind, encoding, accept=accept)
    return Context(content.headers, **links or {})


def repair_later(run: LostRun, then: Callable[[], object] | None = None) -> None:
    """Wait in the background until a run's parts have repaired their chords, and call `then`."""
    key = run.context.id, run.message_id, then is None

    def poll(waited_s: float) -> None:
        is_repaired = _attempt(run.backend.app, partial(repair_chords, run))
        if is_repaired and then is not None:
            then()
        if is_repaired or waited_s >= FOLLOW_S:
            _followed.discard(key)
        else:
            delay_s = min(waited_s, POLL_MAX_S)
            _checks.add(delay_s, partial(poll, waited_s + delay_s))

    if key not in _followed:
        _followed.add(key)
        _checks.add(TICK_S, partial(poll, TICK_S))
