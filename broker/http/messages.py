"""HTTP handlers that list, delete, move and requeue the messages in a queue."""

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from broker.actions.task_ids import checked_id
from broker.client import Client
from broker.client.queues.removals import RemovalCheck
from broker.http.responses import BadRequest
from broker.tasks import selection
from broker.tasks.repair.effect_views import SKIP_ERRBACKS, RetryEffects
from broker.tasks.repair.redrive_effects import AFTER_ERRBACK, observe_change
from broker.text.formatting import excerpt
from broker.wire.queues import LOST_TASKS, STATES, PageView

SELECTED_MAX: Final = 1000
"""Maximum number of messages changed per request. Use the response's `next` to continue."""

PAGES_MAX: Final = 50
"""Maximum number of queue pages scanned per request."""

MESSAGE_CHANGES: Final[Mapping[str, str]] = {
    "purge": "Without ids, task, task_id or older_than, all ready messages are deleted.",
    "delete": "Send at least one of ids, task, task_id and older_than.",
    "move": "Send either `to`, or `exchange` with an optional `routing_key`.",
    "requeue": "If state is omitted, dead letters are requeued.",
    "redrive": "Without `to` or `exchange`, messages return to the queue that dead-lettered them.",
}
"""The bulk operations on messages, each with the rule that its request fields must follow."""

FILTERS: Final = ("ids", "task", "task_id")
"""Fields of `MessageChoice` that would match all messages if empty."""

RATE_S: Final = 5.0
"""Approximate time in seconds that a bulk operation with a `rate` may take per request."""


MessageId = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class MessageChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Filters that select messages, and options for the operation applied to them."""

    state: str = ""  #: defaults to `ready`, or to `parked` for requeue
    task: str | None = None
    task_id: str | None = None
    older_than: Annotated[float, Meta(ge=0, le=1e9)] | None = None  #: minimum age in seconds
    ids: Annotated[tuple[MessageId, ...], Meta(max_length=SELECTED_MAX)] = ()
    to: str | None = None  #: the target queue
    exchange: str | None = None
    routing_key: str | None = None
    rate: Annotated[float, Meta(gt=0, lt=1e6)] | None = None  #: messages per second
    limit: Annotated[int, Meta(ge=1, le=SELECTED_MAX)] = SELECTED_MAX
    after: Annotated[tuple[MessageId, ...], Meta(min_length=1, max_length=2)] | None = None
    """The `next` value from the previous response."""
    dry_run: bool = False
    skip_errbacks: Annotated[bool, Meta(description=SKIP_ERRBACKS)] = True
    through: MessageId | None = None
    """The highest `through` of a dry run, which spares the messages that have arrived since."""


class ChosenView(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a bulk operation on messages."""

    matched: int  #: number of messages that matched
    done: int  #: number of messages changed; 0 with `dry_run`
    skipped: dict[str, int]  #: number of messages left unchanged, by reason
    next: tuple[int, ...] | None
    """Cursor to pass as `after` to continue, or null if there are no more messages."""
    dry_run: bool
    effects: RetryEffects | None = None  #: of sending the matching dead tasks again, if any
    skipped_errbacks: int = 0  #: the part of `skipped` that is due to `skip_errbacks`
    skipped_effects: RetryEffects | None = None  #: their `effects`
    unfinalized: int = 0  #: removed tasks that the full cluster may discard, which stay PENDING
    incomplete: bool = False  #: a message was skipped or not found, or `unfinalized` is not 0
    through: int = 0  #: with `dry_run` in `celery.lost`, the highest ID of the matching messages


def messages(client: Client, name: str, **chosen: Any) -> PageView:
    """List the messages in a queue, one page at a time."""
    if "task_id" in chosen:
        chosen["task_id"] = checked_id(chosen["task_id"], "task_id")
    page = client.browse(name, **chosen)
    if "ids" in chosen and "state" in chosen:
        page = selection.filter_by_state(page, chosen["state"])
    return PageView(**page._asdict())


def change_messages(client: Client, name: str, body: MessageChoice, *, verb: str) -> ChosenView:
    """Apply a bulk operation to the selected messages."""
    if len(body.ids) > body.limit:
        raise BadRequest(
            f"ids: {len(body.ids)} IDs exceed the limit of {body.limit}; send them in batches"
        )
    has_target = body.to is not None or body.exchange is not None
    if has_target and verb not in ("move", "redrive"):
        raise BadRequest(f"to, exchange: {verb} does not move messages; use move")
    if body.routing_key is not None and not has_target:
        raise BadRequest("routing_key can only be used with exchange")
    if body.state and body.state not in STATES:
        raise BadRequest(f"state '{excerpt(body.state)}' is not one of {', '.join(STATES)}")
    chosen = selection.Selection(
        name,
        body.state or ("parked" if verb == "requeue" else "ready"),
        body.task,
        body.task_id and checked_id(body.task_id, "task_id"),
        body.older_than,
        body.ids,
        ids_in_state=bool(body.state),
        through=body.through,
    )
    if verb == "delete" and chosen.is_all:
        text = "ids, task, task_id, older_than: set at least one, or use purge to delete everything"
        raise BadRequest(text)
    target = _target(body) if verb == "move" or has_target else None
    action = observe_change(
        client, name, verb, target, dry_run=body.dry_run, skip_errbacks=body.skip_errbacks
    )
    limit = body.limit
    if body.rate is not None:
        limit = max(1, min(limit, int(body.rate * RATE_S)))
    check = RemovalCheck(client) if verb in ("purge", "delete") and not body.dry_run else None
    outcome = selection.apply_action(
        client,
        chosen,
        action,
        after=body.after,
        limit=limit,
        looks=PAGES_MAX if body.rate is None else None,
        rate=None if body.dry_run else body.rate,
    )
    unfinalized = check.unfinalized([name]) if check and outcome.done else 0
    return ChosenView(
        outcome.matched,
        outcome.done,
        outcome.skipped,
        outcome.next,
        body.dry_run,
        action.effects(),
        skipped_errbacks=outcome.skipped.get(AFTER_ERRBACK, 0),
        skipped_effects=action.skipped_effects(),
        unfinalized=unfinalized,
        through=action.through if body.dry_run and name == LOST_TASKS else 0,
        incomplete=bool(unfinalized)
        or outcome.is_incomplete
        or outcome.matched < len(set(body.ids)),
    )


def _target(body: MessageChoice) -> selection.Target:
    if (body.to is None) == (body.exchange is None):
        raise BadRequest("to, exchange: set exactly one as the destination")
    if body.to is not None and body.routing_key is not None:
        raise BadRequest(
            "routing_key can only be used with exchange, because `to` already names the queue"
        )
    return ("", body.to) if body.to is not None else (body.exchange or "", body.routing_key)
