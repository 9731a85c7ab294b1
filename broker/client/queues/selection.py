"""Selects messages by filters, and applies one action to all of them, page by page.

    Selection --pages--> messages --action, some at a time--> ActionResult

An action on one page does not disturb the next page, because each page begins at a place in the
queue's order. Messages that enter the queue behind that place in the meantime are selected too. The
selection ends when it has examined as many messages as `standing` counted.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, TypeAlias

from broker.client.queues.messages import Messages, Page, Revoked
from broker.client.session.checks import parts
from broker.errors import NotFound
from broker.wire.queues import LIMIT_MAX, MessageView

Cursor: TypeAlias = "tuple[int, ...] | None"
Target: TypeAlias = "tuple[str, str | None]"
"""(exchange, routing key); None: each message's own key."""
Action: TypeAlias = "Callable[[list[MessageView]], ActionResult]"

STEP_S = 0.1
"""Seconds between two steps if the rate is limited."""


class Selection(NamedTuple):
    """The filters for messages of a queue. A message must match all filters that are given."""

    queue: str
    state: str = "ready"
    task: str | None = None
    task_id: str | None = None
    older_than: float | None = None  #: least seconds since the message was published
    ids: tuple[int, ...] = ()  #: only these messages, in any state
    ids_in_state: bool = False  #: `state` also restricts the messages with these ids

    @property
    def is_all(self) -> bool:
        """Whether there is no filter except the state."""
        return not (self.task or self.task_id or self.older_than or self.ids)


@dataclass(slots=True)
class ActionResult:
    """The result of an action on the selected messages."""

    matched: int = 0  #: messages that were selected
    done: int = 0  #: selected messages to which the action was applied
    skipped: dict[str, int] = field(
        default_factory=dict
    )  #: reason -> how many messages were left out
    next: Cursor = None  #: where to continue, if a limit ended the action

    def add(self, other: ActionResult) -> None:
        """Add the result for further messages."""
        self.matched += other.matched
        self.done += other.done
        for why, count in other.skipped.items():
            self.skipped[why] = self.skipped.get(why, 0) + count

    def skip(self, why: str) -> None:
        """Count a message to which the action could not be applied."""
        self.skipped[why] = self.skipped.get(why, 0) + 1


def pages(
    client: Messages, chosen: Selection, *, after: Cursor = None, size: int = LIMIT_MAX
) -> Iterator[Page]:
    """All pages of selected messages, in order, without bodies. size: most messages on a page."""
    for ids in list(parts(chosen.ids, LIMIT_MAX)) or [()]:
        while True:
            page = client.browse(
                chosen.queue,
                chosen.state,
                after,
                size,
                task=chosen.task,
                task_id=chosen.task_id,
                older_than=chosen.older_than,
                ids=ids,
                preview=0,
            )
            yield in_state(page, chosen.state) if ids and chosen.ids_in_state else page
            after = page.next
            if after is None:
                break


def in_state(page: Page, state: str) -> Page:
    """Drop the messages in other states from a page. A lookup by ids ignores the state."""
    return page._replace(messages=[each for each in page.messages if each.state == state])


def act(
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
    """Apply an action to the selected messages.

    To go through the messages in parts, pass `ActionResult.next` as `after` of the next call.
    limit: most messages. looks: most pages. most: most messages to examine, see `standing`.
    rate: most messages per second.
    """
    seen = 0
    size = LIMIT_MAX if rate is None else max(1, min(LIMIT_MAX, int(rate * STEP_S)))
    total, began = ActionResult(), time.monotonic()
    for looked, page in enumerate(pages(client, chosen, after=after, size=size), start=1):
        messages, cut = page.messages, False
        if limit is not None and total.matched + len(messages) > limit:
            messages, cut = messages[: limit - total.matched], True
        if messages:
            total.add(action(messages))
            total.next = cursor_behind(messages[-1]) if cut else page.next
        else:
            total.next = page.next
        seen += page.looked
        if cut or total.matched == limit or looked == looks or (most is not None and seen >= most):
            break
        if rate is not None and page.next is not None:
            time.sleep(max(0.0, began + total.matched / rate - time.monotonic()))
    return total


def standing(client: Messages, chosen: Selection) -> int | None:
    """How many messages there are to examine now; None: the selection lists the messages' ids.

    Without this limit, an action would also find messages that have come since. If messages are
    sent back to a queue and die there again, such an action would never end.
    """
    if chosen.ids:
        return None
    for queue in client.inspect("queues"):
        if (queue["vhost"], queue["name"]) == (client.address.vhost, chosen.queue):
            return int(queue.get(chosen.state, 0))
    return None


def cursor_behind(message: MessageView) -> tuple[int, ...]:
    """The `after` for a page that begins behind this message."""
    match message.state:
        case "ready":
            return message.priority, message.id
        case "scheduled":
            return message.due_ms or 0, message.id
        case _:
            return (message.id,)


# With dry_run, an action only reports what it would do. It sends the same request, but without
# messages.
def action_of(
    client: Messages, queue: str, verb: str, target: Target | None = None, *, dry_run: bool = False
) -> Action:
    """The action of a command or an HTTP path. target: where the messages go, if that is given."""
    if target is not None:
        return move(client, queue, *target, dry_run=dry_run)
    return {"requeue": wake, "redrive": redrive}.get(verb, remove)(client, queue, dry_run=dry_run)


def remove(client: Messages, queue: str, *, dry_run: bool = False) -> Action:
    """Remove the messages."""
    return _about(partial(client.remove_messages, queue), _held, dry_run=dry_run)


def wake(client: Messages, queue: str, *, dry_run: bool = False) -> Action:
    """Make the messages ready."""
    return _about(partial(client.wake_messages, queue), _awake, dry_run=dry_run)


def move(
    client: Messages, queue: str, exchange: str, routing_key: str | None, *, dry_run: bool = False
) -> Action:
    """Move the messages to an exchange. A message whose own key leads to no queue there stays."""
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
            return "no queue there takes its routing key (say another with --routing-key)"
        return _bound(message)

    def publish(ids: list[int]) -> int:
        return client.move_messages(queue, ids, exchange, routing_key)

    return _about(publish, stays, dry_run=dry_run)


def redrive(client: Messages, queue: str, *, dry_run: bool = False) -> Action:
    """Return each message to the queue in which it died; a parked one becomes ready in place."""

    def action(messages: list[MessageView]) -> ActionResult:
        outcome = ActionResult()
        origins: dict[str, list[MessageView]] = {}
        for message in messages:
            origin = queue if message.state == "parked" else origin_of(message)
            origins.setdefault(origin, []).append(message)
        for origin, died in origins.items():
            if not origin:
                why = "it did not die in another queue (say with --to where it is to go)"
                outcome.add(ActionResult(len(died), skipped={why: len(died)}))
                continue
            if origin == queue:
                send = wake(client, queue, dry_run=dry_run)
            else:
                send = move(client, queue, "", origin, dry_run=dry_run)
            try:
                outcome.add(send(died))
            except NotFound:
                why = f"its queue '{origin}' is gone (say with --to where it is to go)"
                outcome.add(ActionResult(len(died), skipped={why: len(died)}))
        return outcome

    return action


def would_revoke(client: Messages, task_ids: Iterable[str]) -> Revoked:
    """What `revoke_tasks` would remove and mark now. It does not touch messages that are on their
    way to another queue."""
    places = [place for found in client.find_tasks(task_ids).values() for place in found]
    states = Counter(place.state for place in places)
    removed = states["ready"] + states["scheduled"] + states["parked"]
    return Revoked(removed=removed, marked=states["checked_out"])


def origin_of(message: MessageView) -> str:
    """The queue in which a dead letter died last, other than its present queue; "": none."""
    for death in message.deaths:
        origin = death.get("queue")
        if isinstance(origin, str) and origin != message.queue:
            return origin
    return ""


def _about(
    do: Callable[[list[int]], int], stays: Callable[[MessageView], str], *, dry_run: bool
) -> Action:
    """An action that applies `do` to all messages except those that must stay.

    stays: the reason why a message must stay; "": it need not.
    """

    def action(messages: list[MessageView]) -> ActionResult:
        outcome, ids = ActionResult(matched=len(messages)), []
        for message in messages:
            if why := stays(message):
                outcome.skip(why)
            else:
                ids.append(message.id)
        # Call `do` even without messages, because it raises an error if the action is impossible.
        outcome.done = do([] if dry_run else ids)
        late = 0 if dry_run else len(ids) - outcome.done
        if late:
            outcome.skipped["it was not waiting any more"] = late
        return outcome

    return action


def _held(message: MessageView) -> str:
    return _HELD.get(message.state, "")


def _awake(message: MessageView) -> str:
    return "it is ready already" if message.state == "ready" else _held(message)


def _bound(message: MessageView) -> str:
    if message.revoked:
        return "its task is revoked, as a worker is to say"
    return (
        "its task has lost its worker, as another one is to say" if message.lost else _held(message)
    )


_HELD = {"checked_out": "a consumer has it", "departing": "it is on its way to another queue"}
