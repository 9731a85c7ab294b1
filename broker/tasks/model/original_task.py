"""The header with which an operator's retry names the task ID that the application knows."""

from typing import Final, NamedTuple

ORIGINAL: Final = "raftmq_original"


class Original(NamedTuple):
    """The first failed task in a series of retries. Its header is a list of these fields."""

    task_id: str
    retried_ms: int  #: Unix time of the first retry; a later failure belongs to another call
    retry_id: str  #: the task for which the header holds, because applications copy headers


def read_original(header: object, task_id: object) -> Original | None:
    """Return the content of a task's header, or None if it is invalid or names another task."""
    match header:
        case [str(first), int(retried_ms), str(retry_id)] if retry_id == task_id:
            return Original(first, retried_ms, retry_id)
    return None
