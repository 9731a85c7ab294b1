"""Lets a merged call run itself if the call that it was merged into has been canceled.

The merged call belongs to another workflow, so it must not inherit the revocation. A stored state
cannot tell the two kinds of revocation apart, and may be ignored, so the worker that finalizes the
canceled call leaves a note.
"""

from contextlib import suppress
from typing import Any

from broker.errors import ResourceExhausted
from broker.wire.cancellations import CALL_KEY, KEEP_S, id_hash
from broker.wire.unique import RESENT, UNIQUE
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.message import FENCING_TOKEN
from kombu_transport.runtime.canceled_workflows import is_any_canceled
from kombu_transport.worker.failures.dead_letters import publish_copy


def note_canceled_call(request: Any) -> None:
    """Leave the note for a task that will not run, if calls can have been merged into it."""
    message = request.message
    if message.headers.get(UNIQUE) or message.headers.get(DEDUPLICATION_ID):
        with suppress(ResourceExhausted):  # waiting would stop the worker that frees space
            message.client.results.put(_key(request.id), b"1", ttl=KEEP_S)


def is_first_call_canceled(request: Any) -> bool:
    first_id = request.message.delivery.message.detail
    is_listed = is_any_canceled(request.app, [first_id])
    return is_listed or request.message.client.results.get(_key(first_id)) is not None


def _key(task_id: str) -> str:
    return CALL_KEY + id_hash("", task_id).hex()


def send_again(request: Any) -> None:
    """Queue a merged call again. All calls with the same first call are merged with each other."""
    message = request.message
    first_id = message.delivery.message.detail
    headers = {k: v for k, v in message.headers.items() if k not in ("compression", FENCING_TOKEN)}
    if headers.get(UNIQUE):
        headers[RESENT] = True
    if headers.get(DEDUPLICATION_ID):
        headers[DEDUPLICATION_ID] = id_hash(str(headers[DEDUPLICATION_ID]), first_id).hex()
    publish_copy(request.app, message, headers, message.delivery.queue)
