"""The rule for a task that was not reported as usual. Pure.

A worker completes the first outcome that the task is known to have had: a claimed one, or else a
stored one. Only a task without either gets the outcome of the reason for its finalization.

A decision is a generator that yields each `Read` and receives its answer, because races make the
order of reads matter.
"""

from collections.abc import Generator
from enum import Enum, auto
from typing import Any, Final

from billiard.exceptions import WorkerLostError
from celery import states
from celery.exceptions import TaskRevokedError

from broker.wire.task_ends import REPLACED_TEXT, EndState
from kombu_transport.worker.outcome.facts import (
    CONTINUED,
    VALUE_LOST,
    Claim,
    DeadLetter,
    DecisionCause,
    Facts,
    Origin,
    Plan,
    PlanStep,
    Read,
    Settle,
    Signal,
    Stored,
    TaskOutcome,
)

type Decision[T] = Generator[Read, Any, T]

SEE_RESULT: Final = "Its worker was lost before it reported the error: see the result."
CHECKS_MIN: Final = 3
CHECKS_MAX: Final = 10_000
"""How often a merged call looks for its first call's result: at least, and for about a day."""

_REQUEUE: Final = Plan(settle=Settle.REQUEUE)


def decide(facts: Facts) -> Decision[Plan]:
    """Return the plan for finalizing a task."""
    match facts.cause:
        case DecisionCause.CERTAIN:
            return fail(facts)
        case DecisionCause.REDELIVERED | DecisionCause.RUN_LOST:
            return (yield from _recover(facts))
        case DecisionCause.WORKER_LOST:
            return _with_repair(facts, (yield from _recover(facts)))
        case DecisionCause.TRACER_ERROR | DecisionCause.UNSTORED | DecisionCause.REJECTED_SUCCESS:
            return (yield from _fail_after_error(facts))
        case DecisionCause.REMOVED:
            return (yield from _remove(facts))
        case DecisionCause.MERGED:
            return (yield from _copy_first_call(facts))


def has_ended(facts: Facts) -> Decision[bool]:
    """Return whether a redelivered task is finalized instead of running again."""
    if (claim := (yield from _read_claim(facts))) is not None and not claim.needs_run:
        return True
    return facts.backend.names_runs and (yield Read.RESULT).proves_end


def has_ended_before_kill(facts: Facts, *, is_final: bool, is_retried: bool) -> Decision[bool]:
    """Return whether a killed run is finalized, because Celery would contradict its outcome."""
    if facts.is_guarded:
        claim = yield Read.CLAIM_FAILURE if is_final else Read.CLAIM_LOSS
        if claim is not None:
            return not (claim.needs_run and is_retried)
    elif (yield Read.OUTCOME_FROM_NEXT_STEP) is not None or (yield from _read_replacement(facts)):
        return True
    stored: Stored = yield Read.RESULT
    if stored.own_state == states.RETRY:
        if (yield Read.HAS_OTHER_MESSAGE):
            return True
        stored = yield Read.RESULT  # the retry may have finished in the meantime
    is_superseded = stored.origin is Origin.LATER and stored.outcome.state in states.READY_STATES
    if stored.proves_end or is_superseded or (yield from _has_retried(stored)):
        return True
    # Other backends cannot prove a success, but they do not replace one with a failure either.
    is_final_success = facts.backend.can_recount if facts.is_part else not facts.backend.names_runs
    return is_final_success and stored.own_state == states.SUCCESS


def fail(facts: Facts, store: PlanStep = PlanStep.STORE) -> Plan:
    """Return the plan that gives a task the outcome of its reason."""
    keep = (PlanStep.DEAD_LETTER,) if facts.outcome.dead_letter is DeadLetter.ALWAYS else ()
    return Plan(facts.outcome, (*keep, store, *_errbacks(facts), PlanStep.ANNOUNCE))


def _errbacks(facts: Facts) -> tuple[PlanStep, ...]:
    return (PlanStep.CALL_ERRBACKS,) if facts.calls_errbacks else ()


def _only_record(end: EndState, note: BaseException | str = "") -> Plan:
    return Plan(TaskOutcome(states.PENDING, end=end, note=note))


def _read_claim(facts: Facts) -> Decision[Claim | None]:
    claim: Claim | None = (yield Read.CLAIM) if facts.is_guarded else None
    return None if claim is None or claim.is_lost else claim


def _read_replacement(facts: Facts) -> Decision[Claim | None]:
    """Return the claim of an unguarded run that was replacing itself. See `noting_replacement`."""
    if facts.is_guarded or facts.cause is DecisionCause.REDELIVERED:
        return None
    claim: Claim | None = yield Read.CLAIM
    return claim if claim is not None and claim.is_success and not claim.needs_run else None


def _has_retried(stored: Stored) -> Decision[bool]:
    """Return whether the message has sent a retry or, in an earlier run, a replacement.

    The state does not show that if the retry has replaced itself, or if `RETRY` was not stored.
    """
    if stored.own_state == states.RETRY or (stored.origin is Origin.LATER and stored.is_same_call):
        return bool((yield Read.HAS_RETRY_RUN))
    return stored.origin is Origin.OWN_RETRY or bool((yield Read.HAS_QUEUED_CONTINUATION))


# --- runs that have not reported their outcome --------------------------------------------


def _recover(facts: Facts) -> Decision[Plan]:
    # A lost worker may only have been cut off.
    may_be_running = facts.cause is DecisionCause.WORKER_LOST
    if may_be_running:
        if (yield Read.ADOPT_RUN):
            return Plan(settle=Settle.ADOPTED)
        if (recent := (yield Read.RECENT_END)) is not None:
            end, is_replaced = recent
            note = REPLACED_TEXT if is_replaced else SEE_RESULT
            return _only_record(end, "" if end is EndState.SUCCESS else note)
    claim = (yield from _read_claim(facts)) or (yield from _read_replacement(facts))
    if (claim is None or claim.needs_run) and (plan := (yield from _follow_result(facts))):
        return plan
    if may_be_running and (yield Read.RUNS_ELSEWHERE):
        return Plan(settle=Settle.PASS_ON)
    if claim is None and facts.cause is DecisionCause.REDELIVERED:
        return _REQUEUE  # the earlier run has asked for that, and deleted its claim
    if claim is None and facts.is_guarded:
        claim = yield Read.CLAIM_LOSS
    if claim is not None:
        return (yield from _follow_claim(facts, claim))
    if not facts.is_guarded and (sent := (yield Read.OUTCOME_FROM_NEXT_STEP)) is not None:
        return Plan(sent, (PlanStep.STORE_ALONE, PlanStep.ANNOUNCE))
    if may_be_running and facts.may_retry and (yield Read.SEND_RETRY):
        return Plan()
    return fail(facts)


def _with_repair(facts: Facts, plan: Plan) -> Plan:
    """Undo an interrupted finalization if the cut-off run has continued since.

    A needless repair would outlast its chord, so the first finalization makes none.
    """
    is_repeated = facts.is_failure_stored or facts.deliveries > 2
    has_continued = plan.outcome.end in CONTINUED or plan.outcome.state == states.SUCCESS
    if is_repeated and has_continued and facts.has_links:
        return plan._replace(steps=(*plan.steps, PlanStep.REPAIR_CHORDS))
    return plan


def _follow_result(facts: Facts) -> Decision[Plan | None]:
    stored: Stored = yield Read.RESULT
    if stored.own_state == states.RETRY or facts.may_retry:
        if (yield Read.HAS_OTHER_MESSAGE):  # a cold shutdown stores RETRY without sending one
            return _only_record(EndState.RETRY, SEE_RESULT)
        stored = yield Read.RESULT  # the retry may have finished in the meantime
    if stored.own_state in states.READY_STATES:
        return (yield from _complete_stored(facts, stored.outcome))
    if (yield from _has_retried(stored)):
        return _only_record(EndState.RETRY, SEE_RESULT)
    if stored.outcome.state in states.READY_STATES and stored.origin is Origin.LATER:
        return _only_record(EndState.LOST, facts.outcome.result)
    return None


def _complete_stored(facts: Facts, outcome: TaskOutcome) -> Decision[Plan]:
    """Return what Celery still had to do after it had stored a final state."""
    count = (PlanStep.COUNT,) if facts.backend.can_recount else ()
    outcome = outcome._replace(end=None) if facts.is_recorded else outcome
    if outcome.state == states.SUCCESS:
        outcome = outcome._replace(signal=Signal.SUCCESS)
        return Plan(outcome, (PlanStep.RELEASE_CLAIM, *count, PlanStep.ANNOUNCE))
    has_moved_on = (yield Read.NEXT_STEP_STATE) not in (states.PENDING, *states.PROPAGATE_STATES)
    rest = () if has_moved_on else (PlanStep.FAIL_REST,)
    is_due = outcome.state == states.FAILURE and facts.cause is not DecisionCause.TRACER_ERROR
    errbacks = _errbacks(facts) if is_due else ()
    return Plan(outcome._replace(note=outcome.note or SEE_RESULT), (*count, *rest, *errbacks))


def _follow_claim(facts: Facts, claim: Claim) -> Decision[Plan]:
    stored: Stored = yield Read.RESULT
    if claim.is_success and stored.proves_success:
        return (yield from _complete_stored(facts, stored.outcome))
    outcome: TaskOutcome | None = yield Read.CLAIMED_OUTCOME
    if outcome is None:
        error = WorkerLostError(VALUE_LOST)
        lost = TaskOutcome(states.FAILURE, error, EndState.LOST, error, Signal.FAILURE)
        lost = lost._replace(dead_letter=facts.outcome.dead_letter)
        return fail(facts._replace(outcome=lost, calls_errbacks=False))
    if claim.outcome is EndState.SUCCESS:
        return Plan(
            outcome,
            (PlanStep.RELEASE_CLAIM, PlanStep.SEND_SUCCESSORS, PlanStep.STORE, PlanStep.ANNOUNCE),
        )
    if claim.is_success:
        return Plan(outcome, (PlanStep.RELEASE_CLAIM, PlanStep.SEND_CLAIMED))
    store = PlanStep.STORE
    if stored.own_state == states.FAILURE:
        error = stored.outcome.result
        outcome = outcome._replace(result=error, note=error, traceback=stored.outcome.traceback)
        if not (facts.backend.can_recount or facts.is_late):  # Celery would not count it twice
            store = PlanStep.FAIL_REST
    return Plan(outcome, (PlanStep.RELEASE_CLAIM, store, PlanStep.CALL_ERRBACKS, PlanStep.ANNOUNCE))


def _fail_after_error(facts: Facts) -> Decision[Plan]:
    """Celery may have stored a state, or sent a retry or the next step, before the error."""
    if facts.cause is DecisionCause.TRACER_ERROR and (plan := (yield from _follow_result(facts))):
        return plan
    if facts.cause is DecisionCause.UNSTORED and facts.backend.can_recount:
        stored: Stored = yield Read.RESULT
        if stored.own_state == states.SUCCESS:  # it was killed while it finished its chord
            return (yield from _complete_stored(facts._replace(is_recorded=False), stored.outcome))
    if facts.cause is not DecisionCause.REJECTED_SUCCESS and (yield Read.HAS_OTHER_MESSAGE):
        return _only_record(EndState.RETRY, facts.outcome.result)
    has_moved_on = (yield Read.NEXT_STEP_STATE) != states.PENDING
    return fail(facts, PlanStep.STORE_ALONE if has_moved_on else PlanStep.STORE)


# --- tasks that will not run --------------------------------------------------------------


def _remove(facts: Facts) -> Decision[Plan]:
    if not (facts.is_marked or facts.deliveries > 1):
        return fail(facts)
    if facts.calls_errbacks and (yield from _read_claim(facts)) is not None:
        return (yield from _recover(facts._replace(cause=DecisionCause.REDELIVERED)))
    stored: Stored = yield Read.RESULT
    # The success of an earlier call with the same ID has not continued this one's workflow.
    may_stay = stored.own_state == states.SUCCESS or not facts.has_links
    if stored.proves_success or (
        facts.is_marked and may_stay and stored.outcome.state == states.SUCCESS
    ):
        outcome = stored.outcome._replace(end=EndState.REVOKED, note=str(facts.outcome.result))
        return Plan(
            outcome, (PlanStep.COUNT,) if facts.is_part and facts.backend.can_recount else ()
        )
    if facts.is_dead_letter and (yield Read.IS_REDRIVEN):
        return Plan()
    return fail(facts)


def _copy_first_call(facts: Facts) -> Decision[Plan]:
    """Give a merged call the final state of the call that it was merged into, or keep waiting."""

    def revoke(error: Exception, *, calls_errbacks: bool = True) -> Plan:
        outcome = facts.outcome._replace(result=error)
        return fail(facts._replace(outcome=outcome, calls_errbacks=calls_errbacks))

    def copy(first: TaskOutcome) -> Plan:
        outcome = first._replace(end=facts.outcome.end, note=facts.outcome.note)
        if first.state == states.SUCCESS:
            return Plan(outcome, (PlanStep.SEND_SUCCESSORS, PlanStep.STORE, PlanStep.ANNOUNCE))
        return fail(facts._replace(outcome=outcome))

    if facts.is_revoked:
        return revoke(TaskRevokedError("revoked"), calls_errbacks=False)
    first: Stored = yield Read.FIRST_CALL_RESULT
    is_final, may_wait = first.outcome.state in states.READY_STATES, facts.deliveries < CHECKS_MAX
    if not is_final and facts.deliveries < CHECKS_MIN:
        return _REQUEUE
    is_current = is_final and first.origin is not Origin.NONE
    if may_wait and not is_current and (yield Read.FIRST_CALL_IS_UNFINISHED):
        return _REQUEUE
    if is_final and first.outcome.state != states.REVOKED:
        return copy(first.outcome)
    first_id, end = ("", "revoked") if is_final else (yield Read.FIRST_CALL_END)
    if end == "revoked" and facts.is_readable and (yield Read.FIRST_CALL_IS_CANCELED):
        return Plan(steps=(PlanStep.SEND_AGAIN,))  # its own workflow is not canceled
    if is_final:
        return copy(first.outcome)
    if end == "ignored" and may_wait and facts.stores_result:
        return _REQUEUE  # the task replaced itself, and its replacement stores the result
    if end == "success" and not (facts.stores_result or facts.passes_value):
        return copy(TaskOutcome(states.SUCCESS))
    ended = f"ended as {end} but " if end else ""
    return revoke(TaskRevokedError(f"merged into {first_id}, which {ended}has no stored result"))


# --- runs that end by themselves ----------------------------------------------------------


class ClaimVerdict(Enum):
    """What a run does after it has claimed its outcome."""

    CONTINUE = auto()
    COMPLETE_EARLIER = auto()  #: the worker completes the outcome of an earlier delivery
    SUPERSEDED = auto()  #: a later delivery has ended
    FINISHED_LATE = auto()  #: the task has been given up, and its errbacks have run


def judge(winner: Claim | None, token: int, *, has_failed: bool) -> ClaimVerdict:
    """Return whether the run of the delivery `token` may go on, given the claim that has won."""
    if winner is None:
        return ClaimVerdict.CONTINUE
    if winner.token < token:
        provides_value = winner.needs_run and not has_failed
        return ClaimVerdict.CONTINUE if provides_value else ClaimVerdict.COMPLETE_EARLIER
    if winner.token > token:
        return ClaimVerdict.SUPERSEDED if winner.has_outcome else ClaimVerdict.FINISHED_LATE
    # A run can fail after it has sent a retry.
    agrees = winner.is_success or (has_failed and not winner.is_lost)
    return ClaimVerdict.CONTINUE if agrees else ClaimVerdict.FINISHED_LATE
