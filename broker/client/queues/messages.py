"""Views, removes, wakes, moves and revokes messages in queues, without consuming them.

`Messages` has the calls for messages that are named; `Selection` and `act` find them by filters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from broker import protocol as p
from broker.client.session.checks import check_name, check_text, parts
from broker.client.session.session import Session
from broker.errors import InvalidArgument
from broker.protocol import task_key
from broker.wire.queues import CHOSEN_MAX, REVOKED_MAX, TASKS_MAX, MessageView, PageView


class Page(NamedTuple):
    """Some messages of a queue. Pass `next` as `after` to get the next page; None: no more pages.

    A page may be empty although there is a next one. Then none of the `looked` messages that the
    broker examined for this page matches the filter.
    """

    messages: list[MessageView]
    next: tuple[int, ...] | None
    looked: int


class Found(NamedTuple):
    """The place of one message of a task."""

    queue: str
    id: int
    state: str


class Removed(NamedTuple):
    """A message that has left its queue, and whose task has no end yet."""

    queue: str
    id: int
    state: str  #: always `ENDING`
    ending: int  #: an `Ending`
    detail: str  #: see `why_ended`


class Revoked(NamedTuple):
    """How many messages of revoked tasks were removed or marked."""

    removed: int  #: messages that waited in queues
    marked: int  #: messages that a session holds; the broker drops them if they come back


class Messages(Session):
    """The part of a `Client` that views and manages messages in queues. It consumes none.

    The states of a message are "ready", "scheduled", "checked_out", "parked" (a dead message that
    stays in its queue) and "departing" (on its way to another queue).
    """

    def browse(
        self,
        queue: str,
        state: str = "ready",
        after: Sequence[int] | None = None,
        limit: int = 100,
        *,
        task: str | None = None,
        task_id: str | None = None,
        older_than: float | None = None,
        ids: Iterable[int] = (),
        preview: int = 200,
        timeout: float | None = None,
    ) -> Page:
        """A page of the messages in a queue.

        Ready messages are in the order of delivery, scheduled ones in the order of their due times,
        and others by age.

        limit: most messages on the page, 1 to 1,000.
        task, task_id: only Celery's messages of that task.
        older_than: only messages that were published at least so many seconds ago.
        ids: only these messages, in any state.
        preview: how many characters of the body to return, at most 65,536.
        Raise `NotFound` if there is no such queue; `InvalidArgument` names a wrong argument.
        """
        check_name("queue", queue)
        older_ms = _milliseconds("older_than", older_than)
        chosen, begin = tuple(ids), None if after is None else tuple(after)
        value = self.call(
            lambda seq: p.Browse(
                seq,
                queue,
                state,
                begin,
                limit,
                task or "",
                task_id or "",
                older_ms,
                chosen,
                preview,
            ),
            timeout,
        )
        page = msgspec.convert(value, PageView)
        return Page(page.messages, page.next, page.looked)

    def message(
        self, queue: str, id: int, *, preview: int = 200, timeout: float | None = None
    ) -> MessageView | None:
        """One message, in any state; None: the message is not in the queue, or no longer."""
        page = self.browse(queue, ids=(id,), preview=preview, timeout=timeout)
        return page.messages[0] if page.messages else None

    def find_tasks(
        self, task_ids: Iterable[str], *, timeout: float | None = None
    ) -> dict[str, list[Found]]:
        """The places of these tasks' messages; the list is empty for a task without messages.

        The search covers the replicated queues of the client's virtual host. It finds only messages
        that were published with the key of their task, as Celery's transport does.
        """
        found: dict[str, list[Found]] = {id: [] for id in _checked_ids(task_ids)}
        for part in parts(found, TASKS_MAX):
            for task, *where in self.call(lambda seq, ids=part: p.FindTasks(seq, ids), timeout):  # type: ignore[misc]
                found[task].append(Found(*where))
        return found

    def trace_task(self, task_id: str, *, timeout: float | None = None) -> list[Found | Removed]:
        """What `find_tasks` finds of a task, and its removed messages that still need an end."""
        return next(iter(self.trace_tasks([task_id], timeout=timeout).values()))

    def trace_tasks(
        self, task_ids: Iterable[str], *, timeout: float | None = None
    ) -> dict[str, list[Found | Removed]]:
        """The result of `trace_task` for each of these tasks."""
        found: dict[str, list[Found | Removed]] = {id: [] for id in _checked_ids(task_ids)}
        for part in parts(found, TASKS_MAX):
            request = partial(p.FindTasks, task_ids=part, removed=True)
            for task, *row in self.call(request, timeout):
                found[task].append(Removed(*row) if row[2] == p.ENDING else Found(*row))
        return found

    def remove_messages(
        self, queue: str, ids: Iterable[int], *, timeout: float | None = None
    ) -> int:
        """Remove those of these messages that are ready, scheduled or parked; return how many."""
        return self._change(queue, ids, p.RemoveMessages, timeout)

    def wake_messages(self, queue: str, ids: Iterable[int], *, timeout: float | None = None) -> int:
        """Make scheduled and parked messages ready, each at its place; return how many."""
        return self._change(queue, ids, p.WakeMessages, timeout)

    def move_messages(
        self,
        queue: str,
        ids: Iterable[int],
        exchange: str,
        routing_key: str | None = None,
        *,
        timeout: float | None = None,
    ) -> int:
        """Move waiting messages: publish them to an exchange, then remove them from this queue.

        routing_key: None: each message keeps its own key. The method returns how many messages are
        on their way. If no queue accepts a message, it returns to its place.

        Raise `NotFound` if there is no such exchange, or if it routes this key to no queue; the
        latter is not checked for a headers exchange. Without ids, the method only makes these
        checks.
        """
        check_name("exchange", exchange)
        check_name("routing_key", routing_key or "")
        return self._change(
            queue,
            ids,
            lambda seq, queue, ids: p.MoveMessages(seq, queue, ids, exchange, routing_key),
            timeout,
        )

    def revoke_tasks(self, task_ids: Iterable[str], *, timeout: float | None = None) -> Revoked:
        """Remove the waiting messages of these tasks from all queues, also scheduled messages.

        Messages that a worker holds are marked: if such a message comes back, the broker drops it.
        """
        removed = marked = 0
        for part in parts(map(task_key, _checked_ids(task_ids)), REVOKED_MAX):
            here, held = self.call(lambda seq, keys=part: p.RevokeTasks(seq, keys), timeout)  # type: ignore[misc]
            removed, marked = removed + here, marked + held
        return Revoked(removed, marked)

    def _change(
        self,
        queue: str,
        ids: Iterable[int],
        build: Callable[[int, str, tuple[int, ...]], p.AnyOperation],
        timeout: float | None,
    ) -> int:
        check_name("queue", queue)
        return sum(
            int(self.call(lambda seq, part=part: build(seq, queue, part), timeout))  # type: ignore[misc]
            for part in list(parts(ids, CHOSEN_MAX)) or [()]
        )


def _checked_ids(task_ids: Iterable[str]) -> list[str]:
    if isinstance(task_ids, str | bytes):
        raise InvalidArgument("task_ids is one string; it must be a list of ids")
    ids = list(task_ids)
    for at, id in enumerate(ids):
        check_text(f"task_ids[{at}]", id)
    return ids


def _milliseconds(field: str, seconds: float | None) -> int:
    if seconds is not None and not 0 <= seconds < 1e12:
        raise InvalidArgument(f"{field} is {seconds}; it must be a number of seconds, 0 or more")
    return int((seconds or 0) * 1000)
