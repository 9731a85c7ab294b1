"""Throttles password guessing without locking out misconfigured clients.

A password that has already failed is rejected without hashing and is not counted again. A worker
that keeps restarting with an outdated password therefore does not block other clients.

After 10 different wrong passwords in a minute, further logins for that user from that address must
wait and retry. Passwords that this node has already verified bypass the throttle.
"""

from collections import deque
from typing import Final

FAILURES_MAX: Final = 10
FAILURE_WINDOW_MS: Final = 60_000
BACKOFF_MS_MAX: Final = 30_000
"""Maximum wait between login attempts.

The wait starts at 1 s after 10 wrong passwords in a minute, and doubles with each further failure.
"""
KEPT_MAX: Final = 10_000


class LoginThrottle:
    """Tracks the failed login attempts on this node. All times are in milliseconds."""

    def __init__(self) -> None:
        self._wrong: dict[bytes, int] = {}
        """Digests of rejected credentials, with the user record's `changed` value at the time."""
        self._times: dict[tuple[str, str], deque[int]] = {}  #: (user, address) -> failure times

    def record_failure(self, key: bytes, changed: int, user: str, address: str, now: int) -> None:
        """Record a failed password check."""
        self._wrong.pop(key, None)
        self._wrong[key] = changed
        who = user, address
        times = self._times.pop(who, None) or deque(maxlen=2 * FAILURES_MAX)
        times.append(now)
        self._times[who] = times
        if len(self._wrong) > KEPT_MAX:
            del self._wrong[next(iter(self._wrong))]
        if len(self._times) > KEPT_MAX:
            del self._times[next(iter(self._times))]

    def was_wrong(self, key: bytes, changed: int) -> bool:
        """Return whether this password has already failed since the user was last modified."""
        return self._wrong.get(key) == changed

    def is_throttled(self, user: str, address: str, now: int) -> bool:
        """Return whether recent failures limit this user and address to one check at a time."""
        return self._count_recent_failures(user, address, now) >= FAILURES_MAX

    def wait_ms(self, user: str, address: str, now: int) -> int:
        """Return the delay before the next password may be checked, or 0 if there is no delay."""
        lately = self._count_recent_failures(user, address, now)
        if lately < FAILURES_MAX:
            return 0
        pause = min(1000 << (lately - FAILURES_MAX), BACKOFF_MS_MAX)
        return max(0, self._times[user, address][-1] + pause - now)

    def _count_recent_failures(self, user: str, address: str, now: int) -> int:
        return sum(now - at < FAILURE_WINDOW_MS for at in self._times.get((user, address), ()))
