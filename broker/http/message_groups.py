"""HTTP handlers for grouped message counts, dead letter counts and scheduled messages."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final

import msgspec

from broker.client.queues.statuses import own_queues
from broker.client.session.checks import check_name
from broker.http.client_pool import UserClient
from broker.http.overview import ClusterHandlers
from broker.tasks.lookup.scheduled import by_due_time, is_scheduled, newest_calls
from broker.tasks.model.dead_letters import death_queue, death_reason, is_dead_letter
from broker.tasks.selection import Selection, messages_in
from broker.tasks.status_context import StatusContext
from broker.wire.queues import OPERATOR_QUEUES, STATES, Browse, MessageView, PageView
from broker.wire.status import BindingStatus, QueueStatus

SCANNED_MAX: Final = 10_000
PAGE: Final = 125
"""Number of messages per query while counting, which keeps each step of the node to about 2 ms."""
PAGE_COST_MIN: Final = 100
"""Minimum number of messages charged against `SCANNED_MAX` for each page that is read."""
QUEUES_MAX: Final = 200
"""Maximum number of queues that one request scans for scheduled messages or samples."""
BY: Final = ("task", "reason", "origin", "routing_key")
"""Fields that messages can be grouped by."""
SCHEDULED: Final = 100

# Validation patterns for query parameters.
BY_PATTERN: Final = rf"^(({'|'.join(BY)})(,({'|'.join(BY)}))*)?$"
CURSOR_PATTERN: Final = r"^([0-9]{1,19}(,[0-9]{1,19})?)?$"
PLACE_PATTERN: Final = rf"^(({'|'.join(STATES)}):([0-9]{{1,19}}(,[0-9]{{1,19}})?)?:[^\n]*)?$"


class MessageGroup(msgspec.Struct, frozen=True, kw_only=True):
    """The number of messages that have the same values in the fields listed in `by`.

    Grouping fields that are not listed in `by` are null.
    """

    vhost: str
    queue: str
    state: str
    task: str | None = None  #: empty if the messages are not Celery tasks
    reason: str | None = None  #: why the messages were dead-lettered; empty if they were not
    origin: str | None = None  #: the queue that dead-lettered the messages
    routing_key: str | None = None
    count: int
    oldest_ms: int  #: publish time of the oldest message, in Unix milliseconds
    newest_ms: int


class GroupsView(msgspec.Struct, frozen=True):
    """Message counts by group."""

    groups: list[MessageGroup]
    next: str | None  #: cursor to pass as `after`; null on the last page
    looked: int


class DeadView(GroupsView, frozen=True):
    """Dead letter counts by group, newest first."""

    vhosts: list[str] = []  #: virtual hosts visible to the user that have dead letters


class ScheduledView(msgspec.Struct, frozen=True):
    """Scheduled messages, earliest first."""

    messages: list[MessageView]
    next: str | None
    left_out: int = 0  #: number of queues omitted because they are too many or unavailable


def groups(
    client: UserClient, name: str, state: str = "ready", by: str = "task,reason", after: str = ""
) -> GroupsView:
    """Count the messages in a queue by task, reason, origin or routing key."""
    return _count_groups(client, [(name, state)], _fields(by), after, dead=False)


class QueueGroups:
    """Handlers that report on messages across all queues of a virtual host."""

    def __init__(self, cluster: ClusterHandlers) -> None:
        self._cluster = cluster

    def dead(self, client: UserClient, by: str = "task,reason,origin", after: str = "") -> DeadView:
        """Count the dead letters in all queues by task, reason, origin or routing key.

        This includes dead letters parked in their original queue and those in dead-letter queues.
        """
        queues = self._cluster.visible_queues(client)
        own = [queue for queue in queues if queue.vhost == client.address.vhost]
        places = [(queue.name, "parked") for queue in own if queue.parked]
        letters = dead_letter_queues(own, _bindings(client, own)) | OPERATOR_QUEUES
        # Dead letters can be moved to any queue, and remain after their policy is removed.
        idle = [q.name for q in own if q.ready and not (q.consumers or q.name in letters)]
        letters |= {name for name in idle[:QUEUES_MAX] if _starts_with_death(client, name)}
        places += [(queue.name, "ready") for queue in own if queue.ready and queue.name in letters]
        seen = _count_groups(client, sorted(places), _fields(by), after, dead=True)
        newest = sorted(seen.groups, key=lambda group: group.newest_ms, reverse=True)
        vhosts = sorted({queue.vhost for queue in queues if queue.parked})
        return DeadView(newest, seen.next, seen.looked, vhosts)

    def scheduled(
        self, client: UserClient, limit: int = SCHEDULED, after: str = ""
    ) -> ScheduledView:
        """List scheduled messages of all queues, earliest first, unless set aside or expired."""
        listed = own_queues(client, having="scheduled")
        queues = [queue for queue in listed if queue.scheduled_for_later]
        queues.sort(key=lambda queue: (-queue.scheduled_for_later, queue.name))
        names = [queue.name for queue in queues[:QUEUES_MAX]]
        ordered = by_due_time(client, names, limit, after=_cursor(after) if after else None)
        found = list(islice(ordered, limit))
        last = found[-1] if found and next(ordered, None) is not None else None
        found = newest_calls(client, list(filter(is_scheduled, found)))
        return ScheduledView(
            list(map(_without_content, found)) if client.asker.reader else found,
            None if last is None else f"{last.due_ms},{last.id}",
            max(0, len(queues) - QUEUES_MAX) + sum(queue.is_uncounted for queue in listed),
        )


def _without_content(message: MessageView) -> MessageView:
    """Strip a message's content for users who may see only names and counts."""
    return msgspec.structs.replace(
        message,
        headers={},
        properties={},
        body="",
        newest_arguments="",
        deaths=[],
        timeline=[],
        holder=None,
    )


def dead_letter_queues(
    queues: Iterable[QueueStatus], bindings: Iterable[BindingStatus]
) -> frozenset[str]:
    """Return the names of the queues that can receive dead letters from `queues`."""
    found: set[str] = set()
    exchanges: set[str] = set()
    for queue in queues:
        exchange = queue.settings.get("dead-letter-exchange")
        if exchange:
            exchanges.add(str(exchange))
        elif exchange is not None:  # default exchange: the routing key is the queue name
            found.add(str(queue.settings.get("dead-letter-routing-key") or queue.name))
    leads: dict[str, list[BindingStatus]] = {}
    for binding in bindings:
        leads.setdefault(binding.exchange, []).append(binding)
    known = set(exchanges)
    while exchanges:
        for binding in leads.get(exchanges.pop(), ()):
            if binding.queue:
                found.add(binding.queue)
            elif binding.destination not in known:
                known.add(binding.destination)
                exchanges.add(binding.destination)
    return frozenset(found)


def _starts_with_death(client: UserClient, queue: str) -> bool:
    return any(each.deaths for each in islice(messages_in(client, Selection(queue), size=1), 1))


def _bindings(client: UserClient, queues: Iterable[QueueStatus]) -> list[BindingStatus]:
    """Return the virtual host's bindings, or [] if no queue has a dead-letter exchange."""
    if not any(queue.settings.get("dead-letter-exchange") for queue in queues):
        return []
    rows = client.inspect("bindings", vhost=client.address.vhost)
    return msgspec.convert(rows, list[BindingStatus])


def _fields(by: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(filter(None, by.split(","))))


def _count_groups(
    client: UserClient,
    places: Sequence[tuple[str, str]],
    fields: tuple[str, ...],
    after: str,
    *,
    dead: bool,
) -> GroupsView:
    """Count the messages in each (queue, state) pair. With `dead`, count only dead letters."""
    begin, cursor = _decode_cursor(after) if after else (("", ""), None)
    counts: dict[tuple[Any, ...], list[int]] = {}
    use_of = StatusContext(client).use_of
    looked = spent = 0
    for place in places:
        if place < begin and after:
            continue
        at = cursor if place == begin else None
        while True:
            if spent >= SCANNED_MAX:
                return _view(client, fields, counts, _encode_cursor(place, at), looked)
            page = _brief_page(client, *place, at)
            for message in page.messages:
                if dead and not is_dead_letter(message, use_of):
                    continue
                key = (*place, *(_FIELDS[field](message) for field in fields))
                ms = message.published_ms
                count = counts.setdefault(key, [0, ms, ms])
                count[:] = count[0] + 1, min(count[1], ms), max(count[2], ms)
            looked += page.looked
            spent += max(PAGE_COST_MIN, page.looked)
            at = page.next
            if at is None:
                break
    return _view(client, fields, counts, None, looked)


def _brief_page(client: UserClient, queue: str, state: str, at: tuple[int, ...] | None) -> PageView:
    check_name("queue", queue)
    page = client.call(lambda seq: Browse(seq, queue, state, at, PAGE, preview=0, brief=True), None)
    return msgspec.convert(page, PageView)


def _view(
    client: UserClient,
    fields: tuple[str, ...],
    counts: dict[tuple[Any, ...], list[int]],
    next: str | None,
    looked: int,
) -> GroupsView:
    found = [
        MessageGroup(
            vhost=client.address.vhost,
            queue=queue,
            state=state,
            count=count,
            oldest_ms=oldest_ms,
            newest_ms=newest_ms,
            **dict(zip(fields, values, strict=True)),
        )
        for (queue, state, *values), (count, oldest_ms, newest_ms) in counts.items()
    ]
    found.sort(key=lambda group: group.count, reverse=True)
    return GroupsView(found, next, looked)


_FIELDS: Final[Mapping[str, Callable[[MessageView], str]]] = {
    "task": lambda message: message.task,
    "reason": death_reason,
    "origin": death_queue,
    "routing_key": lambda message: message.routing_key,
}


def _encode_cursor(place: tuple[str, str], at: tuple[int, ...] | None) -> str:
    queue, state = place
    return f"{state}:{','.join(map(str, at or ()))}:{queue}"


def _decode_cursor(after: str) -> tuple[tuple[str, str], tuple[int, ...] | None]:
    state, numbers, queue = after.split(":", 2)
    return (queue, state), _cursor(numbers) if numbers else None


def _cursor(text: str) -> tuple[int, ...]:
    return tuple(map(int, text.split(",")))
