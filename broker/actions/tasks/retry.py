"""Retries a single task by ID, for `raftmq task retry ID` and the HTTP API.

If the task history has a failed run of the task, or its message is kept, that run is retried at
most once, as in a bulk retry. Otherwise, or with `force`, every call sends a new task, which is
built from the stored result or message.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple
from uuid import uuid4

import msgspec

from broker.actions.fields import Name
from broker.actions.shell_words import command_line
from broker.actions.tasks.new_task import (
    TaskTarget,
    build_task_message,
    queue_for,
    retry_target,
    task_from_result,
)
from broker.actions.tasks.retry_as_text import awaiting_worker_lines
from broker.client import Content, TaskFilter, TaskRun
from broker.client.queues.messages import Found
from broker.errors import NotFound, PreconditionFailed, Refused
from broker.protocol import task_key
from broker.tasks.cancellations import canceled_among
from broker.tasks.lookup.details import TaskResult, result_of
from broker.tasks.lookup.history import TaskHistory, has_failed, read_task_history
from broker.tasks.model.chord_keys import RETRIED_S, retried_key
from broker.tasks.model.labels import label_of
from broker.tasks.model.links import UNKNOWN_LINKS
from broker.tasks.model.progress import RESUMES
from broker.tasks.model.status import Status
from broker.tasks.repair import retry
from broker.tasks.repair.effect_views import RetryEffects
from broker.tasks.repair.failed_runs import FailedRun, read_kept_details
from broker.tasks.repair.kept import find_kept, is_kept, note_id, queues_of_unkept, read_contents
from broker.tasks.repair.retry import NewMessage, Selection, Verdict
from broker.tasks.repair.retry_effects import EffectReader
from broker.tasks.repair.retry_message import build_retry_message, decode_kept_message, retry_id
from broker.tasks.search_progress import report_search_progress
from broker.tasks.workflow.traces import body_of
from broker.text.secret_arguments import NOT_KEPT
from broker.wire.cancellations import CANCELED_TEXT
from broker.wire.keys import KEY
from broker.wire.plain_values import escape_surrogates
from broker.wire.queues import LOST_OUTCOME, PREVIEW_MAX
from broker.wire.task_ends import KEPT_BYTES_MAX, RESULT_KEY, RETRIABLE, is_failed_body
lazy from broker.client import Client

FORCE: Final = "use force to retry it anyway"
NOT_SHOWN: Final = "(...)"
"""Displayed instead of the arguments if the original sender may have hidden them."""
_NOT_KEPT: Final = (
    "cannot be retried, because keep_arguments=False applies to it or to a later task in its "
    "workflow, so the history has no arguments; send it again from the application"
)


class Again(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options for retrying a single task."""

    vhost: Name = "/"
    queue: Name = ""  #: destination queue; defaults to the task's original queue
    force: bool = False  #: retry even if already retried or succeeded, or if its chain is lost
    start_over: bool = False  #: run a resumable task from the beginning, not from its checkpoint
    skip_errbacks: bool = True  #: reject the retry if the task's errbacks have run or are unknown
    dry_run: bool = False  #: only report the effects; `task_id` is then empty unless `already`


class RetryOutcome(NamedTuple):
    """The new task that was sent as a retry."""

    task_id: str
    queue: str  #: the queue or routing key
    already: bool = False  #: true if nothing was sent, because the task had already been retried
    effects: RetryEffects | None = None  #: null if there are none


def retry_task(client: Client, id: str, how: Again, origin: str) -> RetryOutcome:
    """Retry a finished task under a new ID. Workers display `origin` as the sender's name."""
    if lines := awaiting_worker_lines(queues_of_unkept(client, [id])):
        raise PreconditionFailed(lines[0])
    past = read_task_history(client, id, report_search_progress)
    if past.end is not None and is_failed_body(past.end.sent_ms, past.end.error):
        raise PreconditionFailed(
            f"task '{id}' is the body of a failed chord and was never sent. With results in "
            "RaftMQ or Redis, retrying the failed parts completes the chord, unless a part was "
            "removed or revoked, or its data was erased. "
            "If no part has failed, send the chord again. "
            f"Run `{command_line('task show', id)}` to see the cause"
        )
    sent = (run for run in past.runs if not is_failed_body(run.sent_ms, run.error))
    failed = next(filter(has_failed, sent), None)
    kept = None if failed is None else _kept_message(client, failed)
    if in_queue := _kept_in_queue(client, id, failed, has_copy=kept is not None):
        run, content = in_queue
        kept, priority = (content, run.priority), run.priority
    elif kept is None and not how.force and (note := _earlier_retry(client, id, past, failed)):
        return RetryOutcome(note.task_id, note.queue, already=True)
    elif failed is None:
        return _from_result(client, id, past, how, origin)
    else:
        content, priority = kept or _rebuilt_message(client, failed, origin)
        run = FailedRun.from_run(failed, has_message=True, content=content)
    if retry.canceled_runs(client, [run]):
        raise _canceled(id)
    queue = how.queue or run.queue
    reader = EffectReader(client)
    found = reader.effects([run.links if kept else UNKNOWN_LINKS])
    effects = None if found == RetryEffects() else found

    def check_errbacks() -> None:
        # A task that is rebuilt from its result has no later steps.
        if how.skip_errbacks and kept and reader.may_follow_errback(run.links):
            lost = f" {LOST_OUTCOME}" if run.is_lost else ""
            raise PreconditionFailed(
                f"the errbacks of task '{id}' {found.errback_status()}, and may have undone its "
                f"workflow.{lost} To retry it anyway, add --no-skip-errbacks "
                "(`skip_errbacks: false` over HTTP)"
            )

    if how.force:
        check_errbacks()
    if how.force and how.dry_run:
        if not retry.has_queue(client, queue):
            raise _no_queue(queue)
        return RetryOutcome("", queue, effects=effects)
    chosen = Selection(TaskFilter())
    if not how.force or any(map(is_kept, client.find_tasks([id])[id])):
        retry.assign_verdicts(client, chosen, [run], queue=queue)
    # Unless force is needed, a kept task takes the path that is safe to repeat.
    if how.force and chosen.verdicts.get(run) is not Verdict.SENT:
        retry.audit_bulk_retry(client, TaskFilter(task_id=id), 1)
        new_id = str(uuid4())
        message = build_retry_message(content, new_id, start_over=how.start_over)
        options = {"key": task_key(new_id)}
        client.publish(message, "", queue, mandatory=True, priority=priority, options=options)
        retry.record_retry(client, run, queue, new_id)
        return RetryOutcome(new_id, queue, effects=effects)
    if not how.dry_run:
        retry.remove_leftovers(client, chosen)
    elif chosen.leftovers:
        return RetryOutcome(run.new_id, queue, already=True)
    if chosen.verdicts[run] is Verdict.SENT:
        check_errbacks()
        if kept is None and not how.force:
            _check_no_steps_lost(client, id, chosen.letters.get(run.task_id, ()))
        if how.dry_run:
            return RetryOutcome("", queue, effects=effects)
        retry.audit_bulk_retry(client, TaskFilter(task_id=id), 1)
        message = build_retry_message(content, run.new_id, start_over=how.start_over)
        new = NewMessage(run, message, priority)
        retry.send_retry_batch(client, chosen, [new], queue)
    outcome = _outcome(client, run, chosen.verdicts[run], queue)
    return outcome if outcome.already else outcome._replace(effects=effects)


def _kept_in_queue(
    client: Client, id: str, failed: TaskRun | None, *, has_copy: bool
) -> tuple[FailedRun, Content] | None:
    """Return a task's run and its kept message, unless the history has a copy of that message."""
    task = next(iter(find_kept(client, [id]).values()), None)
    if task is None:
        return None
    if failed is None or task.is_later_than(failed.ended_ms):
        run = FailedRun.from_kept(task)
    elif has_copy:
        return None
    else:
        run = FailedRun.from_run(failed, has_message=True).with_message(task)
    (run,) = read_kept_details(client, [run])
    return next(((run, content) for _, content in read_contents(client, [task.place])), None)


def _earlier_retry(
    client: Client, id: str, past: TaskHistory, failed: TaskRun | None
) -> retry.Note | None:
    """Return the record of a retry that may have removed the task's only message."""
    if failed is not None:
        return retry.read_retry_note(client, retry_id(failed))
    return None if past.end is not None else retry.read_retry_note(client, note_id(id))


def _canceled(id: str) -> PreconditionFailed:
    return PreconditionFailed(
        f"task '{id}' belongs to a canceled workflow, which cannot be retried; send a new one"
    )


def _no_queue(queue: str) -> NotFound:
    return NotFound(f"there is no queue '{queue}': specify another queue for the task")


def _outcome(client: Client, run: FailedRun, verdict: Verdict, queue: str) -> RetryOutcome:
    if verdict is Verdict.SUCCEEDED:
        raise PreconditionFailed(f"task '{run.task_id}' has succeeded since it failed; {FORCE}")
    if verdict is Verdict.CANCELED:
        raise _canceled(run.task_id)
    if verdict is Verdict.WITHOUT_QUEUE:
        raise _no_queue(queue)
    if verdict is Verdict.UNVERIFIED:
        raise PreconditionFailed(
            f"task '{run.task_id}' may have succeeded since it failed, because later runs have "
            f"been deleted from the history; {FORCE}"
        )
    note = retry.read_retry_note(client, run.new_id)
    if note is None and run.kept and not client.find_tasks([run.full_id])[run.full_id]:
        note = retry.read_retry_note(client, note_id(run.full_id))
    if note is None:
        raise PreconditionFailed(
            f"task '{run.task_id}' has been queued or run again since it failed; {FORCE}"
        )
    return RetryOutcome(note.task_id, note.queue, verdict is Verdict.ALREADY)


def _check_no_steps_lost(client: Client, id: str, letters: Iterable[Found]) -> None:
    """Reject a rebuilt retry if it may delete the only copy of the task's next steps.

    The retry cannot use the dead letter's message, because browsing returns only a preview.
    """
    for letter in letters:
        if (message := client.message(letter.queue, letter.id, preview=PREVIEW_MAX)) is None:
            continue
        _, _, links = body_of(message) or (None, None, None)
        if not isinstance(links, dict) or any(links.values()):
            redrive = command_line("queue redrive", letter.queue, id=str(letter.id))
            raise PreconditionFailed(
                f"the history has no message for task '{id}', so a retry would lose any chain, "
                f"chord or callbacks. Run `{redrive}` to send its complete dead letter, or {FORCE}"
            )


def _kept_message(client: Client, run: TaskRun) -> tuple[Content, int] | None:
    """Return a failed run's message and priority, if the history has them."""
    at_ms = run.ended_ms
    wanted = TaskFilter(task_id=run.task_id, states=RETRIABLE, since_ms=at_ms, until_ms=at_ms + 1)
    for _, kept in client.tasks.kept(wanted):
        if kept is not None and (content := decode_kept_message(kept)) is not None:
            return content, kept.priority
    return None


def _rebuilt_message(client: Client, run: TaskRun, origin: str) -> tuple[Content, int]:
    """Rebuild a failed run's message and priority from its result."""
    result = _result(client, run.task_id)
    try:
        task = task_from_result(run.task_id, result)
    except Refused as error:
        why = (
            f"the history did not store this task's message (the limit is {KEPT_BYTES_MAX >> 10} "
            "KiB)"
        )
        if run.arguments == NOT_KEPT:
            raise PreconditionFailed(f"task '{run.task_id}' {_NOT_KEPT}") from error
        raise PreconditionFailed(f"{why}; {error}") from error
    _, content, _ = build_task_message(msgspec.structs.replace(task, task_id=run.task_id), origin)
    content.headers |= _displayed_arguments(result, run) | _fairness_header(run)
    return content, task.priority


def _fairness_header(run: TaskRun | None) -> dict[str, str]:
    return {KEY: run.key} if run is not None and run.key else {}


def _displayed_arguments(result: TaskResult | None, run: TaskRun | None) -> dict[str, str]:
    """Return the `argsrepr` and `kwargsrepr` headers for a retry, copied from the original task.

    The headers are never derived from the real arguments, which the sender may have hidden.
    """
    if result is None or result.argsrepr is None:
        args, kwargs = NOT_SHOWN if run is None else run.arguments, "{}"
    else:
        args, kwargs = result.argsrepr, result.kwargsrepr or "{}"
    return {"argsrepr": escape_surrogates(args), "kwargsrepr": escape_surrogates(kwargs)}


def _result(client: Client, id: str) -> TaskResult | None:
    return result_of(client.results.get(f"{RESULT_KEY}{id}"), exact=True)


def _from_result(
    client: Client, id: str, past: TaskHistory, how: Again, origin: str
) -> RetryOutcome:
    end = past.end
    is_discarded = end is not None and end.message == CANCELED_TEXT
    if is_discarded or canceled_among(client, [id, end.group_id if end else id]):
        raise _canceled(id)
    result = _result(client, id)
    try:
        task = task_from_result(id, result)
    except Refused as error:
        if past.end is not None and past.end.arguments == NOT_KEPT:
            raise PreconditionFailed(f"task '{id}' {_NOT_KEPT}") from error
        if result is not None and past.end is None:
            raise
        why = "the history has no failed run of this task"
        if past.end is not None:
            why = (
                f"its state is {label_of(past.end.state)}, and the history stores messages "
                "only for failed tasks; to retry the failed tasks that it sent, run "
                f"`{command_line('task retry', workflow=id)}`"
            )
        raise Refused(f"{error}; {why}", error.code) from error
    letters: set[Found] = set()
    # A dead letter may outlive the history. "revoked" includes expired and dropped tasks.
    if past.end is None or past.end.state == Status.REVOKED:
        queue = task.queue if past.end is None else past.end.queue
        run = FailedRun(id, "", queue, ended_ms=0, new_id="", is_lost=False, has_message=False)
        letters = retry.find_dead_letters(client, [run], client.find_tasks([id]))
    if not how.force:
        _check_no_steps_lost(client, id, letters)
    target = retry_target(result, how.queue)
    if target is None:
        vhost = client.address.vhost
        exchanges, bindings = (
            [each for each in client.inspect(what) if each["vhost"] == vhost]
            for what in ("exchanges", "bindings")
        )
        kinds = {each["name"]: each["kind"] for each in exchanges}
        has_queue = retry.has_queue(client, task.queue)
        target = TaskTarget("", queue_for(task.queue, kinds, bindings, has_queue=has_queue))
    has_succeeded = result is not None and result.status == "SUCCESS"
    effects = None if has_succeeded else RetryEffects(unknown=1)
    if how.dry_run:
        if not (target.exchange or retry.has_queue(client, target.routing_key)):
            raise _no_queue(target.routing_key)
        return RetryOutcome("", target.routing_key, effects=effects)
    new_id, content, options = build_task_message(task, origin)
    content.headers |= _displayed_arguments(result, past.last) | _fairness_header(past.last)
    content.headers[RESUMES] = None if how.start_over else id
    retry.audit_bulk_retry(client, TaskFilter(task_id=id), 1)
    if not has_succeeded and (past.end is None or past.end.state == Status.IGNORED):
        client.results.put(retried_key(id), b"", ttl=RETRIED_S)  # for its abandoned chord
    client.publish(content, *target, mandatory=True, priority=task.priority, options=options)
    retry.remove_dead_letters(client, letters)
    return RetryOutcome(new_id, target.routing_key, effects=effects)
