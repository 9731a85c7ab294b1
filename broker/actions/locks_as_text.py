"""Terminal output for locks."""

from typing import Final

from broker.services.locks.graph import party_text
from broker.tables import Cell, Columns, fields, format_listing
from broker.text.formatting import age_text, timestamp_text
from broker.wire.locks import LockHolder, LockView

LOCKS: Final[Columns] = {
    "DOMAIN": lambda lock: lock.domain or "-",
    "NAME": lambda lock: lock.name,
    "MODE": lambda lock: _mode(lock),
    "HELD BY": lambda lock: _held_by(lock),
    "HELD FOR": lambda lock: age_text(lock.holders[0].held_ms / 1000) if lock.holders else "-",
    "TOKEN": lambda lock: lock.holders[0].token if lock.holders else "-",
    "WAITING": lambda lock: lock.waiting,
    "SHARD": lambda lock: lock.shard,
}
_HOLDERS: Final[Columns] = {
    "HOLDER": lambda holder: party_text(holder.by),
    "TOKEN": lambda holder: holder.token,
    "HELD FOR": lambda holder: age_text(holder.held_ms / 1000),
    "COUNT": lambda holder: holder.count,
    "LEASE": lambda holder: holder.lease,
    "NODE": lambda holder: holder.by.node or "-",
    "NOTE": lambda holder: holder.note,
}
_WAITERS: Final[Columns] = {
    "WAITER": lambda waiter: party_text(waiter.by),
    "MODE": lambda waiter: "upgrade" if waiter.upgrades else waiter.mode,
    "WAIT TIME": lambda waiter: age_text(waiter.waited_ms / 1000),
    "DEADLINE": lambda waiter: _time(waiter.deadline_ms),
    "REQUEST": lambda waiter: waiter.request,
    "NODE": lambda waiter: waiter.by.node or "-",
}


def format_lock(lock: LockView) -> str:
    """Format a lock with its holders and waiters."""
    known: list[tuple[str, Cell]] = [
        ("lock", lock.name),
        ("domain", lock.domain or "- (the default domain)"),
        ("virtual host", lock.vhost),
        ("shard", lock.shard),
        ("mode", _mode(lock)),
        ("held by", lock.held),
        ("waiting", lock.waiting),
    ]
    if lock.free_at_ms is not None:
        known.append(("lease lost", f"available again at {timestamp_text(lock.free_at_ms)}"))
    lines = [
        *fields(known),
        *format_listing(lock.holders, _HOLDERS, lock.held),
        *format_listing(lock.waiters, _WAITERS, lock.waiting, numbered=True),
    ]
    return "\n".join(lines)


def holder_text(holder: LockHolder) -> str:
    """Describe a lock holder, including its fencing token and how long it has held the lock."""
    note = f", {holder.note!r}" if holder.note else ""
    since = age_text(holder.held_ms / 1000)
    return f"{party_text(holder.by)}, token {holder.token}, for {since}{note}"


def _held_by(lock: LockView) -> str:
    if not lock.holders:
        return "- (lease lost)" if lock.free_at_ms is not None else "-"
    more = f" and {lock.held - 1:,} more" if lock.held > 1 else ""
    return f"{_party(lock.holders[0])}{more}"


def _party(holder: LockHolder) -> str:
    by = holder.by
    process = f" {by.pid or '?'}@{by.host or '?'}" if by.pid or by.host else ""
    return f"{by.session}/{by.agent}{process}"


def _mode(lock: LockView) -> str:
    return f"{lock.mode} ({lock.held} of {lock.limit})" if lock.limit else lock.mode


def _time(ms: int | None) -> str | None:
    return None if ms is None else timestamp_text(ms)
