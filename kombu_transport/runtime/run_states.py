"""The states of a delivery in a worker, and the table that decides its fate. Pure.

docs/internals/architecture.md has the diagram.

Celery's callbacks and RaftMQ's threads only report events. An event without a row in the table has
lost a race, such as a revocation after the task has returned, and its reporter must do nothing.

Celery requests a settlement at any time: before the run with early acknowledgment, and sometimes
before it has stored a failure. The first request is therefore only remembered. It is carried out
once the delivery is FINISHED, so that no message is removed before its outcome is durable.
"""

from enum import IntEnum, auto
from functools import cache
from typing import Final, NamedTuple


class Phase(IntEnum):
    RECEIVED = auto()  #: a task whose custom strategy bypasses the pool stays here
    DISPATCHED = auto()  #: passed to the pool, where it may wait for a process or thread
    RUNNING = auto()
    STOPPING = auto()  #: the pool has been asked to kill the run, which may still finish
    CANCELED = auto()  #: killed by Celery, which leaves the message to the end of the session
    REPORTING = auto()  #: Celery's handlers are storing and announcing the outcome
    AWAITING_RESULT = auto()  #: a write of the run is not confirmed yet
    FINISHED = auto()  #: the outcome is durable, but Celery has not requested a settlement yet
    SETTLED = auto()
    FINALIZING = auto()  #: the finalizer owns the task, so Celery must not report anything
    FINALIZED = auto()
    UNTRACKED = auto()  #: settled before it reached the pool, so any run is left to Celery


class Settlement(IntEnum):
    """How a message leaves the worker."""

    ACK = auto()
    DROP = auto()  #: to the dead-letter exchange, if there is one
    REQUEUE = auto()
    REQUEUE_CRASHED = auto()  #: counts toward the crash limit
    RELEASE = auto()  #: requeued without counting the delivery or recording a run
    INTERRUPT = auto()  #: released, but with a record of the run
    HOLD = auto()
    DECLINE = auto()


class Event(IntEnum):
    # The pool
    DISPATCH = auto()
    START = auto()
    START_ACKNOWLEDGED = auto()  #: the start of a task with early acknowledgment
    RETURN = auto()  #: the task has returned or raised
    KILLED = auto()  #: the run has ended without an outcome
    # Celery's requests for a settlement
    ACK = auto()
    DROP = auto()
    REQUEUE = auto()
    REQUEUE_CRASHED = auto()
    # Operators and shutdowns
    STOP = auto()
    CANCEL = auto()
    REVOKE = auto()
    WITHDRAW = auto()  #: return the message unless its run has started
    DECLINE = auto()
    # The owner of a run that has ended
    HANDLED = auto()
    WRITE_PENDING = auto()
    WRITE_STORED = auto()
    RELEASE = auto()
    INTERRUPT = auto()
    HOLD = auto()
    FINALIZE = auto()
    # The finalizer
    DEFER = auto()
    DEAD_LETTER = auto()  #: like `DROP`, but it replaces an early acknowledgment
    FINALIZED = auto()
    PASS_ON = auto()
    ADOPTED = auto()  #: a run of an earlier delivery has taken over this one


class Effect(IntEnum):
    COUNT_BEFORE_FORKED_RUN = auto()  #: a pool process may crash the worker before it reports
    COUNT_RUN = auto()  #: provisionally, as a crash
    UNCOUNT_RUN = auto()
    REPORT_START = auto()  #: for rate limits
    ACK_EARLY = auto()
    KEEP = auto()  #: have the broker keep the message for finalization if the worker is lost
    FREE_SLOT = auto()
    SETTLE = auto()


class RunState(NamedTuple):
    phase: Phase = Phase.RECEIVED
    settlement: Settlement | None = None  #: requested or, in a final phase, carried out

    @property
    def is_waiting(self) -> bool:
        """Whether the run has yet to start."""
        return self.phase in _WAITING

    @property
    def is_active(self) -> bool:
        """Whether the run has started, and the pool has not reported its end."""
        return self.phase in _ACTIVE

    @property
    def has_left_pool(self) -> bool:
        """Whether the run has ended, or will not start."""
        return self.phase > Phase.STOPPING

    @property
    def is_taken_over(self) -> bool:
        """Whether the task has passed from Celery to the finalizer or back to the broker."""
        return self.phase in (Phase.FINALIZING, Phase.FINALIZED) or self.settlement in _RETURNS


class Row(NamedTuple):
    phase: Phase | None  #: the next phase, or None to stay
    effects: tuple[Effect, ...] = ()
    settlement: Settlement | None = None  #: replaces the one that Celery has requested


_WAITING: Final = (Phase.RECEIVED, Phase.DISPATCHED)
_ACTIVE: Final = (Phase.RUNNING, Phase.STOPPING)
_IN_POOL: Final = (Phase.DISPATCHED, *_ACTIVE)
_ENDED: Final = (
    *(Phase.CANCELED, Phase.REPORTING, Phase.AWAITING_RESULT, Phase.FINISHED),
    Phase.FINALIZING,
)
_RETURNS: Final = (Settlement.RELEASE, Settlement.INTERRUPT, Settlement.HOLD, Settlement.DECLINE)
_SETTLE: Final = (Effect.SETTLE,)

REQUESTS: Final = {
    Event.ACK: Settlement.ACK,
    Event.START_ACKNOWLEDGED: Settlement.ACK,
    Event.DROP: Settlement.DROP,
    Event.REQUEUE: Settlement.REQUEUE,
    Event.REQUEUE_CRASHED: Settlement.REQUEUE_CRASHED,
}
"""The events that request a settlement."""
_REJECTIONS: Final = (Event.DROP, Event.REQUEUE, Event.REQUEUE_CRASHED)

_ROWS: Final[tuple[tuple[tuple[Phase, ...], tuple[Event, ...], Row], ...]] = (
    # --- the run
    (_WAITING, (Event.DISPATCH,), Row(Phase.DISPATCHED, (Effect.COUNT_BEFORE_FORKED_RUN,))),
    (
        (Phase.DISPATCHED,),
        (Event.START,),
        Row(Phase.RUNNING, (Effect.REPORT_START, Effect.COUNT_RUN)),
    ),
    (
        (Phase.DISPATCHED,),
        (Event.START_ACKNOWLEDGED,),
        Row(Phase.RUNNING, (Effect.ACK_EARLY, Effect.COUNT_RUN)),
    ),
    ((*_WAITING, *_ACTIVE, Phase.CANCELED), (Event.RETURN,), Row(Phase.REPORTING)),
    ((*_WAITING, Phase.RUNNING), (Event.KILLED,), Row(Phase.REPORTING)),
    # --- its outcome
    ((Phase.REPORTING,), (Event.HANDLED,), Row(Phase.FINISHED)),
    ((Phase.REPORTING,), (Event.WRITE_PENDING,), Row(Phase.AWAITING_RESULT, (Effect.FREE_SLOT,))),
    ((Phase.AWAITING_RESULT,), (Event.WRITE_STORED,), Row(Phase.FINISHED)),
    # --- requests for a settlement
    ((Phase.RECEIVED,), (Event.ACK, *_REJECTIONS), Row(Phase.UNTRACKED, _SETTLE)),
    (_IN_POOL, (Event.ACK,), Row(None, (Effect.ACK_EARLY,))),
    (_IN_POOL, _REJECTIONS, Row(None)),
    (_ENDED, (Event.ACK, *_REJECTIONS), Row(None)),
    # --- back to the broker
    (_WAITING, (Event.WITHDRAW,), Row(Phase.SETTLED, _SETTLE, Settlement.RELEASE)),
    ((Phase.RECEIVED,), (Event.DECLINE,), Row(Phase.SETTLED, _SETTLE, Settlement.DECLINE)),
    (
        (Phase.RUNNING, Phase.REPORTING, Phase.AWAITING_RESULT),
        (Event.RELEASE,),
        Row(Phase.SETTLED, _SETTLE, Settlement.RELEASE),
    ),
    ((Phase.REPORTING,), (Event.INTERRUPT,), Row(Phase.SETTLED, _SETTLE, Settlement.INTERRUPT)),
    ((Phase.REPORTING,), (Event.HOLD,), Row(Phase.SETTLED, _SETTLE, Settlement.HOLD)),
    # --- kills
    ((Phase.RUNNING,), (Event.STOP,), Row(Phase.STOPPING)),
    (_ACTIVE, (Event.CANCEL,), Row(Phase.CANCELED, (Effect.UNCOUNT_RUN,))),
    # --- finalization
    ((*_WAITING, *_ACTIVE), (Event.REVOKE,), Row(Phase.FINALIZING)),
    (
        (Phase.RECEIVED, Phase.REPORTING, Phase.AWAITING_RESULT),
        (Event.FINALIZE,),
        Row(Phase.FINALIZING),
    ),
    ((Phase.FINALIZING,), (Event.DEFER,), Row(None, (Effect.KEEP, Effect.FREE_SLOT))),
    ((Phase.FINALIZING,), (Event.DEAD_LETTER,), Row(None, (), Settlement.DROP)),
    ((Phase.FINALIZING,), (Event.FINALIZED,), Row(Phase.FINALIZED, _SETTLE)),
    ((Phase.FINALIZING,), (Event.PASS_ON,), Row(Phase.FINALIZED, _SETTLE, Settlement.RELEASE)),
    ((Phase.FINALIZING,), (Event.ADOPTED,), Row(Phase.FINALIZED, (Effect.KEEP,))),
)

TABLE: Final = {
    (phase, event): row for phases, events, row in _ROWS for phase in phases for event in events
}


@cache
def advance(state: RunState, event: Event) -> tuple[RunState, tuple[Effect, ...]] | None:
    """Return the next state and the effects of an event, or None if it does not apply."""
    if (row := TABLE.get((state.phase, event))) is None:
        return None
    phase, effects = row.phase or state.phase, row.effects
    settlement = row.settlement or state.settlement or REQUESTS.get(event)
    if event is Event.ACK and state.settlement is not None:
        effects = ()
    if phase is Phase.FINISHED and settlement is not None:
        phase, effects = Phase.SETTLED, _SETTLE
    if Effect.SETTLE in effects:
        settlement = settlement or Settlement.ACK
    return RunState(phase, settlement), effects
