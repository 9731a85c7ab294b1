"""Checks how a run really ended, before the finalizer declares its task lost or revoked.

Task ids can be reused, so a stored result counts only if it came from the same message. See
`RunId`.
"""

from __future__ import annotations

import copy
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from billiard.exceptions import WorkerLostError
from celery import signature, states
from celery.backends.rpc import RPCBackend
from celery.exceptions import Reject
from kombu.exceptions import KombuError

from broker.client import Client
from broker.errors import InvalidArgument, RaftMQError
from broker.task_model.dead_letters import is_dead_place
from broker.task_model.status import RUN_FIELD, SLACK_MS, result_time_ms
from broker.task_model.workflows import parse_links, parse_signature
from broker.wire.queues import DEAD_LETTER, DEATHS
from broker.wire.task_ends import EndState
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.message import FENCING_TOKEN, Message
from kombu_transport.reconnection import waiting_until_stopping
from kombu_transport.runtime.run_states import Event
from kombu_transport.worker import outcome_claims
from kombu_transport.worker.dead_letters import drops_on_failure, retries_on_worker_lost
from kombu_transport.worker.finalization import Action, Finalization, Signal, exception_info
from kombu_transport.worker.follow_ups import send_follow_up, successor_senders
from kombu_transport.worker.records import outcome_of_result, record_run
from kombu_transport.worker.report import active_requests, reports_run
from kombu_transport.worker.settlement import adopt_redelivery, report
from kombu_transport.worker.workflows import can_count_again, finish_failing, is_readable

logger = logging.getLogger(__name__)

_SEE_RESULT: Final = "Its worker was lost before it reported the error: see the result."


def check_removed(job: Finalization) -> Action:
    """Decide how to finalize a task that was removed from its queue.

    No state is stored if that would overwrite a success, or if the task is a dead letter that has
    been redriven.
    """
    request, message = job.request, job.request.message
    may_have_run = message.ending or message.delivery.message.count > 1
    winner = _decide(request, None) if may_have_run and job.calls_errbacks else None
    if winner is not None and not winner.is_lost:
        return check_decided_run(job)
    if not message.ending:  # discarded by Celery in this worker, not by the broker
        return Action.STORE
    meta = stored_result(request, request.id)
    if meta["status"] == states.SUCCESS and _can_keep_stored_success(request):
        if request._context.chord:
            count_in_chord(request, meta)
        record_run(request, EndState.REVOKED, error=str(job.result))
        return Action.SETTLE
    if message.delivery.message.detail == DEAD_LETTER:
        queue = message.delivery.queue
        if any(each.queue == queue for each in _live_messages(message.client, request.id)):
            return Action.SETTLE
    return Action.STORE


def _can_keep_stored_success(request: Any) -> bool:
    """Return whether a stored SUCCESS can serve as the final state of a removed task.

    It can if the task has no chord, chain or errbacks, or if this message produced the result.
    """
    context = request._context
    return not (context.chord or context.chain or context.errbacks) or bool(own_result(request))


def check_own_result(job: Finalization) -> Action:
    """Decide how to finalize a task whose run may have stored a final state or sent a retry."""
    request, message = job.request, job.request.message
    meta = own_result(request)
    state = states.PENDING if meta is None else meta["status"]
    if state == states.RETRY or _retries_if_lost(request):
        # A cold shutdown also stores RETRY, but without sending a retry.
        if _has_other_message(request):
            record_run(request, EndState.RETRY, error=_SEE_RESULT)
            return Action.SETTLE
        meta = own_result(request)  # the retry may have finished in the meantime
    if meta is not None and meta["status"] in states.READY_STATES:
        logger.info("Task %s[%s] already finished as %s", request.name, request.id, meta["status"])
        outcome = outcome_of_result(request.task, meta)
        if not message.delivery.end:
            record_run(request, outcome, error="" if outcome is EndState.SUCCESS else _SEE_RESULT)
        count_in_chord(request, meta)
        if outcome is EndState.SUCCESS:
            release_claim(request)
        elif not _is_next_step_sent(request, states.PROPAGATE_STATES):
            finish_failing(request.task.backend, request._context.chain, meta)
        return Action.SETTLE
    if (later := _later_run(request)) is not None:  # do not overwrite the later run's result
        is_retry = later[2] > (request._context.retries or 0)
        outcome = EndState.RETRY if is_retry else EndState.LOST
        record_run(request, outcome, error=_SEE_RESULT if is_retry else job.result)
        return Action.SETTLE
    return Action.STORE


def check_lost_run(job: Finalization) -> Action:
    """Decide how to finalize a task whose last run did not report its outcome."""
    action = _check_earlier_outcome(job)
    return claim_failure(job) if action is Action.STORE else action


def is_decided(request: Any) -> bool:
    """Return whether an earlier delivery has claimed an outcome, so that a task must not run."""
    winner = _decide(request, None)
    return winner is not None and not (winner.is_lost or winner.needs_run)


def has_claimed(request: Any) -> bool:
    """Return whether a redelivered run has claimed an outcome, which a plain `Ignore` does not."""
    if request.message.delivery.message.count > 1:
        with suppress(RaftMQError, BrokerUnavailable):
            winner = _decide(request, None)
            return winner is not None and winner.token == request._context.get(FENCING_TOKEN)
    return False


def check_decided_run(job: Finalization) -> Action:
    """Decide how to finalize a redelivered task whose outcome an earlier delivery has claimed."""
    request = job.request
    backend, context = request.task.backend, request._context
    # A stored result does not prove that the task was counted in its chord.
    must_count = context.chord and not can_count_again(backend)
    winner = _decide(request, None)
    if not must_count and (action := _check_earlier_outcome(job)) is not Action.STORE:
        if winner is not None and winner.is_success and winner.outcome is EndState.IGNORED:
            record_run(request, EndState.IGNORED)  # it was replaced, and not lost
        return action
    if winner is None:  # deleted in the meantime, because the earlier run asked to be requeued
        return Action.REQUEUE
    has_succeeded = must_count and (own_result(request) or {}).get("status") == states.SUCCESS
    action = _follow_claim(job, winner)
    if has_succeeded:  # Celery sends them before it stores the result
        context.update(callbacks=None)
    return action


def _check_earlier_outcome(job: Finalization) -> Action:
    """Like `check_own_result`, but a stored failure does not prove that its errbacks have run."""
    winner = _decide(job.request, None)
    if winner is None or winner.is_success or winner.is_lost:
        return check_own_result(job)
    return Action.STORE


def claim_failure(job: Finalization) -> Action:
    """Claim that a run has failed, or else prepare to complete it. See `outcome_claims`."""
    winner = earlier_claim(job.request)
    return Action.STORE if winner is None else _follow_claim(job, winner)


def _follow_claim(job: Finalization, winner: outcome_claims.Claim) -> Action:
    request, job.state, job.signal = job.request, states.FAILURE, Signal.FAILURE
    if not winner.is_success:
        return _prepare_failure(job, winner)
    if winner.value is not None:
        with suppress(KombuError):
            job.result = outcome_claims.claimed_value(request.app, winner.value)
            job.claimed = winner.outcome
            release_claim(request)
            request._context.update(dict.fromkeys(winner.cleared))
            job.state, job.signal = states.SUCCESS, Signal.NONE
            job.explanation = "its process was lost after the task had returned"
            return Action.COMPLETE
    job.result = WorkerLostError("The task succeeded, but its return value was lost.")
    job.calls_errbacks = False
    return Action.STORE


def _prepare_failure(job: Finalization, claim: outcome_claims.Claim) -> Action:
    """Arrange to store a run's claimed error and to call its errbacks, which it may have done."""
    request = job.request
    task, context = request.task, request._context
    job.result = WorkerLostError("The task failed, but its error was lost with its process.")
    if claim.value is not None:
        with suppress(
            Exception
        ):  # from the exception's class, or a serializer that is not accepted
            error = outcome_claims.claimed_value(request.app, claim.value)
            job.result = task.backend.exception_to_python(error)
    meta = own_result(request)
    release_claim(request)  # needs the chord and the chain
    if meta is not None and meta["status"] == states.FAILURE:
        job.result, job.traceback = meta["result"], meta.get("traceback")
        if not (can_count_again(task.backend) or task.acks_late):
            context.update(chord=None, chain=None)
    job.claimed = outcome_of_result(task, {"status": states.FAILURE, "result": job.result})
    if isinstance(job.result, Reject) or drops_on_failure(task):
        job.discard = partial(drop, request)
    outcome_claims.deduplicate_errbacks(context, claim, outcome_claims.KEEP_S)
    return Action.FAIL


def earlier_claim(request: Any, error: BaseException | None = None) -> outcome_claims.Claim | None:
    """Claim that a run was lost or, with `error`, has failed. Return an outcome that came first."""
    if not outcome_claims.is_contestable(request.task, context := request._context):
        return None
    if error is None:
        claim = outcome_claims.lost_claim(context)
    else:
        claim = outcome_claims.failure_claim(request.task, context, error)
    winner = _decide(request, claim)
    if winner == claim and error is not None:
        release_claim(request)
        outcome_claims.deduplicate_errbacks(context, claim, outcome_claims.STEP_WINDOW_S)
    return None if winner is None or winner == claim or winner.is_lost else winner


def _decide(request: Any, claim: outcome_claims.Claim | None) -> outcome_claims.Claim | None:
    if not outcome_claims.is_contestable(request.task, context := request._context):
        return None
    client = request.message.client
    with waiting_until_stopping(client.timeout):
        return outcome_claims.decide(client, context, claim)


def prepare_rejection(job: Finalization) -> Action:
    """Deduplicate the errbacks here, because the pool process has only claimed the failure."""
    if outcome_claims.is_contestable(task := job.request.task, context := job.request._context):
        claim = outcome_claims.failure_claim(task, context, job.result)
        outcome_claims.deduplicate_errbacks(context, claim, outcome_claims.STEP_WINDOW_S)
    return Action.STORE


def prepare_successors(job: Finalization) -> Action:
    """Arrange to send all of a run's successors. Queues drop those that they already have."""
    outcome_claims.deduplicate_successors(job.request._context, outcome_claims.KEEP_S)
    if job.claimed is not EndState.SUCCESS:
        app = job.request.app
        send_follow_up(app, signature(copy.deepcopy(job.result), app=app).apply_async)
        record_run(job.request, job.claimed)
        return Action.SETTLE
    job.unsent = successor_senders(job.request, job.result)
    return Action.STORE


def check_unstored_failure(job: Finalization) -> Action:
    """Decide how to finalize a task whose failure could not be stored.

    The result backend may have raised after Celery had already sent a retry or the next task of the
    chain.
    """
    if _has_other_message(job.request):
        record_run(job.request, EndState.RETRY, error=job.result)
        return Action.SETTLE
    return check_sent_chain(job)


def check_claimed_chord(job: Finalization) -> Action:
    """Decide how to finalize a task whose process was killed while it was finishing its chord."""
    if (own_result(job.request) or {}).get("status") != states.SUCCESS:
        return check_unstored_failure(job)
    record_run(job.request, EndState.SUCCESS)
    return check_own_result(job)


def check_sent_chain(job: Finalization) -> Action:
    """Keep a failure from spreading to the rest of a chain whose next task was already sent."""
    if _is_next_step_sent(job.request):
        job.request._context.chain = None
    return Action.STORE


def _is_next_step_sent(request: Any, inconclusive: Iterable[str] = ()) -> bool:
    """Return whether a chain's next task is in the broker, or has a state that shows it has run."""
    steps, _ = parse_links({"chain": request._context.chain})
    if not (steps and (next_id := parse_signature(steps[0]).options.get("task_id"))):
        return False
    if _live_messages(request.message.client, next_id):
        return True
    return stored_result(request, next_id)["status"] not in (states.PENDING, *inconclusive)


def check_tracer_error(job: Finalization) -> Action:
    """Decide how to finalize a task after an error in Celery's tracer.

    The tracer may already have stored a failure.
    """
    action = check_own_result(job)
    return check_unstored_failure(job) if action is Action.STORE else action


def check_worker_lost(job: Finalization) -> Action:
    """Decide how to finalize a task whose worker was lost.

    The worker may only have been disconnected and still be running the task. Since Celery 5.7, the
    task may also be configured to retry.
    """
    request, message = job.request, job.request.message
    for running in active_requests():
        if isinstance(running.message, Message) and running.message.is_redelivered_as(message):
            logger.info("Task %s[%s] is still running in this worker", request.name, request.id)
            adopt_redelivery(running.message, message)
            return Action.NOTHING
    for run_id, outcome in tuple(message.lifecycle.recent_runs):
        if run_id == message.run_id:
            record_run(request, outcome, error="" if outcome is EndState.SUCCESS else _SEE_RESULT)
            return Action.SETTLE
    if (action := _check_earlier_outcome(job)) is not Action.STORE:
        return action
    sessions = message.client.inspect("sessions")
    if any(reports_run(each["info"], message) for each in sessions if each["connected"]):
        logger.info("Task %s[%s] is still running in another worker", request.name, request.id)
        return Action.PASS_ON
    if (action := claim_failure(job)) is not Action.STORE or not job.calls_errbacks:
        return action
    if _retries_if_lost(request) and request._retry_worker_lost(
        job.result, exception_info(job.result)
    ):
        return Action.SETTLE
    return Action.STORE


def _retries_if_lost(request: Any) -> bool:
    task = request.task
    if not (retries_on_worker_lost(task) and request.raftmq.is_readable):
        return False
    return task.max_retries is None or (request._context.retries or 0) < task.max_retries


def release_claim(request: Any, *, has_outcome: bool = True) -> None:
    """Have the claim of this run's outcome released once no finalizer can need it."""
    links = request._payload[2]
    has_links = isinstance(links, dict) and any(links.values())  # cheaper than `_context`
    if has_links and outcome_claims.is_contestable(request.task, request._context):
        outcome_claims.release(request.message, request._context, has_outcome=has_outcome)


def drop(request: Any) -> None:
    """Reject the message, so that it is routed to the dead-letter exchange."""
    if request.task.acks_late:
        report(request.message, Event.DROP)
        request.send_event("task-rejected", requeue=False)


# --- result backend lookups ---------------------------------------------------------------


def stored_result(request: Any, task_id: str) -> dict[str, Any]:
    """Return a task's result metadata, or a PENDING state if workers cannot read results."""
    backend = request.task.backend
    if not isinstance(backend, RPCBackend):  # with `rpc://`, only the caller can read results
        try:
            return dict(backend.get_task_meta(task_id, cache=False))
        except (NotImplementedError, AttributeError):  # no result backend is configured
            pass
        except InvalidArgument:  # no result can be stored under this id
            pass
    return {"status": states.PENDING}


def can_read_result(request: Any) -> bool:
    """Return whether the task's failures are stored in a backend that workers can read."""
    return bool(request.store_errors) and is_readable(request.task.backend)


def own_result(request: Any) -> dict[str, Any] | None:
    """Return the stored result if this request's message produced it, otherwise None."""
    if not can_read_result(request):
        return None
    meta = stored_result(request, request.id)
    return (
        meta if meta["status"] != states.PENDING and is_result_of(meta, request.message) else None
    )


def is_result_of(meta: dict[str, Any], message: Message) -> bool:
    """Return whether a stored result was produced by a run of this message.

    RaftMQ's backend records the run id with the result. With other backends, a result is attributed
    to the message unless it predates the message.
    """
    envelope = message.delivery.message
    if run := meta.get(RUN_FIELD):
        return bool(run[1] == envelope.id and abs(run[0] - envelope.sent_ms) < SLACK_MS)
    if (stored_ms := result_time_ms(meta, time.time())) is not None and envelope.sent_ms:
        return stored_ms + SLACK_MS >= envelope.sent_ms
    # Without timestamps, only a redriven dead letter is known to have an earlier failure.
    return meta["status"] not in states.PROPAGATE_STATES or DEATHS not in message.headers


def _later_run(request: Any) -> list[int] | None:
    """Return the stored run id if a later message with this task id has stored a final state.

    Otherwise, return None.
    """
    meta = stored_result(request, request.id) if request.store_errors else {}
    run: list[int] | None = meta.get(RUN_FIELD)
    is_later = run is not None and run[0] > request.message.delivery.message.sent_ms
    return run if is_later and meta["status"] in states.READY_STATES else None


def count_in_chord(request: Any, meta: dict[str, Any]) -> None:
    """Count a finished task in its chord, in case its process crashed before doing so.

    Does nothing with a backend that could then count it twice.
    """
    backend, context = request.task.backend, request._context
    if not can_count_again(backend):
        return
    if context.chord:
        backend.on_chord_part_return(context, meta["status"], meta["result"])
    if meta["status"] == states.SUCCESS and hasattr(backend, "repair_if_retried"):
        backend.repair_if_retried(context, meta["result"])


# --- broker lookups -----------------------------------------------------------------------


def _live_messages(client: Client, task_id: str) -> list[Any]:
    return [each for each in client.find_tasks([task_id])[task_id] if is_live(each)]


def is_live(place: Any) -> bool:
    """Return whether a message in the broker can still run, that is, it is not a dead letter."""
    return not is_dead_place(place.queue, place.state)


def _has_other_message(request: Any) -> bool:
    delivery = request.message.delivery
    own = delivery.queue, delivery.message.id
    found = _live_messages(request.message.client, request.id)
    return any((each.queue, each.id) != own for each in found)
