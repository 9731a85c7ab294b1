"""HTTP handlers that list locks, show waiters and deadlocks, and break locks."""

from collections.abc import Sequence
from typing import Any

import msgspec

from broker.actions.locks import ShowLock, displayed_locks, find_lock
from broker.client import Client
from broker.errors import Code, Refused
from broker.http.responses import BadRequest, TextResponse, or_not_found
from broker.services.locks.graph import deadlock_text, graph_dot, graph_text, lock_text
from broker.wire.locks import Broken, DeadlockView, LockPage, WaitEdge
from broker.wire.secret_locks import HIDDEN, displayed_name, is_secret


class GraphView(msgspec.Struct, frozen=True):
    """The wait-for graph: clients waiting for locks, and the clients that block them."""

    edges: list[WaitEdge]
    cut: bool  #: whether the list was truncated


class DeadlocksView(msgspec.Struct, frozen=True):
    """The most recent deadlocks, newest first."""

    deadlocks: list[DeadlockView]


def locks(
    client: Client, after: Sequence[str] = (), after_domain: str | None = None, **chosen: Any
) -> LockPage:
    """List locks, one page at a time."""
    match after, after_domain:
        case [], None:
            place = None
        case [last], _:
            place = (after_domain or "", last)
        case [domain, last], None:
            place = (domain, last)
        case _:
            raise BadRequest(
                "after: send both values from the last `next`, or a lock name with after_domain"
            )
    if place and place[0] and place[1].startswith(HIDDEN):
        # If that lock has been released, repeating its domain at least skips no lock.
        lock = find_lock(client, place[1], place[0])
        place = (place[0], lock.name if lock else "")
    page = client.locks.list(after=place, **chosen)
    return LockPage(
        locks=displayed_locks(page.locks, chosen.get("prefix", "")),
        next=_displayed_cursor(client, page),
    )


def _displayed_cursor(client: Client, page: LockPage) -> tuple[str, str] | None:
    if page.next is None or not all(page.next):
        return page.next
    domain, name = page.next
    listed = (each for each in page.locks if (each.domain, each.name) == page.next)
    if lock := next(listed, None) or client.locks.show(name, domain):
        return domain, displayed_name(lock)
    return domain, HIDDEN if is_secret(domain, name) else name


def waits(client: Client, domain: str | None = None, format: str = "json") -> object:
    """List waiting clients and the clients that block them, as `json`, `text` or `dot`."""
    seen = client.locks.waits(domain)
    match format:
        case "dot":
            return TextResponse(graph_dot(seen), "text/vnd.graphviz")
        case "text":
            return TextResponse(graph_text(seen) + "\n", "text/plain")
    return GraphView(seen.edges, seen.cut)


def deadlocks(client: Client, domain: str | None = None, format: str = "json") -> object:
    """List recent deadlocks, as `json` or `text`."""
    found = client.locks.waits(domain).deadlocks
    if format == "text":
        return TextResponse("\n\n".join(map(deadlock_text, found)) + "\n", "text/plain")
    return DeadlocksView(found)


def break_lock(client: Client, name: str, domain: str = "", token: int = 0) -> Broken:
    """Forcibly release a lock so that the next waiter acquires it."""
    wanted = ShowLock(name=name, domain=domain)
    seen = or_not_found(find_lock(client, name, domain), wanted.missing(client))
    if token and token not in [holder.token for holder in seen.holders]:
        text = f"lock {lock_text(domain, name)} is not currently held with token {token}"
        raise Refused(text, Code.NOT_FOUND)
    return client.locks.break_seen(seen, token)
