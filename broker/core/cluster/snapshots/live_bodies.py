"""Reads a shard's live message bodies in parts, for a lagging replica or a backup.

A body is *live* if the shard still needs it. Between parts, the reader caches only the live IDs of
one range of the log.
"""

from array import array
from bisect import bisect_right
from dataclasses import dataclass

from broker.core.shard.shard import Shard
from broker.wire.commands import index_of, last_id

IDS_MAX = 16_384
"""Maximum number of live IDs fetched in one lookup."""

RANGES_MAX = 16
"""Maximum number of ID lookups for one part, which bounds the work when few bodies are live."""


@dataclass(slots=True)
class LiveRange:
    """The IDs in the range (`after`, `to`] that were live at the time of the lookup."""

    after: int = 0
    to: int = 0
    ids: array[int] | None = None
    entries: int = 1024  #: number of log entries that a lookup covers


class LiveBodyReader:
    """Reads live bodies in consecutive parts."""

    def __init__(self, part_bytes: int) -> None:
        """`part_bytes` is the target size of a part. A single body may exceed it."""
        self._part_bytes = part_bytes
        self._stretches: dict[int, LiveRange] = {}

    def forget(self, number: int) -> None:
        """Drop a shard's cached IDs because no further parts are expected."""
        self._stretches.pop(number, None)

    def part(self, shard: Shard, after: int, to: int) -> tuple[int, list[tuple[int, bytes]]]:
        """Return the next live bodies whose IDs are above `after` and at most `to`.

        The result is (last ID covered, list of (ID, body)).
        """
        bodies: list[tuple[int, bytes]] = []
        size = 0
        for _ in range(RANGES_MAX):
            stretch = self._range_after(shard, after, to)
            ids = stretch.ids
            assert ids is not None
            for id in ids[bisect_right(ids, after) :]:
                data = self._body(shard, id)
                if data is None:
                    continue
                if bodies and size + len(data) > self._part_bytes:
                    return after, bodies
                bodies.append((id, data))
                size += len(data)
                after = id
            after = stretch.to
            if after == to:
                break
        return after, bodies

    def _body(self, shard: Shard, id: int) -> bytes | None:
        """Return a body, or None if the message has been removed since the lookup.

        If this node was itself restored from a snapshot, the body may also be missing because the
        message had already been removed by an entry that this node hasn't applied yet. That cannot
        happen once the shard is in service.
        """
        data = shard.read_encoded_command(id)
        if data is None:
            alive = shard.in_service and shard.machine.ids_between(id, id)
            assert not alive, f"the body of message {id} is missing"
            return None
        return bytes(data)

    def _range_after(self, shard: Shard, after: int, to: int) -> LiveRange:
        """Return the cached range that continues from `after`, or look up a new one."""
        stretch = self._stretches.setdefault(shard.number, LiveRange())
        if stretch.ids is not None and stretch.after <= after < stretch.to <= to:
            return stretch
        machine, low, shrunk = shard.machine, after + 1, False
        while True:
            high = min(to, last_id(index_of(low) + stretch.entries - 1))
            count = machine.count_between(low, high)
            if count > IDS_MAX and stretch.entries > 1:
                stretch.entries //= 2
                shrunk = True
            elif count < IDS_MAX // 8 and high < to and not shrunk:
                stretch.entries *= 4
            else:
                break
        stretch.after, stretch.to, stretch.ids = after, high, machine.ids_between(low, high)
        return stretch
