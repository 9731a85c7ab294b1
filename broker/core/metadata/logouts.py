"""The logins that users have ended by logging out, whose cookies every node must reject.

A login is identified by its expiry time and a random ID. Only a user's latest logouts are stored.
When an earlier one is dropped, it ends all of that user's logins that expire no later than it does.
Those have usually expired already, and no clock is involved, so an ended login never returns.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from broker.wire.access import LoginEnd

LOGOUTS_PER_USER_MAX: Final = 100
"""Number of logouts that are stored for each user. Never change it: all replicas must agree."""


class UserLogouts(msgspec.Struct, frozen=True, array_like=True):
    """The ended logins of one user."""

    user: str
    logins: tuple[tuple[int, bytes], ...] = ()  #: (expiry time, ID), sorted
    until_s: int = 0  #: every login that expires by this Unix time has ended too


class Logouts:
    """The ended logins of all users."""

    def __init__(self) -> None:
        self._by_user: dict[str, UserLogouts] = {}

    def __contains__(self, login: LoginEnd) -> bool:
        ended = self._by_user.get(login.user)
        return ended is not None and (
            login.ends_s <= ended.until_s or (login.ends_s, login.id) in ended.logins
        )

    def add(self, login: LoginEnd) -> None:
        """End a login. Repeating that has no effect."""
        if login in self:
            return
        ended = self._by_user.get(login.user) or UserLogouts(login.user)
        logins, until_s = sorted((*ended.logins, (login.ends_s, login.id))), ended.until_s
        if len(logins) > LOGOUTS_PER_USER_MAX:
            until_s, _ = logins.pop(0)
        self._by_user[login.user] = UserLogouts(login.user, tuple(logins), until_s)

    def forget(self, user: str) -> None:
        """Drop the logouts of a deleted user, whose cookies match no password anymore."""
        self._by_user.pop(user, None)

    def state(self) -> list[UserLogouts]:
        return list(self._by_user.values())

    def load(self, state: Iterable[UserLogouts]) -> None:
        """Restore the logouts from a checkpoint."""
        self._by_user = {each.user: each for each in state}
