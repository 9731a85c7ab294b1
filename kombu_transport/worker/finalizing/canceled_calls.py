"""Lets a merged call run itself if the call that it was merged into has been canceled.

The merged call belongs to another workflow, so it must not inherit the revocation. The stored state
may be ignored, or come from a caller that does not know the cause, so the worker that finalizes the
canceled call leaves a note.
"""

from contextlib import suppress
from typing import Any, Final

from broker.errors import ResourceExhausted
from broker.wire.cancellations import CALL_KEY, CANCELED_TEXT, id_hash
from broker.wire.unique import RESENT, UNIQUE
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.message import FENCING_TOKEN
from kombu_transport.runtime.canceled_workflows import is_any_canceled
from kombu_transport.worker.failures.dead_letters import publish_copy
from kombu_transport.worker.outcome.unsent_steps import abilities_of

KEEP_S: Final = 86_400.0
"""Lifetime of a note, which cannot be evicted. A merged call waits for about as long."""


def note_canceled_call(request: Any) -> None:
    """Leave the note for a task that will not run, if calls can have been merged into it."""
    message = request.message
    # A replacement inherits the ID, but not the headers.
    if any(map(message.headers.get, (UNIQUE, DEDUPLICATION_ID, "replaced_task_nesting"))):
        with suppress(ResourceExhausted):  # waiting would stop the worker that frees space
            message.client.results.put(_key(request.id), b"1", ttl=KEEP_S)


def is_first_call_canceled(request: Any) -> bool:
    first_id = request.message.delivery.message.detail
    if is_any_canceled(request.app, [first_id]):
        return True
    if request.message.client.results.get(_key(first_id)) is not None:
        return True
    if not abilities_of(backend := request.task.backend).is_readable:
        return False
    # If a workflow has replaced the call, the step that has inherited its ID may never be sent.
    return str(backend.get_task_meta(first_id, cache=False)["result"]) == CANCELED_TEXT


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
