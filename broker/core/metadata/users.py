"""The cluster's users and its security switch, replicated to every node.

A new cluster has no users until `AccessFound` or `UserPut` creates the first one. `SecuritySet`
turns security on or off. While security is on, clients must log in; while it is off, every client
has full access, unless its node requires a login (see `broker.server.exposure`).
"""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from broker.core.metadata.logouts import Logouts
from broker.core.shard.contract import Context, Refusal
from broker.errors import Code
from broker.wire import access as wire
from broker.wire.lasting_limits import LastingLimit

USERS_MAX: Final = 1000
"""Maximum number of users. Never change it: all replicas must agree."""


class UserRecord(msgspec.Struct, frozen=True, array_like=True):
    """A user."""

    name: str
    passwords: list[wire.PasswordHash]  #: password hashes, newest first; at most two
    grants: dict[str, int]  #: virtual host or `*` -> `Role`
    changed: int  #: log index of the user's last change


class AccessState(msgspec.Struct, frozen=True, array_like=True):
    """The user list and the security switch, as stored in a checkpoint."""

    users: list[UserRecord] = []
    on: bool = False
    changed: int = 0


class Access:
    """The cluster's users, keyed by name, and whether security is on."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._users: dict[str, UserRecord] = {}
        self.logouts = Logouts()
        self.on = False  #: clients must log in
        self.changed = 0  #: log index of the last change, or 0

    # --- views ----------------------------------------------------------------------------

    def __iter__(self) -> Iterator[UserRecord]:
        """Yield all users, oldest first."""
        return iter(self._users.values())

    def get(self, name: str) -> UserRecord | None:
        return self._users.get(name)

    def granted_role(self, name: str, vhost: str) -> wire.Role:
        """Return a user's role in a virtual host. Pass `*` to get the user's cluster-wide role."""
        user = self._users.get(name)
        return wire.Role.NOBODY if user is None else role_in(user.grants, vhost)

    def views(self) -> list[wire.UserView]:
        """Return all users in the form shown to operators."""
        return [_view(user, self._context.now_ms) for user in self._users.values()]

    # --- commands -------------------------------------------------------------------------

    def put(self, command: wire.UserPut) -> Refusal | None:
        """Add or change a user."""
        name, user = command.name, self._users.get(command.name)
        if command.new and user is not None:
            return Refusal(Code.PRECONDITION_FAILED, f"user '{name}' already exists")
        if not command.new and user is None:
            return _no_user(name)
        if user is None and len(self._users) >= USERS_MAX:
            return Refusal(Code.RESOURCE_EXHAUSTED, LastingLimit.USERS.format(USERS_MAX))
        grants = {**(user.grants if user is not None else {}), **(command.grants or {})}
        grants = {
            vhost: _capped_role(vhost, role) for vhost, role in sorted(grants.items()) if role > 0
        }
        if fault := self._last_admin(name, grants):
            return fault
        passwords = user.passwords if user is not None else []
        if command.password is not None:
            passwords = self._rotate_passwords(passwords, command.password, command.keep_ms)
        self._store(name, passwords, grants)
        return None

    def delete(self, command: wire.UserDelete) -> Refusal | None:
        """Delete a user."""
        if command.name not in self._users:
            return _no_user(command.name)
        if fault := self._last_admin(command.name, {}):
            return fault
        del self._users[command.name]
        self.logouts.forget(command.name)
        self.changed = self._context.index
        return None

    def end_login(self, command: wire.LoginEnd) -> None:
        """Record that a user has logged out."""
        if command.user in self._users:
            self.logouts.add(command)

    def set_security(self, command: wire.SecuritySet) -> Refusal | None:
        """Turn security on or off. Turning it on requires an admin with a password."""
        if command.on and not self._admins():
            text = (
                "security requires a user who has a password and the admin role "
                "in all virtual hosts"
            )
            return Refusal(Code.PRECONDITION_FAILED, text)
        if command.on != self.on:
            self.on, self.changed = command.on, self._context.index
        return None

    def initialize_admin(self, command: wire.AccessFound) -> None:
        """Create the initial `admin` user, or reset its lost password."""
        if self.changed and not command.again:
            return
        user = self._users.get(wire.ADMIN_NAME)
        if user is not None and user.passwords[:1] == [command.password]:
            return  # a duplicate command
        grants = {
            **(user.grants if user is not None else {}),
            wire.ALL_VHOSTS: int(wire.Role.ADMIN),
        }
        self._store(wire.ADMIN_NAME, [command.password], dict(sorted(grants.items())))
        self.on = self.on or command.on

    # --- checkpoints ----------------------------------------------------------------------

    def state(self) -> AccessState:
        return AccessState(list(self._users.values()), self.on, self.changed)

    def load(self, state: AccessState) -> None:
        """Restore the users from a checkpoint."""
        self._users = {user.name: user for user in state.users}
        self.on, self.changed = state.on, state.changed

    # --- helpers --------------------------------------------------------------------------

    def _store(self, name: str, passwords: list[wire.PasswordHash], grants: dict[str, int]) -> None:
        self.changed = self._context.index
        self._users[name] = UserRecord(name, passwords, grants, self.changed)

    def _rotate_passwords(
        self, old: list[wire.PasswordHash], new: wire.PasswordHash, keep_ms: int
    ) -> list[wire.PasswordHash]:
        if not keep_ms or not old:
            return [new]
        until_ms = self._context.now_ms + keep_ms
        if 0 < old[0].until_ms < until_ms:
            until_ms = old[0].until_ms
        return [new, msgspec.structs.replace(old[0], until_ms=until_ms)]

    def _admins(self) -> list[str]:
        return [user.name for user in self if user.passwords and _is_admin(user.grants)]

    def _last_admin(self, name: str, grants: Mapping[str, int]) -> Refusal | None:
        """Return a rejection if this change would remove the last admin while security is on."""
        return self.check_last_admin(name, grants) if self.on else None

    def check_last_admin(self, name: str, grants: Mapping[str, int]) -> Refusal | None:
        """Return a rejection if no admin would remain once this user has only `grants`."""
        if _is_admin(grants) or self._admins() != [name]:
            return None
        return Refusal(Code.PRECONDITION_FAILED, only_admin_text(name))


def only_admin_text(name: str) -> str:
    return f"'{name}' is the only admin: give another user this role first"


def user_error(name: str, grants: Mapping[str, int], *, is_new: bool) -> str:
    """Return an error message if a user's name or roles are invalid, otherwise ""."""
    if not name or ":" in name or not name.isprintable():
        return "a user name must consist of printable characters other than ':'"
    if is_new and name != name.strip():
        return f"the user name '{name}' has leading or trailing whitespace"
    for vhost, role in grants.items():
        if not wire.Role.NOBODY <= role <= wire.Role.ADMIN:
            return f"role {role} is not between 0 and {int(wire.Role.ADMIN)}"
        if role == wire.Role.ADMIN and vhost != wire.ALL_VHOSTS:
            return "the admin role applies to all virtual hosts: grant it on *"
    return ""


def role_in(grants: Mapping[str, int], vhost: str) -> wire.Role:
    """Return the role that the given grants confer in a virtual host."""
    return wire.Role(max(grants.get(wire.ALL_VHOSTS, 0), grants.get(vhost, 0)))


def _capped_role(vhost: str, role: int) -> int:
    """Limit a role to `Role.OPERATOR` unless it is granted for all virtual hosts."""
    return min(role, wire.Role.ADMIN if vhost == wire.ALL_VHOSTS else wire.Role.OPERATOR)


def _is_admin(grants: Mapping[str, int]) -> bool:
    return grants.get(wire.ALL_VHOSTS) == wire.Role.ADMIN


def _no_user(name: str) -> Refusal:
    return Refusal(Code.NOT_FOUND, f"there is no user '{name}'")


def _view(user: UserRecord, now_ms: int) -> wire.UserView:
    counting = [each for each in user.passwords if not 0 < each.until_ms <= now_ms]
    return wire.UserView(
        name=user.name,
        grants={vhost: wire.Role(role).name.lower() for vhost, role in user.grants.items()},
        passwords=len(counting),
        old_until_ms=counting[1].until_ms if len(counting) > 1 else 0,
    )
