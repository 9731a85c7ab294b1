"""A per-user session quota, which keeps one user from exhausting the cluster's sessions."""

from typing import Final

from broker.core.cluster.cluster import Cluster

RESERVE_DIVISOR: Final = 10
"""Divisor of `sessions_max` that gives the number of reserved sessions.

A user who already holds more than half of `sessions_max` cannot use the reserve.
"""


def too_many_sessions(cluster: Cluster, user: str) -> str:
    """Return an error message if a logged-in user may not open another session, otherwise "".

    Without this quota, an application that leaks sessions could lock out all other users, including
    the admin.
    """
    registry, most = cluster.registry, cluster.shard_zero.machine.limits.sessions_max
    if len(registry) < most - most // RESERVE_DIVISOR:
        return ""
    own = registry.count_of(user)
    if 2 * own <= most:
        return ""
    return (
        f"user '{user}' has {own:,} of {most:,} sessions, and the rest are reserved for other "
        "users: check whether an application is leaking sessions, or increase sessions_max"
    )
