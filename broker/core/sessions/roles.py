"""Role-based access control: the role that each operation requires, and what a user can see.

A session has the role of its user in its virtual host. A session that needs no login has the
highest role.
"""

from collections.abc import Mapping
from typing import Any, Final, get_args

import msgspec

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.metadata.users import user_error
from broker.core.sessions.checks import grants_error
from broker.core.sessions.logins import LOCAL, ClientAuth
from broker.core.sessions.sessions import LocalSessions
from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.wire.access import (
    ALL_VHOSTS,
    NODE,
    SECRET_CLIENT,
    SUMMARY_CLIENT,
    AccessOperation,
    Role,
    cost_error,
)
from broker.wire.commands import command_for, encode
from broker.wire.plans import STALE, TOPOLOGY, Caller, Plan, Send
from broker.wire.running_tasks import INBOX_KEY
from broker.wire.webhooks import WEBHOOK_CHANGES, WEBHOOKS

MINIMUM_ROLE: Final[Mapping[type, Role]] = {
    # Regular application and worker operations, unless overridden below.
    **dict.fromkeys(get_args(p.ServiceOperation), Role.APP),
    p.DeclareExchange: Role.APP,
    p.DeleteExchange: Role.APP,
    p.BindExchange: Role.APP,
    p.UnbindExchange: Role.APP,
    p.DeclareQueue: Role.APP,
    p.DeleteQueue: Role.APP,
    p.ApplyArguments: Role.APP,  # which could also delete the queue and declare it again
    p.BindQueue: Role.APP,
    p.UnbindQueue: Role.APP,
    # Session management.
    p.Hello: Role.NOBODY,
    p.Goodbye: Role.NOBODY,
    p.Describe: Role.MONITOR,
    # Read-only access to names and statistics.
    p.Inspect: Role.MONITOR,
    p.FindTasks: Role.MONITOR,
    p.ListKeys: Role.MONITOR,
    p.ReadQueueHistory: Role.MONITOR,
    p.ListLocks: Role.MONITOR,
    p.ShowLock: Role.MONITOR,
    p.ListWaits: Role.MONITOR,
    p.CountCaches: Role.MONITOR,
    p.CountTasks: Role.MONITOR,
    p.CountKeyRuns: Role.MONITOR,
    p.ShowHistory: Role.MONITOR,
    p.ListGoneWorkers: Role.MONITOR,
    p.ListDeploys: Role.MONITOR,
    # Operations that affect other users' applications.
    p.SetPolicy: Role.OPERATOR,
    p.DeletePolicy: Role.OPERATOR,
    p.PauseQueue: Role.OPERATOR,
    p.PauseTask: Role.OPERATOR,
    p.ResumeDelivery: Role.OPERATOR,
    p.MuteWarning: Role.OPERATOR,
    p.UnmuteWarning: Role.OPERATOR,
    p.SetKey: Role.OPERATOR,
    p.HoldKey: Role.OPERATOR,
    p.FindErasable: Role.OPERATOR,
    p.EraseRuns: Role.OPERATOR,
    p.BreakLock: Role.OPERATOR,
    p.EndSession: Role.OPERATOR,
    # Users and security.
    p.SetUser: Role.ADMIN,
    p.DeleteUser: Role.ADMIN,
    p.SetSecurity: Role.ADMIN,
    p.KeepHistory: Role.ADMIN,
    # The result store does not know the virtual host of a result.
    p.CountOldResults: Role.ADMIN,
    p.PurgeResults: Role.ADMIN,
    p.RecordBackup: Role.ADMIN,
    p.UnwatchBackups: Role.ADMIN,
    **dict.fromkeys(WEBHOOK_CHANGES, Role.ADMIN),
}
"""The minimum role that each operation requires."""

ADMIN_INSPECT_KINDS: Final = ("users", "security", WEBHOOKS)
"""`Inspect` kinds that are restricted to admins."""

CLUSTER_INSPECT_KINDS: Final = ("status",)
"""`Inspect` kinds that describe the whole cluster and require a role in all virtual hosts."""


def permission_error_message(operation: p.AnyOperation, user: str, role: Role, vhost: str) -> str:
    """Return the error message for an operation that a user's role does not permit."""
    needed = MINIMUM_ROLE[type(operation)].name.lower()
    has = role.name.lower() if role else "no role"
    is_for_worker = isinstance(operation, p.PutResult) and operation.key.startswith(INBOX_KEY)
    what = "a request to a worker" if is_for_worker else type(operation).__name__
    return (
        f"{what} requires the {needed} role in virtual host '{vhost}', but "
        f"user '{user}' has {has}: an admin can grant the required role with `raftmq user grant`"
    )


KEEP_MS_MAX: Final = 366 * 24 * 3_600_000


class AccessRules:
    """Resolves the roles of sessions, and validates and routes user management operations."""

    def __init__(self, cluster: Cluster, sessions: LocalSessions, auth: ClientAuth = LOCAL) -> None:
        self._cluster, self._access, self._sessions = cluster, cluster.access, sessions
        self._auth = auth

    def is_restricted(self, session: int) -> bool:
        """Return whether a local session needs a login and is limited to its user's roles."""
        local = self._sessions.by_session.get(session)
        return self._auth.requires_login(self._access, is_remote=local is None or local.is_remote)

    def role(self, session: int, vhost: str) -> Role:
        """Return a local session's role in a virtual host, or in all of them for `*`."""
        if self._internal_name(session) == SECRET_CLIENT:
            return Role.MONITOR
        if not self.is_restricted(session):
            return Role.ADMIN
        record, local = self._cluster.registry.get(session), self._sessions.by_session.get(session)
        user = record.user if record is not None else ""
        role = self._access.granted_role(user, vhost)
        if user == NODE and local is not None and local.link is not None and local.link.is_own:
            # The HTTP server authorizes requests itself. It uses this session to count messages,
            # list names, and settle messages that were fetched before security was enabled.
            return max(role, Role.APP)
        return role

    def sees_content(self, session: int, vhost: str) -> bool:
        """Return whether a session's responses may contain error messages and task arguments.

        The monitor role sees only names, statistics and exception classes. So does the client that
        summarizes messages for it, unless it reads them with an operation of the app role.
        """
        is_summary = self._internal_name(session) == SUMMARY_CLIENT
        return self.role(session, vhost) >= Role.APP and not is_summary

    def _internal_name(self, session: int) -> str:
        """Return the client name of a session that the node has opened as itself, or ""."""
        record = self._cluster.registry.get(session)
        return record.client.get("name", "") if record is not None and record.user == NODE else ""

    def plan(self, caller: Caller, operation: AccessOperation, fresh: bool) -> Plan:
        """Validate an access management operation and return its routing plan."""
        if fault := self._validate(operation):
            return p.RefusedAnswer(operation.seq, Code.INVALID_ARGUMENT, fault)
        if refusal := self._check_last_admin(caller, operation):
            return p.RefusedAnswer(operation.seq, refusal.code, refusal.text) if fresh else STALE
        if isinstance(operation, p.EndSession):
            target = self._cluster.registry.get(operation.target)
            if target is None and not fresh:
                return STALE
            if target is not None and self.role(caller.session, target.vhost) < Role.OPERATOR:
                text = (
                    f"session {target.id} belongs to virtual host '{target.vhost}', where you do "
                    "not have the operator role"
                )
                return p.RefusedAnswer(operation.seq, Code.ACCESS_REFUSED, text)
        return [Send(TOPOLOGY, encode(command_for(operation, caller)))]

    def _check_last_admin(self, caller: Caller, operation: AccessOperation) -> Refusal | None:
        """Keep a remote admin from locking itself out. With security on, the shard does that."""
        if self._access.on or not self.is_restricted(caller.session):
            return None
        if isinstance(operation, p.DeleteUser):
            return self._access.check_last_admin(operation.name, {})
        if isinstance(operation, p.SetUser) and operation.grants and ALL_VHOSTS in operation.grants:
            return self._access.check_last_admin(operation.name, operation.grants)
        return None

    def users(self) -> list[Any]:
        """Return all users as plain, serializable data."""
        return [msgspec.to_builtins(view) for view in self._access.views()]

    def can_view(self, session: int, vhost: str) -> bool:
        """Return whether a session's user may view a virtual host's names and statistics."""
        return self.role(session, vhost) >= Role.MONITOR

    def check_inspect_permission(self, session: int, what: str) -> str:
        """Return an error if a session's user may not inspect `what` at all, otherwise ""."""
        role = self.role(session, ALL_VHOSTS)
        needed = (
            Role.ADMIN
            if what in ADMIN_INSPECT_KINDS
            else Role.MONITOR
            if what in CLUSTER_INSPECT_KINDS
            else Role.NOBODY
        )
        if role >= needed:
            return ""
        return f"'{what}' requires the {needed.name.lower()} role in all virtual hosts (*)"

    def _validate(self, operation: AccessOperation) -> str:
        """Return an error message if a user management operation is invalid, otherwise ""."""
        if not isinstance(operation, p.SetUser | p.DeleteUser):
            return ""
        limits, name = self._cluster.config, operation.name
        grants = operation.grants if isinstance(operation, p.SetUser) else None
        is_new = isinstance(operation, p.SetUser) and operation.new
        if fault := user_error(name, grants or {}, is_new=is_new):
            return fault
        if fault := limits.length_error("name", name, "name_bytes_max"):
            return fault
        if isinstance(operation, p.DeleteUser):
            return ""
        if not 0 <= operation.keep_ms <= KEEP_MS_MAX:
            return f"keep_ms {operation.keep_ms} is not between 0 and {KEEP_MS_MAX}"
        password = operation.password
        if operation.new and password is None:
            return "a new user needs a password"
        if password is not None and not (8 <= len(password.salt) <= 64 == 2 * len(password.digest)):
            return "invalid password hash: create it with `broker.security.credentials`"
        if password is not None and (fault := cost_error(password.cost)):
            return fault
        return grants_error(grants or {}, limits, self._cluster.topology.vhosts())
