"""Presents scheduled messages as the tasks that will run."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from heapq import merge
from itertools import takewhile
from typing import Any

from msgspec.structs import replace

from broker.errors import NotFound
from broker.tasks.model.dead_letters import QueueUse
from broker.tasks.model.headers import eta_ms
from broker.tasks.model.status import Status, message_evidence
from broker.tasks.selection import Selection, messages_in
from broker.wire.queues import LIMIT_MAX, MessageView
lazy from broker.client.client import Client


def by_due_time(
    client: Client, queues: Sequence[str], wanted: int, task: str | None = None, **paging: Any
) -> Iterator[MessageView]:
    """Yield the queues' scheduled messages, earliest first, in reads sized for `wanted` of them."""
    size = max(1, min(LIMIT_MAX, 2 * wanted // max(1, len(queues))))
    chosen = (Selection(queue, "scheduled", task) for queue in queues)
    streams = [messages_in(client, each, size=size, **paging) for each in chosen]
    ordered = merge(*streams, key=lambda each: (each.due_ms or 0, each.id))
    return takewhile(lambda each: not each.held, ordered)  # held messages come last


def is_scheduled(message: MessageView) -> bool:
    return message_evidence(message, lambda _: QueueUse()).status is Status.SCHEDULED


def newest_calls(client: Client, listed: list[MessageView], preview: int = 0) -> list[MessageView]:
    """Show each task with its ETA, and a unique task as its newest call, which is the one to run.

    The message ID remains that of the oldest call, which stands for all of them in the queue.
    """
    shown = []
    for message in listed:
        newest = None
        if message.call_ids:
            with suppress(NotFound):  # the queue was deleted
                newest = client.message(message.queue, message.call_ids[0], preview=preview)
        shown.append(replace(newest or message, id=message.id, due_ms=eta_ms(message)))
    return sorted(shown, key=lambda each: each.due_ms or 0)
