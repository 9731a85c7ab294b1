"""Revokes the steps that a running task sends after its workflow has been canceled."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from kombu.exceptions import OperationalError

from broker.errors import RaftMQError
from broker.tasks.model.workflows import LEADS_TO, ids_led_to
from kombu_transport.publishing.broker_requests import with_broker
from kombu_transport.publishing.steps import current_request
from kombu_transport.runtime.canceled_workflows import is_any_canceled, may_be_canceled

logger = logging.getLogger(__name__)

_SENT: Final[ContextVar[list[tuple[Any, Any, Any]] | None]] = ContextVar(
    "raftmq_sent_steps", default=None
)
"""The ID, group and links of each task that has been sent in the current block."""


@contextmanager
def revoking_canceled_steps(app: Any) -> Iterator[None]:
    """Revoke the tasks that the block sends if their workflow is canceled.

    They would not start anyway, but `get()` would wait for their ETA or their turn. The check
    follows the publish, so a step that it misses is found by the client that cancels.
    """
    sent: list[tuple[Any, Any, Any]] = []
    with _SENT.set(sent):
        try:
            yield
        finally:  # a retry or a replacement raises
            if sent and may_be_canceled(current_request()):
                _revoke(app, [str(e[0]) for e in sent if is_any_canceled(app, ids_led_to(*e))])


def note_sent(message: Any) -> None:
    """Record a task message that Celery is about to publish."""
    if (sent := _SENT.get()) is not None and isinstance(message.body, tuple):  # protocol 2
        headers, links = message.headers, message.body[2]
        links = links | {LEADS_TO: headers[LEADS_TO]} if LEADS_TO in headers else links
        sent.append((headers.get("id"), headers.get("group"), links))


def _revoke(app: Any, ids: list[str]) -> None:
    try:
        if ids:
            with_broker(app, lambda client: client.revoke_tasks(ids))
    except (RaftMQError, OperationalError) as error:
        logger.warning("A canceled workflow's step %s is revoked only when due: %s", ids[0], error)
