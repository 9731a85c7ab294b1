"""The reasons for finalizing a task, and the outcome that each gives to a task without another."""

from enum import Enum
from functools import partial
from typing import Final, NamedTuple

from billiard.exceptions import WorkerLostError
from celery import states
from celery.exceptions import BackendStoreError, TaskRevokedError

from broker.wire.queues import Ending, Reason
from broker.wire.task_ends import WORKER_LOST_TEXT, EndState
from kombu_transport.worker.outcome.facts import DeadLetter, DecisionCause, Signal


class Rule(NamedTuple):
    text: str  #: exception message; for a removed task, the broker's reason is used instead
    cause: DecisionCause = DecisionCause.CERTAIN
    state: str = states.FAILURE  #: state to store for the task and the rest of its chain
    error: type[Exception] = RuntimeError  #: unless the caller of `finalize` passes an error
    end: EndState | None = EndState.REJECTED  #: None if the request has recorded the run
    signal: Signal = Signal.FAILURE
    calls_errbacks: bool = True
    ending: Ending | None = None  #: the value with which the broker marks such a task's delivery
    dead_letter: DeadLetter = DeadLetter.NEVER
    death: Reason = Reason.REJECTED  #: the reason in that dead letter
    is_loss: bool = True  #: if its run is recorded as lost, the task is kept in `celery.lost`


_lost = partial(Rule, cause=DecisionCause.RUN_LOST, error=WorkerLostError, end=EndState.LOST)
_revoked = partial(
    Rule,
    cause=DecisionCause.REMOVED,
    state=states.REVOKED,
    error=TaskRevokedError,
    end=EndState.REVOKED,
    signal=Signal.REVOKED,
)


class FinalizeReason(Enum):
    value: Rule

    WORKER_LOST = _lost(
        WORKER_LOST_TEXT,
        cause=DecisionCause.WORKER_LOST,
        ending=Ending.LOST,
        dead_letter=DeadLetter.WITH_KEEP_FAILED,
    )
    DELIVERY_LIMIT = _lost(  # the broker does the dead-lettering
        "The task was requeued more often than the queue's delivery limit allows.",
        ending=Ending.UNDELIVERABLE,
    )
    CRASH_LIMIT = _lost(
        "The task crashed its process or worker, or called sys.exit(), as often as crash_limit "
        "allows.",
        dead_letter=DeadLetter.ALWAYS,
        death=Reason.DELIVERY_LIMIT,
    )
    RESULT_LOST = _lost("The task has run, but its process died before the result was stored.")
    REDELIVERED = _lost("an earlier run has ended", cause=DecisionCause.REDELIVERED)
    INCOMPLETE = _lost(
        "its successors cannot be sent",
        cause=DecisionCause.CERTAIN,
        calls_errbacks=False,
        is_loss=False,
    )
    UNSTORED = Rule("not stored", DecisionCause.UNSTORED, end=None)
    TRACER_ERROR = Rule("not stored", DecisionCause.TRACER_ERROR, end=None)
    RESULT_REJECTED = Rule(
        "The task has run, but the cluster rejected its result: see the worker's log.",
        DecisionCause.REJECTED_SUCCESS,
        error=BackendStoreError,
        end=EndState.FAILURE,
        dead_letter=DeadLetter.WITH_KEEP_FAILED,
    )
    COPY_REJECTED = Rule(
        "the first call's result cannot be passed on", DecisionCause.REJECTED_SUCCESS
    )
    REJECTED = Rule("rejected")
    # Celery sends its own signals for these two when it discards the message.
    UNKNOWN = Rule("unknown", signal=Signal.NONE)
    UNREADABLE = Rule("unreadable", signal=Signal.NONE)
    EXPIRED = _revoked("expired", ending=Ending.EXPIRED)
    DROPPED = _revoked("dropped", ending=Ending.DROPPED)
    PURGED = _revoked("purged", ending=Ending.PURGED)
    DELETED = _revoked("deleted", ending=Ending.DELETED)
    QUEUE_DELETED = _revoked("deleted with its queue", ending=Ending.QUEUE_DELETED)
    MERGED = _revoked("merged", cause=DecisionCause.MERGED, ending=Ending.MERGED)
    # As in Celery, revoking a task does not call its errbacks.
    REVOKED = _revoked("revoked", ending=Ending.REVOKED, calls_errbacks=False)
    REVOKED_IN_QUEUE = _revoked("revoked", ending=Ending.WITHDRAWN, calls_errbacks=False)
    TERMINATED = _revoked("terminated", cause=DecisionCause.CERTAIN, calls_errbacks=False)


_BY_ENDING: Final = {reason.value.ending: reason for reason in FinalizeReason}


def reason_for(ending: int) -> FinalizeReason:
    """Return the reason that corresponds to the `Ending` with which the broker marked a task.

    Unknown values from newer nodes are treated as `DELETED`.
    """
    return _BY_ENDING.get(ending, FinalizeReason.DELETED)  # type: ignore[call-overload,no-any-return]
