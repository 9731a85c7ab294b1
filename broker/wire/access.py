"""Protocol for users, authentication and per-virtual-host permissions.

Users are stored on the metadata shard. Each operation is defined next to its command.
"""

from collections.abc import Mapping
from enum import Enum, IntEnum, auto
from typing import Any, Final

import msgspec

from broker.wire.base import ClientCommand, ClientOperation, Command

ALL_VHOSTS: Final = "*"
"""Wildcard in a grant that matches all virtual hosts."""
ADMIN_NAME: Final = "admin"
"""Name of the user created in a new cluster whose nodes start with an admin password."""
APP_NAME: Final = "app"
"""Name of the user created together with it, if the nodes also have an application password."""
GUEST: Final = "guest"
"""Default user for a client that does not specify a user name."""

NODE: Final = ":node"
"""Pseudo-user for nodes and other holders of the cluster secret. It is not a valid user name."""

SUMMARY_CLIENT: Final = "http summary"
"""Name of the node's client that reads on behalf of an HTTP user with only the monitor role."""
SECRET_CLIENT: Final = "http secret"
"""Name of the node's client for HTTP requests that the cluster secret authenticates."""

PASSWORD_BYTES: Final = 1024
"""Maximum password length in bytes.

A longer value indicates a mistake, such as reading the password from the wrong file.
"""


class Role(IntEnum):
    """A user's permissions in a virtual host. Each role includes the lower roles."""

    NOBODY = 0  #: can only log in
    MONITOR = 1  #: can see names and statistics, but not messages, arguments, errors or values
    APP = 2  #: can do everything that an application and its workers need
    OPERATOR = 3  #: can also change policies, break locks and close other clients' sessions
    ADMIN = 4  #: can also manage users, nodes, limits and security; always cluster-wide


ROLES: Final[Mapping[str, Role]] = {role.name.lower(): role for role in Role if role}
"""Roles by their user-facing name."""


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
"""The scrypt parameters of every hash that was stored without them. They must never change."""

PASSWORD_COST: Final = LEGACY_COST
"""The scrypt parameters for new password hashes."""

_WORK_MAX: Final = 16 * LEGACY_COST.n * LEGACY_COST.r
"""Upper limit on scrypt's n * r * p, which corresponds to about 256 MiB of memory.

The cost must be limited because every login attempt makes a node compute a hash.
"""


def cost_error(cost: ScryptCost) -> str:
    """Return an error message if the scrypt parameters are invalid, or "" if they are valid."""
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
    """A stored password hash; see `broker.security.credentials`."""

    salt: bytes
    digest: bytes
    until_ms: int = 0  #: Unix time at which the password expires; 0: never
    cost: ScryptCost = LEGACY_COST


class SetUser(ClientOperation, frozen=True, tag=90):
    """Create or update a user. Confirmed.

    Attributes:
        password: The new password, or None to keep the current password.
        keep_ms: How long the previous password remains valid.
        grants: Maps a virtual host or `*` to a role. `Role.NOBODY` revokes the grant. Grants
            that are not listed are unchanged.
        new: If true, the user must not exist yet. Otherwise the user must exist.
    """

    name: str
    password: PasswordHash | None = None
    keep_ms: int = 0
    grants: dict[str, int] | None = None
    new: bool = False


class UserPut(ClientCommand, frozen=True, tag=120):
    """Create or update a user; see `SetUser`."""

    name: str
    password: PasswordHash | None
    keep_ms: int
    grants: dict[str, int] | None
    new: bool


class DeleteUser(ClientOperation, frozen=True, tag=91):
    """Delete a user. Confirmed. Every node closes the user's sessions."""

    name: str


class UserDelete(ClientCommand, frozen=True, tag=121):
    """Delete a user."""

    name: str


class SetSecurity(ClientOperation, frozen=True, tag=92):
    """Set whether clients must log in with a user name and password. Confirmed."""

    on: bool


class SecuritySet(ClientCommand, frozen=True, tag=122):
    """Set whether clients must log in."""

    on: bool


class AccessFound(Command, frozen=True, tag=123):
    """Create the initial `admin` user. This is a no-op if the cluster has ever had users.

    Attributes:
        on: Also require authentication, because the cluster is new.
        again: Reset a lost admin password, even if users already exist.
    """

    password: PasswordHash
    on: bool
    again: bool = False


class LoginEnd(Command, frozen=True, tag=194):
    """End a login of the HTTP API, so that its cookie is rejected. Requires `Release.V0_6`."""

    user: str
    ends_s: int  #: the login's expiry time in Unix seconds
    id: bytes


class EndSession(ClientOperation, frozen=True, tag=93):
    """Close another client's session. Confirmed; NOT_FOUND if the session does not exist."""

    target: int  #: session id


class SessionEnd(ClientCommand, frozen=True, tag=124):
    """Close another client's session."""

    target: int


class UserView(msgspec.Struct, frozen=True, kw_only=True):
    """A user account, as shown to operators."""

    name: str
    grants: dict[str, str]  #: virtual host or `*` -> role
    passwords: int  #: number of currently valid passwords
    old_until_ms: int = 0  #: Unix time at which the previous password expires; 0: there is none


class AuditRecord(msgspec.Struct, frozen=True, kw_only=True):
    """An audit log entry: an administrative action or a rejected login."""

    at: str  #: timestamp in UTC
    node: str
    user: str
    address: str  #: client address
    did: str
    what: dict[str, Any]
    outcome: str = ""

    @property
    def is_refused(self) -> bool:
        """Whether the action or login was rejected."""
        return self.outcome.startswith("refused")

    @property
    def ring(self) -> AuditRing:
        if self.is_refused:
            return AuditRing.REJECTIONS
        is_revocation = self.did in (CANCEL_WORKFLOW, REVOKE_TASKS)
        return AuditRing.REVOCATIONS if is_revocation else AuditRing.ACTIONS


CANCEL_WORKFLOW: Final = "cancel workflow"
REVOKE_TASKS: Final = "revoke tasks"

AUDIT_ACTIONS_KEPT: Final = 1000
AUDIT_REVOCATIONS_KEPT: Final = 200
AUDIT_REJECTIONS_KEPT: Final = 200
"""Number of recent audit records that are available for viewing."""


class AuditRing(Enum):
    """Records that share a limit. What applications do often must not evict operators' actions."""

    ACTIONS = auto()
    REVOCATIONS = auto()
    REJECTIONS = auto()

    @property
    def limit(self) -> int:
        if self is AuditRing.ACTIONS:
            return AUDIT_ACTIONS_KEPT
        return AUDIT_REJECTIONS_KEPT if self is AuditRing.REJECTIONS else AUDIT_REVOCATIONS_KEPT


class LoggedOut(msgspec.Struct, frozen=True, kw_only=True):
    """A session that would be closed if authentication were required."""

    id: int
    user: str
    vhost: str
    node: str
    client: dict[str, str] = {}  #: client properties: hostname, pid, name, ...
    why: str


ALLOWANCE: Final = "allowance"
"""The `Inspect` kind that returns an `Allowance`."""


class Allowance(msgspec.Struct, frozen=True, kw_only=True):
    """What a session may change, so that a dry run can reject what the real run would."""

    role: Role = Role.ADMIN  #: in the session's virtual host
    is_restricted: bool = False  #: the session needs a login
    name_bytes_max: int = 255  #: the node's setting
    cluster_name_bytes_max: int = 255  #: the cluster's limit, which only declarations obey
    header_bytes_max: int = 1 << 20
    usage: list[tuple[str, int, int]] = []  #: (name of a limit, objects in the cluster, limit)


class SecurityView(msgspec.Struct, frozen=True, kw_only=True):
    """Whether authentication is required, and which clients and nodes prevent enabling it."""

    on: bool
    sessions: list[LoggedOut] = []
    nodes: dict[str, list[str] | None] = {}
    """Maps each node to the settings that it needs in order to stay in the cluster, or to None if
    the node did not respond.
    """
    required_by: list[str] = []  #: nodes whose remote clients must log in even with security off


def describe_locked_out(seen: SecurityView) -> str:
    """Describe the clients and nodes that enabling security would lock out, or return ""."""
    lacking = [name for name, lacks in seen.nodes.items() if lacks is None or lacks]
    count = len(seen.sessions)
    parts = [f"{count:,} client{'s' if count > 1 else ''}"] if count else []
    parts += [f"node{'s' if len(lacking) > 1 else ''} {', '.join(lacking)}"] if lacking else []
    return " and ".join(parts)


AccessOperation = SetUser | DeleteUser | SetSecurity | EndSession
AccessCommand = UserPut | UserDelete | SecuritySet | AccessFound | LoginEnd | SessionEnd

ACCESS_CHANGES: Final[Mapping[type[ClientOperation], type[Command]]] = {
    SetUser: UserPut,
    DeleteUser: UserDelete,
    SetSecurity: SecuritySet,
    EndSession: SessionEnd,
}
"""Maps each user or security operation to its command; see `base.convert_struct`."""
