"""Bulk actions on the messages that match a filter, applied one page at a time.

`apply_action` fetches the messages that match a `Selection`, passes each page to an action and
totals the outcomes in an `ActionResult`.

Pages use a cursor into the queue's order, so acting on one page does not shift the next. Messages
that enter the queue after the cursor in the meantime are selected too. To guarantee termination,
the action stops after examining the number of messages that `count_in_state` counted.
"""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from broker.client.queues.messages import Messages, Page
from broker.client.queues.statuses import own_queues, require_counts
from broker.client.results import Results
from broker.client.session.checks import chunked
from broker.errors import NotFound
from broker.tasks.model.dead_letters import outcome_key
from broker.wire.queues import LIMIT_MAX, UNROUTABLE_TASKS, MessageView

type Cursor = tuple[int, ...] | None
type Target = tuple[str, str | None]
"""Destination of a move, as (exchange, routing key). None keeps the original routing keys."""
type Action = Callable[[list[MessageView]], ActionResult]

ALREADY_READY = "the message is already ready for delivery"
"""The only reason for skipping a message that leaves no work undone."""
STEP_S = 0.1
"""Target interval between batches when a rate limit is set, in seconds."""


class Selection(NamedTuple):
    """Filters for the messages of a queue. A message must match all of them."""

    queue: str
    state: str = "ready"
    task: str | None = None
    task_id: str | None = None
    older_than: float | None = None  #: minimum age in seconds
    ids: tuple[int, ...] = ()  #: only these message ids, regardless of state
    ids_in_state: bool = False  #: apply `state` to `ids` as well
    through: int | None = None  #: highest message ID, which excludes later arrivals

    @property
    def is_all(self) -> bool:
        """Whether this selects every message in `state`, with no other filters."""
        return not (self.task or self.task_id or self.older_than or self.ids)


@dataclass(slots=True)
class ActionResult:
    """Summary of a bulk action."""

    matched: int = 0  #: messages that matched the filters
    done: int = 0  #: matching messages that the action was applied to
    skipped: dict[str, int] = field(default_factory=dict)  #: reason -> number of messages skipped
    next: Cursor = None  #: cursor to resume from, if a limit stopped the action

    @property
    def is_incomplete(self) -> bool:
        """Whether a matching message was skipped, although it needed the change."""
        return bool(self.skipped.keys() - {ALREADY_READY})

    def add(self, other: ActionResult) -> None:
        """Add the counts from another batch."""
        self.matched += other.matched
        self.done += other.done
        for why, count in other.skipped.items():
            self.skipped[why] = self.skipped.get(why, 0) + count

    def skip(self, why: str) -> None:
        """Count one message as skipped for the reason `why`."""
        self.skipped[why] = self.skipped.get(why, 0) + 1


def pages(
    client: Messages,
    chosen: Selection,
    *,
    after: Cursor = None,
    size: int = LIMIT_MAX,
    preview: int = 0,
) -> Iterator[Page]:
    """Yield the matches in order, in pages of up to `size`, by default without bodies."""
    filters: dict[str, Any] = {
        "task": chosen.task,
        "task_id": chosen.task_id,
        "older_than": chosen.older_than,
    }
    through = math.inf if chosen.through is None else chosen.through
    for ids in chunked(chosen.ids, LIMIT_MAX):
        found = messages_by_id(client, chosen.queue, ids, preview, state=chosen.state, **filters)
        page = Page([each for each in found if each.id <= through], None, len(ids))
        yield filter_by_state(page, chosen.state) if chosen.ids_in_state else page
    while not chosen.ids:
        page = client.browse(chosen.queue, chosen.state, after, size, preview=preview, **filters)
        yield page._replace(messages=[each for each in page.messages if each.id <= through])
        if (after := page.next) is None:
            break


def messages_in(client: Messages, chosen: Selection, **paging: Any) -> Iterator[MessageView]:
    """Yield the messages of `pages`. A queue that was deleted in the meantime has none."""
    with suppress(NotFound):
        for page in pages(client, chosen, **paging):
            yield from page.messages


def messages_by_id(
    client: Messages, queue: str, ids: Iterable[int], preview: int = 0, **options: Any
) -> Iterator[MessageView]:
    """Yield the messages with these IDs. `options` are further arguments of `browse`."""
    left = tuple(ids)
    while part := left[:LIMIT_MAX]:
        page = client.browse(queue, ids=part, limit=len(part), preview=preview, **options)
        yield from page.messages
        left = left[page.looked or len(part) :]  # large messages fill a page early


def filter_by_state(page: Page, state: str) -> Page:
    """Return a copy of `page` that contains only the messages in `state`.

    This is needed because a lookup by id returns messages in any state.
    """
    return page._replace(messages=[each for each in page.messages if each.state == state])


def apply_action(
    client: Messages,
    chosen: Selection,
    action: Action,
    *,
    after: Cursor = None,
    limit: int | None = None,
    looks: int | None = None,
    most: int | None = None,
    rate: float | None = None,
) -> ActionResult:
    """Apply an action to the matching messages and return a summary.

    Args:
        client: The client to use.
        chosen: The filters.
        action: Called with each batch of messages.
        after: `ActionResult.next` from a previous call, to resume where it stopped.
        limit: Maximum number of matching messages.
        looks: Maximum number of pages.
        most: Maximum number of messages to examine; see `count_in_state`.
        rate: Maximum number of messages per second.
    """
    seen = 0
    size = LIMIT_MAX if rate is None else max(1, min(LIMIT_MAX, int(rate * STEP_S)))
    total, began = ActionResult(), time.monotonic()
    for looked, page in enumerate(pages(client, chosen, after=after, size=size), start=1):
        messages, cut = page.messages, False
        if limit is not None and total.matched + len(messages) > limit:
            messages, cut = messages[: limit - total.matched], True
            if messages and messages[-1].set_aside and not chosen.ids:
                # Its due time is a placeholder, so only the node can compute the cursor.
                start = after if looked == 1 else total.next
                page = next(pages(client, chosen, after=start, size=len(messages)))
                messages = page.messages
        if messages:
            total.add(action(messages))
            is_computed = cut and not messages[-1].set_aside
            total.next = cursor_after(messages[-1]) if is_computed else page.next
        else:
            total.next = page.next
        seen += page.looked
        if cut or total.matched == limit or looked == looks or (most is not None and seen >= most):
            break
        if rate is not None and page.next is not None:
            time.sleep(max(0.0, began + total.matched / rate - time.monotonic()))
    return total


def count_in_state(client: Messages, chosen: Selection) -> int | None:
    """Count the queue's messages in the selected state, as an upper bound for an action.

    Without this bound, an action would also process later arrivals, and would never finish if
    redriven messages were dead-lettered again. Return None for a selection by id.
    """
    if chosen.ids:
        return None
    found = own_queues(client, chosen.queue)
    return int(getattr(require_counts(found[0]), chosen.state, 0)) if found else None


def cursor_after(message: MessageView) -> tuple[int, ...]:
    """Return the cursor for a page that starts after `message`."""
    match message.state:
        case "ready":
            return message.priority, message.id
        case "scheduled":
            return message.due_ms or 0, message.id
        case _:
            return (message.id,)


# With `dry_run`, an action only reports what it would do. It still sends its request, but with no
# message ids.
def action_of(
    client: Messages, queue: str, verb: str, target: Target | None = None, *, dry_run: bool = False
) -> Action:
    """Return the action for a verb of the CLI or HTTP API, such as "redrive".

    If `target` is given, the action moves the messages there, regardless of the verb.
    """
    if target is not None:
        return move(client, queue, *target, dry_run=dry_run)
    return {"requeue": wake, "redrive": redrive}.get(verb, remove)(client, queue, dry_run=dry_run)


def remove(client: Messages, queue: str, *, dry_run: bool = False) -> Action:
    """Return an action that removes messages."""
    return _make_action(partial(client.remove_messages, queue), _skip_if_busy, dry_run=dry_run)


def wake(client: Messages, queue: str, *, dry_run: bool = False) -> Action:
    """Return an action that makes scheduled or parked messages ready."""
    make_ready = _make_action(
        partial(client.wake_messages, queue), _skip_unless_wakeable, dry_run=dry_run
    )

    def action(messages: list[MessageView]) -> ActionResult:
        # A worker that died just after parking a task has left the claim of its failure, which
        # the next worker would complete instead of running the task.
        parked = [each for each in messages if each.state == "parked" and each.task_id]
        if parked and not dry_run:
            Results(client)._delete_many(outcome_key(queue, e.id, e.headers["id"]) for e in parked)
        return make_ready(messages)

    return action


def move(
    client: Messages, queue: str, exchange: str, routing_key: str | None, *, dry_run: bool = False
) -> Action:
    """Return an action that moves messages to an exchange, skipping unroutable ones."""
    leads: dict[str, bool] = {}

    def stays(message: MessageView) -> str:
        key = message.routing_key
        if routing_key is None and key not in leads:
            try:
                client.move_messages(queue, (), exchange, key)
                leads[key] = True
            except NotFound:
                leads[key] = False
        if not leads.get(key, True):
            return "the routing key matches no queue (use --routing-key to choose another)"
        return _skip_if_unmovable(message)

    def publish(ids: list[int]) -> int:
        return client.move_messages(queue, ids, exchange, routing_key)

    return _make_action(publish, stays, dry_run=dry_run)


def redrive(client: Messages, queue: str, *, dry_run: bool = False) -> Action:
    """Return an action that sends dead letters back to their original queues.

    Parked messages become ready in place, and unroutable tasks go through their exchange again.
    """
    if queue == UNROUTABLE_TASKS:
        return _route_again(client, dry_run=dry_run)

    def action(messages: list[MessageView]) -> ActionResult:
        outcome = ActionResult()
        origins: dict[str, list[MessageView]] = {}
        for message in messages:
            origin = queue if message.state == "parked" else origin_of(message)
            origins.setdefault(origin, []).append(message)
        for origin, died in origins.items():
            if not origin:
                why = "the original queue is unknown (use --to to choose a destination)"
                outcome.add(ActionResult(len(died), skipped={why: len(died)}))
                continue
            if origin == queue:
                send = wake(client, queue, dry_run=dry_run)
            else:
                send = move(client, queue, "", origin, dry_run=dry_run)
            try:
                outcome.add(send(died))
            except NotFound:
                why = f"queue '{origin}' no longer exists (use --to to choose a destination)"
                outcome.add(ActionResult(len(died), skipped={why: len(died)}))
        return outcome

    return action


def _route_again(client: Messages, *, dry_run: bool) -> Action:
    def action(messages: list[MessageView]) -> ActionResult:
        outcome = ActionResult()
        routes: dict[tuple[str, str], list[MessageView]] = {}
        for message in messages:
            routes.setdefault((message.exchange, message.routing_key), []).append(message)
        for (exchange, key), tasks in routes.items():
            try:
                outcome.add(move(client, UNROUTABLE_TASKS, exchange, key, dry_run=dry_run)(tasks))
            except NotFound:
                why = "the routing key still matches no queue (use --to to choose a destination)"
                outcome.add(ActionResult(len(tasks), skipped={why: len(tasks)}))
        return outcome

    return action


def origin_of(message: MessageView) -> str:
    """Return the queue that a message was most recently dead-lettered from, or "" if none.

    The message's current queue is ignored.
    """
    for death in message.deaths:
        origin = death.get("queue")
        if isinstance(origin, str) and origin != message.queue:
            return origin
    return ""


def _make_action(
    do: Callable[[list[int]], int], stays: Callable[[MessageView], str], *, dry_run: bool
) -> Action:
    """Return an action that calls `do` with the ids of all messages that are not skipped.

    `stays` returns the reason for skipping a message, or "" to include it.
    """

    def action(messages: list[MessageView]) -> ActionResult:
        outcome, ids = ActionResult(matched=len(messages)), []
        for message in messages:
            if why := stays(message):
                outcome.skip(why)
            else:
                ids.append(message.id)
        # Call `do` even with no ids, so that it raises an error if the action is invalid.
        outcome.done = do([] if dry_run else ids)
        late = 0 if dry_run else len(ids) - outcome.done
        if late:
            outcome.skipped["the message was delivered or removed in the meantime"] = late
        return outcome

    return action


def _skip_if_busy(message: MessageView) -> str:
    return _BUSY_REASONS.get(message.state, "")


def _skip_unless_wakeable(message: MessageView) -> str:
    if message.set_aside:
        return "the task is paused or waits for a suitable worker"
    return ALREADY_READY if message.state == "ready" else _skip_if_busy(message)


def _skip_if_unmovable(message: MessageView) -> str:
    if message.revoked:
        return "the task was revoked, and a worker has yet to record the task's final state"
    return (
        "the task's worker was lost, and another worker has yet to record the final state"
        if message.lost
        else _skip_if_busy(message)
    )


_BUSY_REASONS = {
    "checked_out": "the message is in flight to a consumer",
    "departing": "the message is being moved to another queue",
}
