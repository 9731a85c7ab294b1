"""Gives a message that is about to be published its key, if its publisher has not named one.

    the header `x-key`                 stays as it is; None or "" means no key
    the property `MessageGroupId`      becomes the header, because `retry()` loses properties
    a task that a running task sends   gets the key of that task

The broker reads the key from the header.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from broker.wire.keys import KEY

GROUP_ID: Final = "MessageGroupId"
"""What programs for Amazon SQS call a key."""


def with_key(properties: dict[str, Any], headers: dict[str, Any]) -> dict[str, Any]:
    """Return the headers with the key that the message is to have. The arguments do not change."""
    if KEY in headers:
        return headers
    key = properties.get(GROUP_ID)
    if key is None and "task" in headers:
        key = _key_of_running_task()
    return headers if key is None else {**headers, KEY: key}


def _key_of_running_task() -> Any:
    state = sys.modules.get("celery._state")  # a program with Kombu alone does not have it
    task = None if state is None else state.get_current_worker_task()
    return None if task is None else (task.request.headers or {}).get(KEY)
