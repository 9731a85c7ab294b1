"""Reads task names from message payloads, outside the state machine."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from broker.queues.task_headers import task_headers
from broker.wire.task_ends import DJANGO_RUNNER

SEARCHED_BYTES_MAX: Final = 8192
"""Searching a payload for each name is faster than decoding it, up to this many bytes in total."""


def find_task_name(payload: bytes, names: Collection[str]) -> str:
    """Return the name under which the history lists a payload's task, or "" if not in `names`."""
    if len(payload) * len(names) <= SEARCHED_BYTES_MAX:
        for name in names:
            if name.encode() in payload:
                break
        else:
            return ""
    if (headers := task_headers(payload)) is None:
        return ""
    is_django_task = headers.task == DJANGO_RUNNER and isinstance(headers.shadow, str)
    name = str(headers.shadow) if is_django_task else headers.task
    return name if name in names else ""
