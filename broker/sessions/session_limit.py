"""Keeps some sessions free for others if one user has opened most of them."""

from __future__ import annotations

from typing import Final

from broker.cluster.cluster import Cluster

FREE_FOR_OTHERS: Final = 10
"""The last tenth of all sessions is not for a user who has most of them."""


def too_many_sessions(cluster: Cluster, user: str) -> str:
    """Return why a user may open no further session; "" if he may.

    One program that opens sessions without end would lock out all others, the admin too.
    """
    registry, most = cluster.registry, cluster.shard_zero.machine.limits.sessions_max
    if not cluster.access.on or len(registry) < most - most // FREE_FOR_OTHERS:
        return ""
    own = registry.count_of(user)
    if 2 * own <= most:
        return ""
    return (
        f"user '{user}' has {own:,} of {most:,} sessions, and what is left is for other users: "
        "look for a program that opens too many, or raise sessions_max"
    )
