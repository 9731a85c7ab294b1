"""`Client` methods for managing users and enabling or disabling security.

    password = client.add_user("shop", {"shop": "app"})
    client.set_user("shop", password="another", keep_old=7 * 86_400)

New passwords are hashed in the client, so these calls never send them in plaintext.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from broker.client.session.checks import check_name, check_number, checked_seconds
from broker.client.session.session import Session
from broker.errors import InvalidArgument
from broker.security.credentials import generate_password, hash_password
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
    """`Client` mixin for user management and security.

    Every method except `end_session` requires the admin role. While security is disabled, every
    client has all roles.
    """

    def users(self, *, timeout: float | None = None) -> list[UserView]:
        """Return all users, oldest first."""
        return msgspec.convert(self.inspect("users", timeout=timeout), list[UserView])

    def add_user(
        self,
        name: str,
        grants: Mapping[str, str],
        password: str | None = None,
        *,
        timeout: float | None = None,
    ) -> str:
        """Create a user and return its password.

        Args:
            name: The user name.
            grants: Maps each virtual host, or `*` for all virtual hosts, to a role: monitor, app,
                operator or admin.
            password: The initial password, or None to generate one.

        Raises:
            PreconditionFailed: The user already exists.
        """
        password = generate_password() if password is None else password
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
        """Change a user's password or roles.

        Args:
            name: The user name.
            password: The new password, or None to keep the current one.
            keep_old: Seconds for which the old password remains valid alongside the new one.
            grants: Roles to change, as in `add_user`. A role of None revokes the user's role in
                that virtual host. Virtual hosts that are not listed are unaffected.

        Raises:
            NotFound: The user does not exist.
        """
        keep_ms = int(checked_seconds("keep_old", keep_old, 0.0) * 1000)
        if keep_old > KEEP_S_MAX:
            raise InvalidArgument(f"keep_old {keep_old:g} exceeds {KEEP_S_MAX:g} seconds")
        self._set_user(name, password, grants, keep_ms=keep_ms, new=False, timeout=timeout)

    def delete_user(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a user and close its sessions. Raise `NotFound` if it does not exist."""
        check_name("name", name)
        self.call(lambda seq: DeleteUser(seq, name), timeout)

    def security(self, *, timeout: float | None = None) -> SecurityView:
        """Return whether security is enabled, and which clients and nodes are not ready for it."""
        return msgspec.convert(self.inspect("security", timeout=timeout), SecurityView)

    def set_security(self, on: bool, *, timeout: float | None = None) -> None:
        """Enable or disable security. While it is enabled, clients must authenticate.

        Enabling security disconnects all unauthenticated clients.

        Raises:
            PreconditionFailed: No user has the admin role.
        """
        if type(on) is not bool:
            raise InvalidArgument(f"on must be true or false, not {on!r}")
        self.call(lambda seq: SetSecurity(seq, on), timeout)

    def end_session(self, session: int, *, timeout: float | None = None) -> None:
        """Terminate another client's session, given its id.

        The session's unacknowledged messages are requeued, and its locks expire after their TTL.
        """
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
        numbers = (
            None if grants is None else {v: _role_number(v, role) for v, role in grants.items()}
        )
        digest = None if password is None else _hash_password(password)
        self.call(lambda seq: SetUser(seq, name, digest, keep_ms, numbers, new), timeout)


def _role_number(vhost: str, role: str | None) -> int:
    check_name("vhost", vhost)
    if role is None:
        return 0
    number = ROLES.get(role)
    if number is None:
        raise InvalidArgument(f"role {role!r} is unknown; choose one of {', '.join(ROLES)}")
    return int(number)


def _hash_password(password: object) -> PasswordHash:
    """Validate and hash a new password. Error messages never include the password."""
    if not isinstance(password, str) or not password or not password.isprintable():
        raise InvalidArgument("the password must be a non-empty string of printable characters")
    data = password.encode()
    if len(data) > PASSWORD_BYTES:
        raise InvalidArgument(f"the password has {len(data)} bytes; the limit is {PASSWORD_BYTES}")
    return hash_password(data)
