"""Creates a cluster's initial users, `admin` and `app`, and resets the admin password."""

from typing import Final

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.sessions.logins import ClientAuth
from broker.core.sessions.topology_reads import TopologyReads
from broker.core.shard.shard import Shard
from broker.wire.access import ALL_VHOSTS, APP_NAME, NODE, Role, UserPut
from broker.wire.commands import AccessFound, encode
from broker.wire.plans import TOPOLOGY

START_MS: Final = 60_000
"""How long a client must have been connected for the cluster to count as in use.

Until then, creating the first user can also enable security.
"""
SECURITY_OFF_WARNING: Final = (
    f"created the first user, '{p.ADMIN_NAME}', but security is off: anyone who can reach a node "
    "has full access. Run `raftmq security status` to see which clients would be locked out, then "
    "`raftmq security on` to enable security"
)


class FirstAdmin:
    """Creates the `admin` user if this node was started with an admin password.

    A new cluster starts with security enabled if this node has all the required network security
    settings, regardless of which node leads first or the order in which nodes start. In a cluster
    that is already in use, only the user is created.
    """

    def __init__(self, cluster: Cluster, auth: ClientAuth, reads: TopologyReads) -> None:
        self._cluster, self._auth, self._reads = cluster, auth, reads
        self.has_reset = False  #: the password was reset; repeating that would undo later changes
        self._is_reading = False  #: a read of the current users is in progress
        self._leaves_open = False  #: the admin was created without enabling security

    def access_changed(self) -> None:
        """Notice the reset before a later change of the password hides it."""
        user = self._cluster.access.get(p.ADMIN_NAME)
        self.has_reset |= user is not None and self._auth.admin in user.passwords

    def lead(self, shard: Shard) -> None:
        """Create the admin user when this node becomes the leader of a new metadata shard."""
        if shard.number == TOPOLOGY and not shard.machine.limits_index:
            self._create_admin(on=self._auth.is_safe)

    def run(self) -> None:
        """Create the admin user or reset its password if necessary. Called once a second."""
        cluster, admin = self._cluster, self._auth.admin
        if admin is None or not cluster.serving():
            return
        if self._leaves_open and cluster.access.changed:
            self._leaves_open = False
            if not self._auth.requires_login(cluster.access, is_remote=True):
                self._auth.warn(SECURITY_OFF_WARNING)
        if self._auth.resets_admin and not self.has_reset:
            self._create_admin(on=False, again=True)
        elif not cluster.access.changed and not self._is_reading:
            # This node's replica may be stale, and the cluster may already have users and clients.
            self._is_reading = True
            self._reads.wait(self._create_admin_if_missing)
            self._reads.begin()

    def _create_admin_if_missing(self) -> None:
        self._is_reading = False
        if not self._cluster.access.changed:
            self._create_admin(on=self._auth.founds and not self._is_used())

    def _is_used(self) -> bool:
        """Return whether any client has been connected for longer than `START_MS`.

        Enabling security would disconnect such clients. The sessions of the nodes' HTTP servers are
        not affected, so opening the dashboard does not count as use.
        """
        before_ms = self._cluster.unix_ms - START_MS
        return any(
            record.opened_ms < before_ms and record.user != NODE
            for record in self._cluster.registry
        )

    def _create_admin(self, *, on: bool, again: bool = False) -> None:
        cluster, admin = self._cluster, self._auth.admin
        if admin is None:
            return
        self._leaves_open = not (on or again)
        commands = [encode(AccessFound(admin, on, again))]
        if self._auth.app is not None and not again:
            # It must come second, because a cluster that has any user creates no admin.
            grants = {ALL_VHOSTS: int(Role.APP)}
            commands.append(encode(UserPut(0, 0, 0, APP_NAME, self._auth.app, 0, grants, new=True)))
        for command in commands:
            if cluster.shard_zero.in_service:
                cluster.shard_zero.inbox.add_first(command)
            else:
                cluster.submit(TOPOLOGY, command)
