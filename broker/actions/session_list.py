"""Lists sessions, with the number of messages and locks that each one holds."""

from collections import Counter
from itertools import islice
from typing import Any, Final

import msgspec

from broker.errors import AccessRefused
from broker.wire.locks import LOCKS_MAX
from broker.wire.status import SessionStatus
lazy from broker.client import Client
lazy from broker.client.queues.statuses import own_queues
lazy from broker.tasks.selection import Selection, pages

PAGES_MAX: Final = 20
"""Maximum number of pages read from each queue and from the lock list. The rest is not counted."""


class SeenSession(msgspec.Struct, frozen=True, kw_only=True):
    """A session, with the messages and locks that it holds in the caller's virtual host."""

    id: int
    user: str
    vhost: str
    node: str
    program: str  #: the worker's name, or the name that the client reported
    host: str
    pid: str
    connected: bool  #: false while the session is in its grace period
    messages: int | None = None  #: unacknowledged messages; None in other virtual hosts
    locks: int | None = None
    unresponsive: bool = False  #: disconnected without closing its connection, so it may return


def list_session_usage(client: Client) -> list[SeenSession]:
    """Return all sessions except the caller's own, oldest first."""
    vhost = client.address.vhost
    sessions = msgspec.convert(client.inspect("sessions"), list[SessionStatus])
    try:
        messages, locks = _messages(client), _locks(client)
    except AccessRefused:  # the user is not allowed to read messages
        vhost, messages, locks = "", Counter(), Counter()
    return [
        SeenSession(
            id=each.id,
            user=each.user,
            vhost=each.vhost,
            node=each.node,
            program=_client_name(each.client, each.info),
            host=each.client.get("hostname", ""),
            pid=each.client.get("pid", ""),
            connected=each.connected,
            unresponsive=each.unresponsive,
            messages=messages[each.id] if each.vhost == vhost else None,
            locks=locks[each.id] if each.vhost == vhost else None,
        )
        for each in sorted(sessions, key=lambda each: each.id)
        if each.id != client.session
    ]


def _client_name(client: dict[str, str], info: dict[str, Any]) -> str:
    """Return the best display name that a client has reported."""
    return str(info.get("worker") or client.get("name") or client.get("program") or "?")


def _messages(client: Client) -> Counter[int]:
    """Count the in-flight messages in the virtual host, by session."""
    held: Counter[int] = Counter()
    for queue in own_queues(client, having="checked_out"):
        if queue.exclusive or not queue.checked_out:
            continue
        for page in islice(pages(client, Selection(queue.name, "checked_out")), PAGES_MAX):
            held.update(each.holder.session for each in page.messages if each.holder is not None)
    return held


def _locks(client: Client) -> Counter[int]:
    """Count the held locks in the virtual host, by session."""
    locks = islice(client.locks.all(), PAGES_MAX * LOCKS_MAX)
    return Counter(holder.by.session for each in locks for holder in each.holders)
