"""The protocol for users: who may log in, and what each may do in which virtual host.

Shard 0 keeps the users. An operation stands beside the command that it becomes.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, Final, TypeAlias

import msgspec

from broker.wire.base import ClientCommand, ClientOperation, Command

EVERYWHERE: Final = "*"
"""In a grant: all virtual hosts."""
ADMIN_NAME: Final = "admin"
"""The user that a new cluster has if its nodes are started with an admin password."""
GUEST: Final = "guest"
"""The user of a program that names none."""

NODE: Final = ":node"
"""In place of a user: a node, or who has the secret of the nodes. No user has such a name."""

PASSWORD_BYTES: Final = 1024
"""Limit for a password. A longer one is a mistake, for example the path of the wrong file."""


class Role(IntEnum):
    """What a user may do in a virtual host. Each role may do what those below it may."""

    NOBODY = 0  #: nothing but log in
    MONITOR = 1  #: see names and numbers, but no message, argument or value
    APP = 2  #: all that an application and its workers do
    OPERATOR = 3  #: also change policies, break locks and end the sessions of others
    ADMIN = 4  #: also change users, nodes, limits and security; only in all virtual hosts


ROLES: Final[Mapping[str, Role]] = {role.name.lower(): role for role in Role if role}
"""By the name that people type."""


class ScryptCost(msgspec.Struct, frozen=True, array_like=True):
    """The parameters of scrypt (RFC 7914)."""

    n: int  #: CPU and memory cost, a power of two
    r: int  #: block size
    p: int  #: parallelization

    @property
    def memory_bytes(self) -> int:
        """The memory that OpenSSL allocates for one hash."""
        return 128 * self.r * (self.n + self.p + 2)


LEGACY_COST: Final = ScryptCost(1 << 14, 8, 1)
"""The cost of every hash that was stored without one. It must never change."""

PASSWORD_COST: Final = LEGACY_COST
"""The cost of new hashes. A release that raises it must keep using `LEGACY_COST` while a node lacks
`Feature.PASSWORD_COSTS`, because such a node drops the parameters."""

_WORK_MAX: Final = 16 * LEGACY_COST.n * LEGACY_COST.r
"""Limit of n * r * p, because any login attempt makes a node compute the hash: about 256 MiB."""


def cost_fault(cost: ScryptCost) -> str:
    """Return why a node does not accept a hash with this cost; "" if it does."""
    n, r, p = cost.n, cost.r, cost.p
    if (
        n >= LEGACY_COST.n
        and not n & (n - 1)
        and r >= LEGACY_COST.r
        and 1 <= p <= _WORK_MAX // (n * r)
    ):
        return ""
    return (
        f"invalid scrypt parameters n={n}, r={r}, p={p}: n must be a power of two and at least "
        f"{LEGACY_COST.n}, r at least {LEGACY_COST.r}, and n * r * p between 1 and {_WORK_MAX}"
    )


class PasswordHash(msgspec.Struct, frozen=True, array_like=True):
    """A password as the cluster keeps it; see `broker.security.credentials`."""

    salt: bytes
    digest: bytes
    until_ms: int = 0  #: Unix time after which it does not count any more; 0: none
    cost: ScryptCost = LEGACY_COST


class SetUser(ClientOperation, frozen=True, tag=90):
    """Add or change a user. Confirmed.

    password: None leaves it as it is. keep_ms: how long the password before it counts too.

    grants: virtual host or `*` -> role. `Role.NOBODY` takes the role away. Others stay.

    new: the user must not exist yet; otherwise the user must exist.
    """

    name: str
    password: PasswordHash | None = None
    keep_ms: int = 0
    grants: dict[str, int] | None = None
    new: bool = False


class UserPut(ClientCommand, frozen=True, tag=120):
    """Add or change a user; see `SetUser`."""

    name: str
    password: PasswordHash | None
    keep_ms: int
    grants: dict[str, int] | None
    new: bool


class DeleteUser(ClientOperation, frozen=True, tag=91):
    """Delete a user. Confirmed. All nodes end the sessions of this user."""

    name: str


class UserDelete(ClientCommand, frozen=True, tag=121):
    """Delete a user."""

    name: str


class SetSecurity(ClientOperation, frozen=True, tag=92):
    """Say whether clients must log in with a user and a password. Confirmed."""

    on: bool


class SecuritySet(ClientCommand, frozen=True, tag=122):
    """Say whether clients must log in."""

    on: bool


class AccessFound(Command, frozen=True, tag=123):
    """Begin the users with `admin`. Nothing happens if there have been users before.

    on: clients must log in from now on, because the cluster is new.

    again: the admin's password was lost. Replace it, whatever users there are.
    """

    password: PasswordHash
    on: bool
    again: bool = False


class EndSession(ClientOperation, frozen=True, tag=93):
    """End the session of another client. Confirmed; NOT_FOUND if there is none."""

    target: int  #: its id


class SessionEnd(ClientCommand, frozen=True, tag=124):
    """End the session of another client."""

    target: int


class UserView(msgspec.Struct, frozen=True, kw_only=True):
    """A user, as people see it."""

    name: str
    grants: dict[str, str]  #: virtual host or `*` -> role
    passwords: int  #: how many count at the moment
    old_until_ms: int = 0  #: Unix time until which the password before the newest counts; 0: none


class AuditRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A decision, or a login that was refused."""

    at: str  #: time of day, UTC
    node: str
    user: str
    address: str  #: of the client
    did: str
    what: dict[str, Any]
    outcome: str = ""

    @property
    def is_refused(self) -> bool:
        """Whether nothing was done."""
        return self.outcome.startswith("refused")


DONE_KEPT: Final = 1000
REFUSED_KEPT: Final = 200
"""Records of the audit log that people can look at. Refusals do not push out what was done."""


class LoggedOut(msgspec.Struct, frozen=True, kw_only=True):
    """A session that ends if clients have to log in."""

    id: int
    user: str
    vhost: str
    node: str
    client: dict[str, str] = {}  #: what it says of itself: hostname, pid, name, ...
    why: str


class SecurityView(msgspec.Struct, frozen=True, kw_only=True):
    """Whether clients must log in, and what stands against it."""

    on: bool
    sessions: list[LoggedOut] = []
    nodes: dict[str, list[str] | None] = {}
    """Node -> the settings that it lacks to go on with the others; None: it has not answered."""


def not_ready(seen: SecurityView) -> str:
    """Return how many clients and nodes could not go on with security; "" if all could."""
    lacking = [name for name, lacks in seen.nodes.items() if lacks is None or lacks]
    count = len(seen.sessions)
    parts = [f"{count:,} client{'s' if count > 1 else ''}"] if count else []
    parts += [f"node{'s' if len(lacking) > 1 else ''} {', '.join(lacking)}"] if lacking else []
    return " and ".join(parts)


AccessOperation: TypeAlias = SetUser | DeleteUser | SetSecurity | EndSession
AccessCommand: TypeAlias = UserPut | UserDelete | SecuritySet | AccessFound | SessionEnd

ACCESS_CHANGES: Final[Mapping[type[ClientOperation], type[Command]]] = {
    SetUser: UserPut,
    DeleteUser: UserDelete,
    SetSecurity: SecuritySet,
    EndSession: SessionEnd,
}
"""Operation -> its command: see `base.converted`."""
