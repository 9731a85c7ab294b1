"""Reads task names from message payloads, outside the state machine."""

from collections.abc import Collection
from typing import Final

from broker.services.queues.task_headers import task_headers
from broker.tasks.model.headers import DJANGO_RUNNER
from broker.tasks.model.mapped_tasks import MAP_TASKS

SEARCHED_BYTES_MAX: Final = 8192
"""Searching a payload for each name is faster than decoding it, up to this many bytes in total."""


def find_task_names(payload: bytes, names: Collection[str]) -> list[str]:
    """Return those of `names` that apply to a payload: its mapped task's, then its listed name."""
    if len(payload) * len(names) <= SEARCHED_BYTES_MAX:
        for name in names:
            if name.encode() in payload:
                break
        else:
            return []
    headers = task_headers(payload)
    if type(headers.task) is not str:
        return []
    is_django_task = headers.task == DJANGO_RUNNER and isinstance(headers.shadow, str)
    name = str(headers.shadow) if is_django_task else headers.task
    is_map = name in MAP_TASKS and isinstance(headers.mapped, str)
    return [each for each in ((headers.mapped, name) if is_map else (name,)) if each in names]
