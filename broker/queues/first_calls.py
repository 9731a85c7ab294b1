"""Tells a queue which task a message with a deduplication id is.

The machine must not read that from the payload: whether deeply nested headers can be decoded
depends on the caller's stack, so replicas could differ.
"""

from __future__ import annotations

from msgspec.structs import replace

from broker.protocol import Publish, headers_of
from broker.wire.task_ends import NAME_MAX


def with_task_id(operation: Publish) -> Publish:
    """Return the publish with the option `dedup_task`, if its message is a task of Celery."""
    options = operation.options or {}
    headers = headers_of(operation.payload) if "key" in options else {}
    id = headers.get("id")
    if "task" not in headers or type(id) is not str or len(id) > NAME_MAX:
        return operation
    return replace(operation, options={**options, "dedup_task": id})
