"""Aggregates the cache statistics of all nodes."""

from collections import Counter
from collections.abc import Iterable

import msgspec

from broker.wire.cache import DirectoryView


class CacheTotals(msgspec.Struct, frozen=True, kw_only=True):
    """Cache statistics for the whole cluster. `DirectoryView` has those of a single node."""

    nodes: int  #: number of nodes that reported
    reads: int
    writes: int
    expired: int
    invalidations: int
    heeded: int
    recalls: int
    lapses: int
    fencings: int
    copies: int
    sessions: int  #: number of sessions that have copies
    clients: dict[
        str, int
    ]  #: totals of the clients' counters, keyed by the names in `CLIENT_COUNTERS`


def totals(directories: Iterable[DirectoryView]) -> CacheTotals:
    """Sum the nodes' statistics. A session that has copies from several nodes counts once."""
    told = list(directories)
    sums = {
        field.name: sum(getattr(each, field.name) for each in told)
        for field in msgspec.structs.fields(DirectoryView)
        if field.type is int
    }
    sessions = {session for each in told for session in each.sharers}
    clients: Counter[str] = Counter()
    for each in told:
        clients.update(each.clients)
    return CacheTotals(
        nodes=len(told), sessions=len(sessions), clients=dict(sorted(clients.items())), **sums
    )
