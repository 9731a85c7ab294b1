"""The progress that a running task reports, with a checkpoint or with a custom state."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from broker.tasks.model.progress import call_of, decode_checkpoint, progress_of
from broker.tasks.model.status import is_custom
from broker.wire.task_ends import truncate_text
lazy from broker.client import Client

READ_S: Final = 1.0
STATE_MAX: Final = 40


class ListedProgress(msgspec.Struct, frozen=True):
    """The progress of a running task, from its checkpoint or from `update_state`."""

    done: int | float | None
    total: int | float | None
    state: str = ""  #: the state given to `update_state`


def progress_in_checkpoint(
    client: Client, queue: str, message_id: int | None, data: bytes | None
) -> ListedProgress | None:
    """Return the progress in a stored checkpoint, if that belongs to the task in this message."""
    if (stored := decode_checkpoint(data)) is None or stored.done is None:
        return None
    message = None  # needed only to tell a retry from another call with the same task ID
    if message_id is not None and stored.call != call_of({}, queue, message_id):
        message = client.message(queue, message_id, preview=0, timeout=READ_S)
    return ListedProgress(stored.done, stored.total) if progress_of(stored, message) else None


def progress_in_result(stored: Mapping[str, Any]) -> ListedProgress | None:
    """Read the same fields of `update_state` as `progressOf` in `dashboard/results.js`."""
    state, meta = stored.get("status"), stored.get("result")
    if not isinstance(state, str) or not (is_custom(state) or state == "STARTED"):
        return None
    meta = meta if isinstance(meta, dict) else {}
    done, total = _number(meta, "current", "done"), _number(meta, "total", "of")
    if state == "STARTED" and done is None:
        return None
    return ListedProgress(done, total, truncate_text(state, STATE_MAX))


def _number(meta: dict[str, Any], *names: str) -> int | float | None:
    values: list[Any] = [meta.get(name) for name in names]
    return next((e for e in values if type(e) in (int, float) and 0 <= e <= 1 << 53), None)
