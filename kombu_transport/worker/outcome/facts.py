"""What `decision` is told about a task, what it can ask for, and what it returns."""

from enum import Enum, auto
from typing import Any, Final, NamedTuple

import msgspec
from celery import states

from broker.wire.task_ends import EndState

VALUE_LOST: Final = "The task succeeded, but its return value was lost."
CONTINUED: Final = (EndState.SUCCESS, EndState.RETRY, EndState.IGNORED)
"""The ends of a run after which its workflow continues."""


class Abilities(NamedTuple):
    """What a result backend can do. See `unsent_steps.abilities_of`."""

    is_readable: bool = True  #: with `rpc://`, only the caller can read a result
    can_recount: bool = False  #: a chord's part may be reported twice
    #: a result names its message, writes can be fenced, and a chord has only one outcome
    names_runs: bool = False


class DecisionCause(Enum):
    """Why a worker has to decide a task's outcome."""

    CERTAIN = auto()  #: nothing can contradict the reason
    REDELIVERED = auto()  #: an earlier run has ended, but the message was not settled
    WORKER_LOST = auto()
    RUN_LOST = auto()  #: the last run has not reported its outcome, and is not running
    TRACER_ERROR = auto()  #: Celery's tracer has failed, and then tried to report that
    UNSTORED = auto()  #: this worker has failed to store a failure
    REJECTED_SUCCESS = auto()  #: a result or a successor was rejected for good
    REMOVED = auto()  #: revoked, expired or removed from its queue
    MERGED = auto()


class Signal(Enum):
    """Specifies which Celery signal and event announce a final state."""

    SUCCESS = auto()  #: only the event
    FAILURE = auto()
    REVOKED = auto()
    NONE = auto()


class DeadLetter(Enum):
    """Specifies when a task that the worker marks as failed is also kept in `celery.failed`."""

    NEVER = auto()
    WITH_KEEP_FAILED = auto()
    ALWAYS = auto()


class TaskOutcome(NamedTuple):
    """How a task has ended."""

    state: str
    result: Any = None  #: an exception, a return value, or the signature that continues the task
    end: EndState | None = None  #: for the task history; None if the run is already recorded
    note: BaseException | str = ""  #: the error in the task history
    signal: Signal = Signal.NONE
    traceback: str | None = None
    dead_letter: DeadLetter = DeadLetter.NEVER
    is_dropped: bool = False  #: the message is rejected, and goes to the dead-letter exchange


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """A claim on the outcome of a run, as stored in the cluster. Add fields only at the end."""

    is_success: bool
    token: int  #: the fencing token of the claimant's delivery
    value: tuple[bytes, str, str] | None = None  #: (data, content type, encoding), if it was kept
    #: `RETRY` or `IGNORED` if `value` is the signature of a retry or replacement, and `FAILURE` if
    #: it is an exception. `IGNORED` without `is_success` marks a released claim.
    outcome: EndState = EndState.SUCCESS
    cleared: tuple[str, ...] = ()  #: the successors that are absent, or that the task has removed
    steps: str = ""  #: the key of the `Steps` in which a retry or replacement is sent

    @property
    def is_lost(self) -> bool:
        """Whether the run was given up without an outcome, so that a later delivery may run."""
        return not self.is_success and self.outcome is not EndState.FAILURE

    @property
    def needs_run(self) -> bool:
        """Whether only another run can provide a value that the claim could not hold."""
        return self.is_success and self.value is None

    @property
    def has_outcome(self) -> bool:
        """Whether the claimant's run has ended, even if the claim has been released since."""
        return not self.is_lost or self.outcome is EndState.IGNORED


class Origin(Enum):
    """Which message a stored state comes from. Task IDs can be reused."""

    NONE = auto()  #: nothing is stored, or an earlier message has stored it
    LIKELY_OWN = auto()  #: by its time, or stored by the task's own code
    OWN = auto()
    LATER = auto()
    OWN_RETRY = auto()  #: a later message of its call that has retried more often, or succeeded


class Stored(NamedTuple):
    """A task's state in the result backend."""

    outcome: TaskOutcome = TaskOutcome(states.PENDING)
    origin: Origin = Origin.NONE
    is_same_call: bool = False  #: it is from a retry or replacement in this message's call

    @property
    def own_state(self) -> str:
        is_own = self.origin in (Origin.OWN, Origin.LIKELY_OWN)
        return self.outcome.state if is_own else str(states.PENDING)

    @property
    def proves_success(self) -> bool:
        """Whether this message has run and sent its successors, which Celery does first."""
        return self.origin is Origin.OWN and self.outcome.state == states.SUCCESS

    @property
    def proves_end(self) -> bool:
        """Whether this message has succeeded or failed permanently, so that it must not run."""
        return self.origin is Origin.OWN and self.outcome.state in (states.SUCCESS, states.FAILURE)


class Facts(NamedTuple):
    """What is known about a task without a read."""

    cause: DecisionCause
    outcome: TaskOutcome  #: applies unless the task turns out to have another
    backend: Abilities
    calls_errbacks: bool = True
    is_guarded: bool = False  #: it has errbacks and successors, so its runs claim their outcome
    is_late: bool = False  #: it is acknowledged late
    is_part: bool = False  #: of a chord
    has_links: bool = False  #: a chord, a chain or errbacks
    may_retry: bool = False  #: Celery's `retry_on_worker_lost` applies
    is_recorded: bool = False  #: the delivery already carries a record of the run
    deliveries: int = 1
    is_failure_stored: bool = False  #: perhaps, by this worker's interrupted finalization
    is_marked: bool = False  #: the broker has delivered it only to be finalized
    is_dead_letter: bool = False
    is_revoked: bool = False
    is_readable: bool = True  #: the worker has its arguments and links
    stores_result: bool = True
    passes_value: bool = False  #: a successor or a chord uses its return value


class Read(Enum):
    """What a decision can ask for. The method of `Evidence` with the same name answers."""

    CLAIM = auto()
    CLAIMED_OUTCOME = auto()
    RESULT = auto()
    HAS_OTHER_MESSAGE = auto()
    HAS_QUEUED_CONTINUATION = auto()
    HAS_RETRY_RUN = auto()
    IS_REDRIVEN = auto()
    NEXT_STEP_STATE = auto()
    OUTCOME_FROM_NEXT_STEP = auto()
    RECENT_END = auto()
    RUNS_ELSEWHERE = auto()
    FIRST_CALL_RESULT = auto()
    FIRST_CALL_IS_UNFINISHED = auto()
    FIRST_CALL_END = auto()
    FIRST_CALL_IS_CANCELED = auto()
    # These also change something, and answer whether that was possible.
    ADOPT_RUN = auto()
    CLAIM_LOSS = auto()
    CLAIM_FAILURE = auto()
    SEND_RETRY = auto()


class PlanStep(Enum):
    """The steps of a plan. Each can be repeated after an error or a crash."""

    RELEASE_CLAIM = auto()  #: takes effect once the message is settled
    DEAD_LETTER = auto()
    SEND_SUCCESSORS = auto()
    SEND_CLAIMED = auto()  #: the retry or replacement
    SEND_AGAIN = auto()  #: a merged call that has to run itself
    STORE = auto()  #: the task's state, its part of a chord, and a failure for its chain
    STORE_ALONE = auto()  #: the same, but the chain has moved on
    COUNT = auto()  #: only its part of a chord
    REPAIR_CHORDS = auto()  #: those that have counted it as lost
    FAIL_REST = auto()  #: only the failure for its chain
    # These run the application's code, so a worker does not repeat them after an error.
    CALL_ERRBACKS = auto()
    ANNOUNCE = auto()


class Settle(Enum):
    """What happens to the message after the steps."""

    REMOVE = auto()
    REQUEUE = auto()  #: the broker redelivers it after a delay
    PASS_ON = auto()  #: released after a delay, so that another worker gets it
    ADOPTED = auto()  #: left to a run in this worker


class Plan(NamedTuple):
    outcome: TaskOutcome = TaskOutcome(states.PENDING)
    steps: tuple[PlanStep, ...] = ()
    settle: Settle = Settle.REMOVE
