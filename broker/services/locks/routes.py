"""Validates lock operations and routes each to the shard of its domain.

All locks of a domain are on one shard.

    OpenLease                       a one-step saga that responds with the shard number
    operations that change a lock   one command
    RenewLeases, AskLocks           a query to the leader; see `service.py`
    ListLocks, ListWaits            queries to all shards, or to the domain's shard

Locks are listed in (domain, name) order, so most of a page usually comes from the shard of the
domain in which it starts. The node requests a full page from that shard and a smaller share from
each of the others. If a shard has more locks than were requested, the page ends at that point.
"""

from typing import Final

import msgspec

from broker import protocol as p
from broker.config import Config
from broker.protocol import REQUESTS_MAX
from broker.wire import commands as c
from broker.wire import locks as wire
from broker.wire import plans
from broker.wire.base import convert_struct
from broker.wire.placement import shard_of

SHARE_MIN: Final = 8
"""Minimum number of locks that are requested from each shard for one page of a listing."""

_page = msgspec.msgpack.Decoder(wire.LockPage)
_waits = msgspec.msgpack.Decoder(wire.Waits)


def _list_plan(caller: plans.Caller, operation: p.ListLocks, config: Config) -> plans.Gather:
    domain, after, limit = operation.domain, operation.after, operation.limit
    plans.reject_if(plans.range_error(operation, (("limit", 1, wire.LOCKS_MAX),)))
    if any(len(text.encode()) > config.lock_name_bytes_max for text in after or ()):
        plans.reject_if("`after` must be the `next` value of a previous page of locks")
    shards = _shards(caller, domain, config)
    begins = "" if after is None else after[0]
    first = lock_shard(caller.vhost, begins if domain is None else domain, config)
    share = min(limit, max(SHARE_MIN, 2 * limit // len(shards)))
    queries = []
    for shard in shards:
        most = limit if shard == first else share
        question = convert_struct(wire.LocksQuestion, operation, caller, limit=most)
        queries.append(plans.make_query(shard, wire.LIST, question))

    def join(answers: list[msgspec.Raw]) -> p.AnyAnswer:
        return p.Replied(
            operation.seq, _merge_pages([_page.decode(each) for each in answers], limit)
        )

    return plans.Gather(queries, join)


def _merge_pages(pages: list[wire.LockPage], limit: int) -> wire.LockPage:
    """Merge the shards' pages of locks into one sorted page.

    The merged page ends at the earliest point where a shard's page was truncated, because that
    shard may have more locks after it.
    """
    ends = min((page.next for page in pages if page.next is not None), default=None)
    locks = sorted(
        (lock for page in pages for lock in page.locks), key=lambda lock: (lock.domain, lock.name)
    )
    if ends is not None:
        locks = [lock for lock in locks if (lock.domain, lock.name) <= ends]
    if len(locks) > limit:
        locks = locks[:limit]
        ends = locks[-1].domain, locks[-1].name
    return wire.LockPage(locks=locks, next=ends)


def _waits_plan(caller: plans.Caller, operation: p.ListWaits, config: Config) -> plans.Gather:
    shards = _shards(caller, operation.domain, config)
    limit = min(wire.EDGES_MAX, max(1, wire.GRAPH_MAX // len(shards)))
    question = wire.WaitsQuestion(caller.vhost, operation.domain, limit)
    data = msgspec.msgpack.encode(question)

    def join(answers: list[msgspec.Raw]) -> p.AnyAnswer:
        parts = [_waits.decode(answer) for answer in answers]
        deadlocks = [deadlock for part in parts for deadlock in part.deadlocks]
        # The sort is stable, so a shard's simultaneous deadlocks keep their order.
        deadlocks.sort(key=lambda deadlock: deadlock.at_ms, reverse=True)
        joined = wire.Waits(
            edges=[edge for part in parts for edge in part.edges],
            deadlocks=deadlocks[: wire.DEADLOCKS_MAX],
            cut=any(part.cut for part in parts),
        )
        return p.Replied(operation.seq, joined)

    return plans.Gather([plans.Query(shard, wire.WAITS, data) for shard in shards], join)


def _shards(caller: plans.Caller, domain: str | None, config: Config) -> list[int]:
    if domain is not None:
        return [lock_shard(caller.vhost, domain, config)]
    return list(range(1, config.shards))


NUMBER_MAX: Final = (1 << 63) - 1
"""Maximum value of a lease, agent, request or token number."""
BOUNDS: Final = tuple((field, 0, NUMBER_MAX) for field in ("lease", "agent", "token", "request"))
PERMITS_MAX: Final = 1_000_000
"""Maximum number of permits of a semaphore."""
WAIT_MS_MAX: Final = 1 << 40
"""Maximum wait timeout, about 35 years."""

RENEW: Final = "lease.renew"
"""Name of the query that renews leases (`LeasesQuestion`)."""
ASK: Final = "lock.ask"
"""Name of the query that returns the status of lock requests (`RequestsQuestion`)."""


VERIFY: Final = "lock.verify"
"""Name of the query that answers a `VerifyLock` (`GrantQuestion`)."""


class GrantQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that a `VerifyLock` operation sends to the shard's leader."""

    lock: tuple[str, str, str]  #: (virtual host, domain, name)
    token: int


class LeasesQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that a `RenewLeases` operation sends to the shard's leader.

    The response has one value per lease: True if it was renewed, False if it doesn't exist, or None
    if that is not decided yet.
    """

    session: int
    leases: tuple[int, ...]


class RequestsQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that an `AskLocks` operation sends to the shard's leader.

    The response has one (outcome, token, cycle) per request.
    """

    session: int
    requests: tuple[int, ...]


def lock_shard(vhost: str, domain: str, config: Config) -> int:
    """Return the shard that holds a domain's locks. Shard 0 never holds locks."""
    return 1 + shard_of(vhost, domain, config.shards - 1)


def lock_fault(operation: wire.LocksOperation, config: Config) -> str:
    """Return an error for the first invalid field of an operation, or "" if it is valid."""
    return (
        _texts_fault(operation, config)
        or _numbers_fault(operation, config)
        or _listed_fault(operation)
        or _mode_fault(operation)
    )


def lock_plan(caller: plans.Caller, operation: wire.LocksOperation, config: Config) -> plans.Plan:
    """Return the commands or queries that execute a valid operation."""
    if isinstance(operation, p.ListWaits):
        return _waits_plan(caller, operation, config)
    if isinstance(operation, p.ListLocks):
        return _list_plan(caller, operation, config)
    shard = lock_shard(caller.vhost, operation.domain, config)
    match operation:
        case p.ShowLock():
            return plans.make_query(
                shard, wire.SHOW, convert_struct(wire.LockQuestion, operation, caller)
            )
        case p.VerifyLock(domain=domain, name=name, token=token):
            return plans.make_query(
                shard, VERIFY, GrantQuestion((caller.vhost, domain, name), token)
            )
        case p.RenewLeases(leases=leases):
            question = convert_struct(LeasesQuestion, operation, caller)
            return plans.make_query(shard, plans.kind_for_count(RENEW, len(leases)), question)
        case p.AskLocks(requests=requests):
            asked = convert_struct(RequestsQuestion, operation, caller)
            return plans.make_query(shard, plans.kind_for_count(ASK, len(requests)), asked)
    send = plans.Send(shard, c.encode(c.command_for(operation, caller)))
    return _open_lease_saga(operation.seq, send) if isinstance(operation, p.OpenLease) else [send]


def _open_lease_saga(seq: int, send: plans.Send) -> plans.Saga:
    """Open a lease and respond with its shard number."""
    yield send
    return p.Replied(seq, send.place)


# --- validation ---------------------------------------------------------------------------


def _texts_fault(operation: wire.LocksOperation, config: Config) -> str:
    if getattr(operation, "name", None) == "":
        return "the lock name must not be empty"
    for field, limit in (
        ("name", "lock_name_bytes_max"),
        ("domain", "lock_name_bytes_max"),
        ("prefix", "lock_name_bytes_max"),
        ("note", "lock_note_bytes_max"),
    ):
        text: str | None = getattr(operation, field, None)
        if text and (fault := config.length_error(field, text, limit)):
            return fault
    return ""


def _numbers_fault(operation: wire.LocksOperation, config: Config) -> str:
    if fault := plans.range_error(operation, BOUNDS):
        return fault
    match operation:
        case p.OpenLease(ttl_ms=ttl_ms):
            low, high = config.lease_ttl_ms_min, config.lease_ttl_ms_max
            if not low <= ttl_ms <= high:
                limits = "(lease_ttl_ms_min, lease_ttl_ms_max)"
                return f"ttl_ms {ttl_ms} is not between {low} and {high} {limits}"
        case p.AcquireLock(delay_ms=delay_ms) if not 0 <= delay_ms <= config.lock_delay_ms_max:
            high = config.lock_delay_ms_max
            return f"delay_ms {delay_ms} is not between 0 and {high} (lock_delay_ms_max)"
        case _:
            pass
    wait_ms: int = getattr(operation, "wait_ms", 0)
    if not -1 <= wait_ms <= WAIT_MS_MAX:
        text = f"wait_ms {wait_ms} is not between -1 and {WAIT_MS_MAX}"
        return f"{text}: use -1 to wait indefinitely, or 0 not to wait"
    return ""


def _listed_fault(operation: wire.LocksOperation) -> str:
    match operation:
        case p.RenewLeases(leases=numbers):
            field = "leases"
        case p.AskLocks(requests=numbers):
            field = "requests"
        case _:
            return ""
    if len(numbers) > REQUESTS_MAX:
        return f"too many {field}: {len(numbers)}; the limit is {REQUESTS_MAX} per request"
    for at, number in enumerate(numbers):
        if not 0 <= number <= NUMBER_MAX:
            return f"{field}[{at}] {number} is not between 0 and {NUMBER_MAX}"
    return ""


def _mode_fault(operation: wire.LocksOperation) -> str:
    if isinstance(operation, p.ConvertLock):
        if operation.mode not in (wire.Mode.SHARED, wire.Mode.EXCLUSIVE):
            modes = _listed(wire.Mode.SHARED, wire.Mode.EXCLUSIVE)
            return f"cannot convert a lock to mode {operation.mode}; valid modes are {modes}"
        return ""
    if not isinstance(operation, p.AcquireLock):
        return ""
    mode, limit = operation.mode, operation.limit
    if mode not in wire.Mode.__members__.values():
        return f"mode {mode} is invalid; valid modes are {_listed(*wire.Mode)}"
    if mode == wire.Mode.PERMIT and not 1 <= limit <= PERMITS_MAX:
        return f"limit {limit} (the number of permits) is not between 1 and {PERMITS_MAX}"
    if mode != wire.Mode.PERMIT and limit:
        return f"limit {limit} is only valid for mode PERMIT ({wire.Mode.PERMIT}): set it to 0"
    return ""


def _listed(*modes: wire.Mode) -> str:
    return ", ".join(f"{mode.name} ({mode.value})" for mode in modes)
