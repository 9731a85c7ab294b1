"""Default fairness keys for outgoing messages. The broker reads the key from the `x-key` header.

The first of these rules that applies determines the key:

1. An existing `x-key` header is used as is. None or "" means that the message has no key.
2. A `MessageGroupId` property is copied to the header, because `retry()` drops properties.
3. A task that is sent by a running task inherits the running task's key.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from broker.wire.keys import KEY

GROUP_ID: Final = "MessageGroupId"
"""The property that Amazon SQS applications use for the fairness key."""


def with_key(properties: dict[str, Any], headers: dict[str, Any]) -> dict[str, Any]:
    """Return the headers with the message's fairness key added. The arguments are not modified."""
    if KEY in headers:
        return headers
    key = properties.get(GROUP_ID)
    if key is None and "task" in headers:
        key = _key_of_running_task()
    return headers if key is None else {**headers, KEY: key}


def _key_of_running_task() -> Any:
    state = sys.modules.get("celery._state")  # not loaded in Kombu-only applications
    task = None if state is None else state.get_current_worker_task()
    return None if task is None else (task.request.headers or {}).get(KEY)
