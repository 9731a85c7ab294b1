"""Chord repair, which completes a failed chord once an operator has retried its failed tasks.

When a retry of a header task succeeds, its result is stored as an *offer*. When a chord fails, each
failed header task is replaced by its offer, if there is one. If results are still missing, a
*repair chord* is started with the successful results and a *gap* for each missing one. Later offers
fill those gaps.

The repair chord is an ordinary chord in the cluster, so only one worker sends the body. The retry
and the failing chord both write before they read, so at least one of them sees the other's write.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import chain, compress
from typing import Any, Final

from celery import states
from kombu.utils.encoding import str_to_bytes

from broker.client.results import WRITES_PER_BATCH
from broker.client.session.checks import chunked
from broker.errors import PreconditionFailed
from broker.tasks.model.chord_keys import BODY, CHORD_KEY, KEY_FIELD, OFFER, PREFIXED, REPAIR

KEEP_S: Final = 86_400.0
"""Seconds for which a failed chord can be repaired if results never expire.

If results do expire, their TTL is used instead.
"""


def end_unless_claimed(backend: Any, key: str) -> None:
    """End a chord, unless another session has the claim and so is going to end it."""

    def end(results: Any) -> None:
        with suppress(PreconditionFailed):
            results.chord_end(key)

    backend.ensured(end)


class ChordRepair:
    """Access to the stored repair state of one chord."""

    def __init__(self, backend: Any, group_id: str) -> None:
        self._backend = backend
        self.key = f"{backend.get_key_for_chord(group_id)}{REPAIR}"
        self._body_key = self.key + BODY
        self._plain_key = f"{CHORD_KEY}{group_id}{REPAIR}"

    def prepare(
        self, body: Any, parts: Sequence[bytes], ttl: float
    ) -> tuple[list[bytes], list[str]]:
        """Replace failed header results with successful retries, and prepare for further retries.

        `parts` are the encoded results in header order. Returns the updated parts and the ids of
        the tasks whose results are still missing.
        """
        gaps: dict[str, list[int]] = {}
        for position, part in enumerate(parts):
            _, task_id, state, _ = self._backend.decode(part)
            if state in states.PROPAGATE_STATES:
                gaps.setdefault(task_id, []).append(position)  # a header can repeat an id
        repaired, offers = list(parts), self.offers(list(gaps))
        for task_id, part in offers.items():
            for position in gaps.pop(task_id):
                repaired[position] = part
        if gaps:
            self._start(body, repaired, gaps, ttl or KEEP_S)
        self.withdraw(list(offers))
        return repaired, list(gaps)

    def _start(self, body: Any, parts: list[bytes], gaps: dict[str, list[int]], ttl: float) -> None:
        missing = {position for positions in gaps.values() for position in positions}

        def store(results: Any) -> None:
            results.chord_start(self.key, len(parts), ttl)
            named = {**body, KEY_FIELD: self._body_key}
            results.put(self._body_key, self._encoded(named), ttl=ttl)
            if self.key != self._plain_key:
                results.put(self._plain_key + PREFIXED, b"", ttl=ttl)
            part_writes = (
                results.chord_part_nowait(self.key, str(position), part, index=position)
                for position, part in enumerate(parts)
                if position not in missing
            )
            gap_writes = (
                results.put_nowait(self._gap_key(id), self._encoded(positions), ttl=ttl)
                for id, positions in gaps.items()
            )
            for writes in chunked(chain(part_writes, gap_writes), WRITES_PER_BATCH):
                for write in writes:
                    write.wait()

        self._backend.ensured(store)

    def cancel(self, part_ids: list[str]) -> None:
        """Cancel the repair and delete its offers and gaps, because the chord is sent again."""
        end_unless_claimed(self._backend, self.key)
        keys = [*map(self._offer_key, part_ids), *map(self._gap_key, part_ids)]

        def delete(results: Any) -> None:
            results._delete_many(compress(keys, results.get_many(keys)))

        self._backend.ensured(delete)

    def offer(self, part_id: str, result: object, ttl: float) -> None:
        """Store the serializable result of a successful retry."""
        key = self._offer_key(part_id)
        part = self._encoded([{KEY_FIELD: key}, part_id, states.SUCCESS, result])
        self._backend.ensured(lambda results: results.put(key, part, ttl=ttl or KEEP_S))

    def offers(self, part_ids: list[str]) -> dict[str, bytes]:
        keys = [self._offer_key(id) for id in part_ids]
        found = self._backend.ensured(lambda results: results.get_many(keys))
        return {id: part for id, part in zip(part_ids, found, strict=True) if part is not None}

    def withdraw(self, part_ids: list[str]) -> None:
        if keys := [self._offer_key(id) for id in part_ids]:
            self._backend.ensured(lambda results: results._delete_many(keys))

    def gap_of(self, part_id: str) -> list[int]:
        """Return the positions in the chord header that are waiting for this part's result."""
        return self._read(self._gap_key(part_id)) or []

    def body(self) -> Any:
        """Return the signature of the chord body, or None if the chord cannot be repaired."""
        body = self._read(self._body_key)
        if body is not None:
            body.pop(KEY_FIELD, None)
        return body

    def _offer_key(self, part_id: str) -> str:
        return f"{self.key}{OFFER}{part_id}"

    def _gap_key(self, part_id: str) -> str:
        return f"{self.key}-gap-{part_id}"

    def _read(self, key: str) -> Any:
        data = self._backend.ensured(lambda results: results.get(key))
        return None if data is None else self._backend.decode(data)

    def _encoded(self, value: object) -> bytes:
        encoded: bytes = str_to_bytes(self._backend.encode(value))
        return encoded
