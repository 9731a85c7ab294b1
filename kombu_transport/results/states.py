"""The state of a task as the cluster sends it, and as each backend reads it.

Results that wait for one task may belong to several backends, for example of two applications. Each
backend reads the state with its own settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from celery import states
from celery.exceptions import BackendStoreError

from broker.errors import Refused


class StoredState:
    """The value under a task's key."""

    __slots__ = ("_read", "task_id", "value")

    def __init__(self, task_id: str, value: bytes) -> None:
        self.task_id, self.value = task_id, value
        self._read: dict[int, dict[str, Any]] = {}

    def read_by(self, backend: Any) -> dict[str, Any]:
        """Return Celery's meta dict. If this backend cannot read the value, return a failure with
        the error."""
        meta = self._read.get(id(backend))
        if meta is None:
            try:
                meta = backend.decode_result(self.value)
            except Exception as error:  # noqa: BLE001 - serializers raise any type
                meta = {"status": states.FAILURE, "result": error, "task_id": self.task_id}
            self._read[id(backend)] = meta
        return meta


class Listener:
    """Calls `on_message` with the states of some tasks while a thread waits for them.

    The cluster repeats a state when another client begins to wait. This class passes on a repeated
    state only once, and nothing after a final state.
    """

    def __init__(self, members: Iterable[Any], on_message: Callable[[Any], None]) -> None:
        self._members = {str(member.id): member for member in members}
        self._on_message = on_message
        self._last: dict[str, bytes] = {}
        self._ended: dict[str, object] = {}

    def receive(self, stored: StoredState) -> None:
        """Take a state that has arrived, of any task."""
        id = stored.task_id
        member = self._members.get(id)
        if member is None or id in self._ended:
            return
        meta = stored.read_by(member.backend)
        if meta["status"] in states.READY_STATES:
            self._end(id, meta)
        elif self._last.get(id) != stored.value:
            self._last[id] = stored.value
            self._on_message(meta)

    def look(self) -> None:
        """Pass on states that the results have already, because another thread may have read
        them."""
        for id, member in self._members.items():
            if member._cache is not None:
                self._end(id, member._cache)

    def _end(self, id: str, meta: dict[str, Any]) -> None:
        mark = object()
        if self._ended.setdefault(id, mark) is mark:  # two threads may run this at the same time
            self._on_message(meta)


def refused(error: Refused) -> BackendStoreError:
    """Return Celery's error for something that the broker refused."""
    return BackendStoreError(f"the result backend refused the operation: {error}")
