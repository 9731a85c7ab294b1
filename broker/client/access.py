"""The methods of a `Client` for users, and for switching security on and off.

    password = client.add_user("shop", {"shop": "app"})
    client.set_user("shop", password="another", keep_old=7 * 86_400)

The client hashes new passwords, so no node receives them in clear text.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from broker.client.session.checks import check_name, check_number, checked_seconds
from broker.client.session.session import Session
from broker.errors import InvalidArgument
from broker.security.credentials import generated, hashed
from broker.wire.access import (
    PASSWORD_BYTES,
    ROLES,
    DeleteUser,
    EndSession,
    PasswordHash,
    SecurityView,
    SetSecurity,
    SetUser,
    UserView,
)

KEEP_S_MAX: Final = 366 * 86_400.0
_ID_MAX: Final = (1 << 63) - 1


class AccessCalls(Session):
    """Methods for users and security. All but `end_session` need the role admin. While security is
    off, every client has all roles."""

    def users(self, *, timeout: float | None = None) -> list[UserView]:
        """Return all users, the oldest first."""
        return msgspec.convert(self.inspect("users", timeout=timeout), list[UserView])

    def add_user(
        self,
        name: str,
        grants: Mapping[str, str],
        password: str | None = None,
        *,
        timeout: float | None = None,
    ) -> str:
        """Add a user and return the user's password.

        grants: the role for each virtual host, or for `*`, which means all virtual hosts. Roles are
        monitor, app, operator and admin. password: None generates one. Raise `PreconditionFailed`
        if the user exists.
        """
        password = generated() if password is None else password
        self._set_user(name, password, grants, keep_ms=0, new=True, timeout=timeout)
        return password

    def set_user(
        self,
        name: str,
        *,
        password: str | None = None,
        keep_old: float = 0.0,
        grants: Mapping[str, str | None] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the password or the roles of a user. Raise `NotFound` if the user does not exist.

        keep_old: seconds for which the old password stays valid beside the new one. grants: see
        `add_user`; a role of None removes the user's role there. Roles in other virtual hosts do
        not change.
        """
        keep_ms = int(checked_seconds("keep_old", keep_old, 0.0) * 1000)
        if keep_old > KEEP_S_MAX:
            raise InvalidArgument(f"keep_old {keep_old:g} is more than {KEEP_S_MAX:g} seconds")
        self._set_user(name, password, grants, keep_ms=keep_ms, new=False, timeout=timeout)

    def delete_user(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a user, and end the user's sessions. Raise `NotFound` if the user does not
        exist."""
        check_name("name", name)
        self.call(lambda seq: DeleteUser(seq, name), timeout)

    def security(self, *, timeout: float | None = None) -> SecurityView:
        """Return whether security is on, and which clients and nodes are not ready for it."""
        return msgspec.convert(self.inspect("security", timeout=timeout), SecurityView)

    def set_security(self, on: bool, *, timeout: float | None = None) -> None:
        """Switch security on or off. While it is on, clients must log in.

        Switching it on disconnects all clients that have not logged in. Raise `PreconditionFailed`
        if no user is an admin.
        """
        if type(on) is not bool:
            raise InvalidArgument(f"on must be true or false, not {on!r}")
        self.call(lambda seq: SetSecurity(seq, on), timeout)

    def end_session(self, session: int, *, timeout: float | None = None) -> None:
        """End another client's session, by its id. Its messages return to their queues, and its
        locks are released."""
        check_number("session", session, 1, _ID_MAX)
        self.call(lambda seq: EndSession(seq, session), timeout)

    def _set_user(
        self,
        name: str,
        password: str | None,
        grants: Mapping[str, str | None] | None,
        *,
        keep_ms: int,
        new: bool,
        timeout: float | None,
    ) -> None:
        check_name("name", name)
        numbers = None if grants is None else {v: _number(v, role) for v, role in grants.items()}
        digest = None if password is None else _hash_of(password)
        self.call(lambda seq: SetUser(seq, name, digest, keep_ms, numbers, new), timeout)


def _number(vhost: str, role: str | None) -> int:
    check_name("vhost", vhost)
    if role is None:
        return 0
    number = ROLES.get(role)
    if number is None:
        raise InvalidArgument(f"role {role!r} is unknown; choose one of {', '.join(ROLES)}")
    return int(number)


def _hash_of(password: object) -> PasswordHash:
    """Hash a new password. Error messages do not contain the password."""
    if not isinstance(password, str) or not password or not password.isprintable():
        raise InvalidArgument("a password must be a text of printable characters, not empty")
    data = password.encode()
    if len(data) > PASSWORD_BYTES:
        raise InvalidArgument(f"the password has {len(data)} bytes; the limit is {PASSWORD_BYTES}")
    return hashed(data)
