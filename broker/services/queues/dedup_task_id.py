"""Adds the task id to the options of a message that has a deduplication id.

The state machine must not read the id from the payload. Whether deeply nested headers can be
decoded depends on the call stack, so replicas could diverge.
"""

from __future__ import annotations

from msgspec.structs import replace

from broker.protocol import Publish, headers_of
from broker.wire.task_ends import NAME_MAX


def with_task_id(operation: Publish) -> Publish:
    """Return the publish with the option `dedup_task` added, if the message is a Celery task."""
    options = operation.options or {}
    headers = headers_of(operation.payload) if "key" in options else {}
    id = headers.get("id")
    if "task" not in headers or type(id) is not str or len(id) > NAME_MAX:
        return operation
    return replace(operation, options={**options, "dedup_task": id})
