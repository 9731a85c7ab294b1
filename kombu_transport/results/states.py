"""Decodes and dispatches the task states that the cluster sends.

The `AsyncResult` objects for one task may belong to different backends, for example in two
applications, so each backend decodes the state with its own settings.
"""

from collections.abc import Callable, Iterable
from typing import Any

from celery import states
from celery.exceptions import BackendStoreError

from broker.errors import Refused


class StoredState:
    """The encoded state of a task, with its decoded form cached per backend."""

    __slots__ = ("_read", "task_id", "value")

    def __init__(self, task_id: str, value: bytes) -> None:
        self.task_id, self.value = task_id, value
        self._read: dict[int, dict[str, Any]] = {}

    def decode_with(self, backend: Any) -> dict[str, Any]:
        """Decode the state into Celery's meta dict. A decoding error is returned as a failure."""
        meta = self._read.get(id(backend))
        if meta is None:
            try:
                meta = backend.decode_result(self.value)
            except Exception as error:  # noqa: BLE001 - serializers raise any type
                meta = {"status": states.FAILURE, "result": error, "task_id": self.task_id}
            self._read[id(backend)] = meta
        return meta


class StateListener:
    """A listener that passes task states to `on_message` while a thread waits for the tasks.

    The cluster resends a state when another caller starts waiting. The listener suppresses such
    duplicates, and anything that follows a final state.
    """

    def __init__(self, members: Iterable[Any], on_message: Callable[[Any], None]) -> None:
        self._members = {str(member.id): member for member in members}
        self._on_message = on_message
        self._last: dict[str, bytes] = {}
        self._ended: dict[str, object] = {}

    def receive(self, stored: StoredState) -> None:
        """Handle a received state, ignoring tasks that this listener does not follow."""
        id = stored.task_id
        member = self._members.get(id)
        if member is None or id in self._ended:
            return
        meta = stored.decode_with(member.backend)
        if meta["status"] in states.READY_STATES:
            self._report_final_state(id, meta)
        elif self._last.get(id) != stored.value:
            self._last[id] = stored.value
            self._on_message(meta)

    def report_cached_states(self) -> None:
        """Report final states that are already cached, which another thread may have received."""
        for id, member in self._members.items():
            if member._cache is not None:
                self._report_final_state(id, member._cache)

    def _report_final_state(self, id: str, meta: dict[str, Any]) -> None:
        mark = object()
        if self._ended.setdefault(id, mark) is mark:  # atomic, because two threads may race here
            self._on_message(meta)


def to_store_error(error: Refused) -> BackendStoreError:
    """Convert a broker rejection to Celery's `BackendStoreError`, with the rejection as cause."""
    converted = BackendStoreError(f"the result backend rejected the operation: {error}")
    converted.__cause__ = error
    return converted
