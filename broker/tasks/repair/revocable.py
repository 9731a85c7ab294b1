"""Predicts what revoking tasks would do, from the current state of their messages."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from broker.client.queues.messages import Found
from broker.errors import Refused
from broker.tasks.model import status
from broker.tasks.model.status import Source, Status
from broker.tasks.selection import messages_by_id
from broker.tasks.status_context import StatusContext
from broker.wire.queues import MessageView
lazy from broker.client.client import Client

_UNFINISHED: Final = (Status.RUNNING, Status.RESERVED, Status.QUEUED, Status.SCHEDULED)


class RevocationPreview(NamedTuple):
    """The counts that `revoke_tasks` would report, and the tasks that it would affect."""

    removed: int
    marked: int
    unfinished: list[str]  #: IDs of the tasks that may still run, so not of dead letters


def preview_revocation(client: Client, task_ids: Iterable[str]) -> RevocationPreview:
    """Return what revoking these tasks would do now, ignoring messages that are being moved."""
    found = client.find_tasks(task_ids)
    messages = dict(read_messages(client, (each for places in found.values() for each in places)))
    use_of = StatusContext(client).use_of
    removed = marked = 0
    unfinished: dict[str, None] = {}
    for task_id, places in found.items():
        for place in places:
            if (message := messages.get((place.queue, place.id))) is None:
                evidence = status.location_evidence(place.queue, place.state)
            elif message.lost or message.revoked:
                continue  # it only waits for a worker to store its final state
            else:
                evidence = status.message_evidence(message, use_of)
            marked += place.state == "checked_out"
            removed += place.state in ("ready", "scheduled", "parked")
            is_marked = message is not None and message.revoked_in_flight
            if (
                evidence.source is Source.MESSAGE
                and evidence.status in _UNFINISHED
                and not is_marked
            ):
                unfinished[task_id] = None
    return RevocationPreview(removed, marked, list(unfinished))


def read_messages(
    client: Client, places: Iterable[Found], preview: int = 0
) -> Iterator[tuple[tuple[str, int], MessageView]]:
    """Yield messages by (queue, ID)."""
    by_queue: dict[str, list[int]] = {}
    for place in places:
        by_queue.setdefault(place.queue, []).append(place.id)
    for queue, ids in by_queue.items():
        with suppress(Refused):  # the queue was deleted
            for message in messages_by_id(client, queue, ids, preview):
                yield (queue, message.id), message
