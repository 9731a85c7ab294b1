"""Lets a failed chord complete after all, when its failed parts are retried and succeed.

    the chord fails --> a repair chord gets the successful parts, and each failed part gets a note
    a part with a note succeeds --> it is added to the repair chord --all there--> the body is sent

The repair chord is an ordinary chord in the cluster, so only one worker sends the body. A retry
has either the id of the part (a dead letter that was sent back), or that id in a header.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from celery import states
from kombu.utils.encoding import str_to_bytes

KEEP_S: Final = 86_400.0
"""How long a failed chord can be repaired if results never expire. Otherwise, as long as they."""


class Gap(NamedTuple):
    """The places of a failed part in its chord."""

    group_id: str
    positions: list[int]  #: a task id can be in a header twice


class ChordRepair:
    """Reads and writes the repair chords of a result backend."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend

    def key_of(self, group_id: str) -> str:
        return f"{self._backend.get_key_for_chord(group_id)}-repair"

    def prepare(self, group_id: str, body: Any, parts: Sequence[bytes], ttl: float) -> None:
        """Keep what a repair needs. parts: the encoded parts of the failed chord, in order."""
        backend, key, ttl = self._backend, self.key_of(group_id), ttl or KEEP_S
        gaps: dict[str, list[int]] = {}
        for position, part in enumerate(parts):
            _, task_id, state, _ = backend.decode(part)
            if state in states.PROPAGATE_STATES:
                gaps.setdefault(task_id, []).append(position)
        failed = {position for positions in gaps.values() for position in positions}

        def store(results: Any) -> None:
            results.chord_end(key)  # of an earlier failure with the same ids
            results.chord_start(key, len(parts), ttl)
            results.put(f"{key}-body", self._encoded(dict(body)), ttl=ttl)
            writes = [
                results.chord_part_nowait(key, str(position), part, index=position)
                for position, part in enumerate(parts)
                if position not in failed
            ]
            writes += [
                results.put_nowait(self._gap_key(id), self._encoded([group_id, found]), ttl=ttl)
                for id, found in gaps.items()
            ]
            for write in writes:
                write.wait()

        backend.ensured(store)

    def gap_of(self, part_id: str) -> Gap | None:
        """Return where a failed part is missing; None if its chord cannot be repaired."""
        data = self._backend.ensured(lambda results: results.get(self._gap_key(part_id)))
        return None if data is None else Gap(*self._backend.decode(data))

    def body_of(self, group_id: str) -> Any:
        """Return the signature of a failed chord's body; None if it has expired."""
        data = self._backend.ensured(lambda results: results.get(f"{self.key_of(group_id)}-body"))
        return None if data is None else self._backend.decode(data)

    def _gap_key(self, part_id: str) -> str:
        return f"{self._backend.get_key_for_chord(part_id)}-gap"

    def _encoded(self, value: object) -> bytes:
        encoded: bytes = str_to_bytes(self._backend.encode(value))
        return encoded
