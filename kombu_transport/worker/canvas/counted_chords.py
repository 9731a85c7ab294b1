"""Makes it safe to count a chord's part again with Memcached, DynamoDB or GCS as result backend.

These backends increment a counter, and end the chord when it equals the number of parts. A part
that is counted twice would end the chord early, or find that it has ended, and call its errbacks.

Here, each part leaves a mark before it is counted. One that finds its mark flags the chord, whose
counter may then be too high, so that the chord also waits until every part has a result.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from kombu_transport.publishing.chord_sends import SEND_ID
from kombu_transport.worker.outcome.soft_limits import ignoring_soft_limit
from kombu_transport.worker.outcome.unsent_steps import CAN_RECOUNT, unless_killed
from kombu_transport.worker.step_keys import body_steps


def tolerating_recounts(count: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the `on_chord_part_return` of a key-value backend."""

    @wraps(count)
    def count_part(self: Any, /, request: Any, *args: Any, **options: Any) -> Any:
        if not (self.implements_incr and request.group and request.chord):
            return count(self, request, *args, **options)
        part = _Part(self, request)
        with ignoring_soft_limit(), body_steps(request.group, request.chord, request):
            if part.mark() and part.has_chord_ended():
                return None
            return count(part.as_backend(), request, *args, **options)

    setattr(count_part, CAN_RECOUNT, True)
    return count_part


class _Part:
    def __init__(self, backend: Any, request: Any) -> None:
        self._backend, self._request = backend, request
        send_id = request.chord.get("options", {}).get(SEND_ID)  # a frozen chord keeps its IDs
        chord = uuid5(NAMESPACE_OID, f"{request.group}/{send_id}")
        part = uuid5(chord, f"{request.id}/{request.group_index}")
        self._flag = backend.get_key_for_group(str(chord), ".recounted")
        self._mark = backend.get_key_for_group(str(part), ".counted")

    def as_backend(self) -> Any:
        """Return a stand-in for the backend, on which Celery's own method counts the part."""
        backend = object.__new__(type(self._backend))
        vars(backend).update(
            vars(self._backend),
            incr=self._increment,
            restore_group=self._restore_header,
            chord_error_from_stack=self._fail_chord,
        )
        for name in ("delete", "_delete_chord_key"):  # the second is that of GCS
            if hasattr(backend, name):
                setattr(backend, name, unless_killed(getattr(self._backend, name)))
        return backend

    def mark(self) -> bool:
        """Record that the part is being counted, and return whether it may have been before."""
        is_repeated = bool(self._backend.get(self._mark))
        self._backend.set(self._flag if is_repeated else self._mark, self._backend.encode(True))
        return is_repeated

    def has_chord_ended(self) -> bool:
        """A recount can end the chord before another part has been counted."""
        return self._is_flagged() and self._restore_header(self._request.group) is None

    def _increment(self, key: Any) -> int:
        """Count the part. Return the chord's size if the chord must end, and else less."""
        try:
            counted = int(self._backend.incr(key))
        except Exception:  # each backend fails in its own way if the counter is missing
            if self.has_chord_ended():
                return 0
            raise
        size = self._request.chord.get("chord_size")
        if (size is not None and counted < size) or not self._is_flagged():
            return counted
        if (header := self._restore_header(self._request.group)) is None:
            return 0
        size = len(header) if size is None else size
        return size if counted >= size and header.ready() else 0

    def _restore_header(self, group_id: str) -> Any:
        if (header := self._backend.restore_group(group_id, cache=False)) is not None:
            header.delete = unless_killed(header.delete)
        return header

    def _fail_chord(self, *args: Any, **options: Any) -> Any:
        if self.has_chord_ended():
            return None
        return self._backend.chord_error_from_stack(*args, **options)

    def _is_flagged(self) -> bool:
        return bool(self._backend.get(self._flag))
