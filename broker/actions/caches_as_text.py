"""Terminal output for cache keys and cache statistics."""

from typing import Final

from broker.services.cache.totals import CacheTotals
from broker.tables import Cell, Columns, fields, format_item_table, format_listing
from broker.text.formatting import count_text, duration_text, process_text
from broker.wire.cache import CachedView, CacheParty, CacheWaiter

# A session whose lease is shown as "none" must renew the lease before it reads its cached copy, so
# that session cannot delay a write.
_COPIES: Final[Columns] = {
    "COPY": lambda copier: _session_text(copier.by),
    "LEASE": lambda copier: duration_text(copier.lives_ms / 1000) if copier.lives_ms else "none",
    "NODE": lambda copier: copier.by.node or "-",
}
_CACHE_WAITERS: Final[Columns] = {
    "WAITER": lambda waiter: _cache_waiter(waiter),
    "OPERATION": lambda waiter: _operation_text(waiter),
    "NODE": lambda waiter: waiter.by.node or "-",
}
_STATES = {
    "quiet": "reads and writes are not blocked",
    "clearing": "a write is waiting for the cached copies to be invalidated or for their leases "
    "to expire",
    "recalling": "the owner has been asked to release the key",
    "writing": "a write is in progress",
}


def format_cached_key(seen: CachedView) -> str:
    """Format a cache key with its cached copies and waiters."""
    value: Cell = f"{seen.size:,} bytes" if seen.number is None else f"the number {seen.number}"
    if not seen.version:
        value = "- (no value)"
    known: list[tuple[str, Cell]] = [
        ("key", seen.key),
        ("cache", seen.cache),
        ("shard", f"{seen.shard}, led by node {seen.node}"),
        ("value", value),
        ("version", seen.version or None),
        ("ttl", duration_text(seen.ttl_ms / 1000) if seen.ttl_ms >= 0 else None),
        ("state", _state(seen)),
        ("waiting", seen.waiting),
        ("copies", seen.shared),
    ]
    lines = fields(known)
    if seen.owner is not None:
        owner = {"OWNER": _COPIES["COPY"], "LEASE": _COPIES["LEASE"], "NODE": _COPIES["NODE"]}
        lines += [
            "",
            format_item_table([seen.owner], owner),
            "The owner may have a newer value in memory.",
        ]
    lines += format_listing(seen.sharers, _COPIES, seen.shared)
    lines += format_listing(seen.waiters, _CACHE_WAITERS, seen.waiting, numbered=True)
    return "\n".join(lines)


def totals_lines(total: CacheTotals) -> list[str]:
    """Format the cluster-wide cache statistics."""
    clients = total.clients
    hits, misses = clients.get("hits", 0), clients.get("misses", 0)
    return fields(
        [
            ("hits", f"{hits:,} of {hits + misses:,} keys read, as reported by clients"),
            ("lost", f"{clients.get('lost', 0):,} changes that existed only in client memory"),
            ("copies", f"{total.copies:,} cached by {count_text(total.sessions, 'session')}"),
            ("leader reads", total.reads),
            ("written", total.writes),
            ("expired", total.expired),
            ("invalidated", f"{total.invalidations:,} copies, {total.heeded:,} acknowledged"),
            ("recalled", f"{total.recalls:,} keys from their owners"),
            ("leases that expired while blocking a write", total.lapses),
            ("sessions that lost the keys they owned", total.fencings),
        ]
    )


def _state(seen: CachedView) -> str:
    for_so_long = "" if seen.state == "quiet" else f" for {duration_text(seen.state_ms / 1000)}"
    return f"{seen.state}{for_so_long}: {_STATES.get(seen.state, '?')}"


def _cache_waiter(waiter: CacheWaiter) -> str:
    return _session_text(waiter.by) if waiter.by.session else "the leader (the key has expired)"


def _operation_text(waiter: CacheWaiter) -> str:
    if not waiter.by.session:
        return "delete"
    return "write" if waiter.writes else "read"


def _session_text(party: CacheParty) -> str:
    return f"session {party.session}{process_text(party.pid, party.host)}"
