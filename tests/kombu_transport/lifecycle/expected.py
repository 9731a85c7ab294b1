"""Expected results, history and errback calls for each task outcome."""

from typing import NamedTuple

PROCESS_POOLS = ("prefork", "spawn")


class Expected(NamedTuple):
    state: str  #: result backend state of the task and of the rest of its chain
    error: str  #: the class of the stored exception
    runs: int  #: number of times the task function starts
    history: tuple[str, ...]
    status: str  #: task history status that every interface must report
    errbacks: int = 0


def succeeded(*history: str, runs: int = 1) -> Expected:
    return Expected("SUCCESS", "", runs, (*history, "success"), "success")


def failed(error: str, status: str = "failure", runs: int = 1) -> Expected:
    return Expected("FAILURE", error, runs, (status,), status, errbacks=1)


def revoked(errbacks: int, runs: int = 0) -> Expected:
    return Expected("REVOKED", "TaskRevokedError", runs, ("revoked",), "revoked", errbacks)


LOST = failed("WorkerLostError", "lost")

EXPECTED = {
    "success": succeeded(),
    "exception": failed("KeyError"),
    "base_exception": LOST,
    "retry": succeeded("retry", runs=2),
    # By raising Ignore, a task prevents Celery from storing a state or running callbacks.
    "ignore": Expected("PENDING", "", 1, ("ignored",), "ignored"),
    "reject": failed("Reject", "rejected"),
    "replace": succeeded("ignored", runs=2),
    "soft_time_limit": failed("SoftTimeLimitExceeded"),
    "hard_time_limit": failed("TimeLimitExceeded"),
    "expired": revoked(errbacks=1),
    "expired_prefetched": revoked(errbacks=1),
    "revoked": revoked(errbacks=0),
    "revoked_prefetched": revoked(errbacks=0),
    "terminated": revoked(errbacks=0, runs=1),
    "purged": revoked(errbacks=1),
    "dropped": revoked(errbacks=1),
    "merged": Expected("SUCCESS", "", 0, ("merged",), "merged"),
    "unique": Expected("SUCCESS", "", 0, ("merged",), "merged"),
    "unknown": failed("NotRegistered", "rejected", runs=0),
    "process_killed": LOST,
    "worker_killed": LOST,
    "warm_shutdown": succeeded(),
    "cold_shutdown": LOST,
    "interrupted": succeeded("interrupted", runs=2),
}

WITH_LATE_ACK = {
    "base_exception": succeeded("crashed", runs=2),
    "process_killed": succeeded("crashed", runs=2),
    # Nothing records that a first delivery has started: see docs/reference/compatibility.md.
    "worker_killed": succeeded(runs=2),
    "cold_shutdown": succeeded(runs=2),
}
"""Overrides for a task with `acks_late` and `reject_on_worker_lost`."""


def expected_for(cell) -> Expected:
    outcome, ack = cell.outcome, cell.ack
    if outcome == "base_exception" and cell.pool in PROCESS_POOLS:
        # Celery stores it. Other pools replace it with WorkerLostError.
        return failed("CancelledError")
    return (WITH_LATE_ACK.get(outcome) if ack == "late" else None) or EXPECTED[outcome]
