"""Sums the task statistics of a period, caching the part that can no longer change.

The dashboard asks every few seconds, and a week of statistics can be megabytes.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from typing import TYPE_CHECKING, Final

from broker.actions.times import now_ms
from broker.wire.task_counts import count_states
from broker.wire.tasks import COARSE_MS, FINE_MS, SPANS_MS

if TYPE_CHECKING:
    from broker.client import Client

CACHED_MAX: Final = 32
"""Maximum number of cached periods. The cache is emptied when it is full."""

_settled: dict[Hashable, dict[str, list[int]]] = {}


def run_totals(client: Client, since_ms: int, until_ms: int) -> Iterator[tuple[str, list[int]]]:
    """Yield (task name, runs by `EndState`) for a period. A name can occur twice.

    The start is rounded down to 10 s within the last hour, and otherwise to 5 minutes.
    """
    now = now_ms()
    if since_ms >= now - SPANS_MS[FINE_MS] - FINE_MS:
        yield from _read(client, FINE_MS, since_ms - since_ms % FINE_MS, until_ms).items()
        return
    since_ms -= since_ms % COARSE_MS
    cut_ms = now - now % COARSE_MS - COARSE_MS
    # This read comes first, because it also checks the user's permission.
    yield from _read(client, COARSE_MS, cut_ms, until_ms).items()
    key = client.address.nodes, client.address.vhost, since_ms, min(until_ms or cut_ms, cut_ms)
    if (totals := _settled.get(key)) is None:
        if len(_settled) >= CACHED_MAX:
            _settled.clear()
        totals = _settled[key] = _read(client, COARSE_MS, *key[2:])
    yield from totals.items()


def _read(client: Client, slice_ms: int, since_ms: int, until_ms: int) -> dict[str, list[int]]:
    return count_states(client.tasks.read_slices(slice_ms, since_ms)[0], since_ms, until_ms)
