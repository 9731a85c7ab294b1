"""Presents scheduled messages as the tasks that will run."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from broker.errors import NotFound
from broker.task_model.dead_letters import QueueUse
from broker.task_model.status import Status, message_evidence
from broker.wire.queues import MessageView

if TYPE_CHECKING:
    from broker.client.client import Client


def is_scheduled(message: MessageView) -> bool:
    return message_evidence(message, lambda _: QueueUse()).status is Status.SCHEDULED


def newest_calls(client: Client, listed: list[MessageView], preview: int = 0) -> list[MessageView]:
    """Show each unique task as its newest call, which is the one that runs.

    The message ID remains that of the oldest call, which stands for all of them in the queue.
    """
    shown = []
    for message in listed:
        newest = None
        if message.call_ids:
            with suppress(NotFound):  # the queue was deleted
                newest = client.message(message.queue, message.call_ids[0], preview=preview)
        shown.append(replace(newest or message, id=message.id))
    return shown
