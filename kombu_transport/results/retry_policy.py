"""Computes the pause between two attempts while the cluster cannot be reached, by a retry policy.

a program, a worker's main process   as many attempts as the policy allows
a worker's task, if the user has     no limit, because a task that has done its work would count as
set no number of attempts            failed. After the worker was told to stop: `LAST_TRIES`
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Any

from kombu_transport.errors import ResultsUnavailable
from kombu_transport.worker.shutdown import is_told

logger = logging.getLogger(__name__)

LAST_TRIES = 10
"""Most further attempts of a task after its worker was told to stop. They take some 20 s."""

LOGGED = 20
"""This many attempts are logged. After that, each 60th attempt is."""

SPACE_WAIT_S = 60.0
SPACE_RETRY_S = 0.25


class SpaceWait:
    """Lets a worker wait while the cluster frees space.

    The wait is limited: if every worker waited for ever, no message would leave the full cluster.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._deadline: float | None = None

    def pause(self, error: Exception) -> bool:
        """Sleep until the next attempt. Return False if there is none."""
        if self._deadline is None:
            self._deadline = time.monotonic() + SPACE_WAIT_S
            logger.error("%s waits for free space: %s", self._what, error)
        elif time.monotonic() >= self._deadline:
            return False
        time.sleep(SPACE_RETRY_S)
        return True


def pause_s(
    policy: Mapping[str, Any], error: Exception, lost: int, what: str, *, endless: bool = False
) -> float:
    """Return the seconds until the next attempt, after `lost` failed ones, and log the error.

    policy: `retry_policy` of a result backend. what: name of the service, for the log. endless: a
    worker's task waits, and the user has set no number of attempts. Raise `ResultsUnavailable` if
    the policy allows no other attempt.
    """
    tries = policy["max_retries"]
    if endless:
        tries = LAST_TRIES if is_told() else None
    if tries is not None and lost > tries:
        text = f"cannot reach {what} after {lost} attempts: {error}"
        raise ResultsUnavailable(text) from error
    step = policy["interval_start"] + policy["interval_step"] * (lost - 1)
    pause = float(min(step, policy["interval_max"]))
    if lost <= LOGGED or not lost % 60:
        of_all = "" if tries is None else f" of {tries}"
        logger.error(
            "cannot reach %s: %s; attempt %d%s is in %g s", what, error, lost, of_all, pause
        )
    return pause
