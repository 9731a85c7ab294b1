"""Identifies the task that Celery's `map`, `starmap` and `chunks` call for each item.

Their messages belong to built-in tasks, and name the *mapped* task only in the body. Nodes do not
decode bodies, so the sender repeats that name in a header.
"""

from collections.abc import Mapping
from typing import Any, Final

MAP: Final = "celery.map"
MAP_TASKS: Final = (MAP, "celery.starmap")  #: each chunk is a `starmap`
MAPPED: Final = "raftmq_mapped"


def mapped_task_name(headers: Mapping[str, Any]) -> str:
    """Return the mapped task's name from unvalidated headers, or "" if there is none."""
    name = headers.get(MAPPED)
    return name if isinstance(name, str) and headers.get("task") in MAP_TASKS else ""


def mapped_calls(task: str, kwargs: object) -> tuple[str, list[Any]]:
    """Return the mapped task's name and the arguments of its calls, or ("", []) for other tasks."""
    if task in MAP_TASKS:
        match kwargs:
            case {"task": {"task": str(name)}, "it": [*items]}:
                return name, [[item] for item in items] if task == MAP else items
    return "", []
