"""The replicated part of erasure: clearing in-memory data, and the queue of unfinished erasures.

See `broker.wire.erasure` for the protocol, and `eraser.py` for the leader's part.
"""

from collections.abc import Collection, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from broker.services.history.statistics import ByName, ShardNumbers
from broker.wire.task_counts import decode_counts
from broker.wire.tasks import OTHER_TASKS

PENDING_MAX: Final = 100
"""Maximum number of unfinished erasures in a shard. Further ones are rejected."""

type Failures = Collection[tuple[str, int]]
"""Identifies last errors by task name and the time of the failure."""


class PendingErasure(msgspec.Struct, frozen=True, array_like=True):
    """An erasure whose rows or last errors may still be in blocks and pages."""

    id: int  #: command ID of the `RunsErase`
    vhost: str
    numbers: tuple[int, ...]
    errors: tuple[tuple[str, int], ...]


class Erasures(msgspec.Struct, array_like=True):
    revision: int = 0
    """Number of erasures so far. A block or page that was packed before the latest is ignored."""
    pending: list[PendingErasure] = []  #: oldest first


def failures_to_clear(errors: Failures) -> set[tuple[str, int]]:
    """Add the entries under which these failures are counted if there are too many task names."""
    return {*errors, *((OTHER_TASKS, failed_ms) for _, failed_ms in errors)}


def clear_last_errors(counts: ByName, failures: Failures) -> bool:
    """Clear the messages and task IDs of these failures. Return whether any was found."""
    found = [
        each
        for name, each in counts.items()
        if (each.message or each.failed_id) and (name, each.failed_ms) in failures
    ]
    for each in found:
        each.message = each.failed_id = ""
    return bool(found)


def clear_recent_errors(numbers: ShardNumbers, vhost: str, failures: Failures) -> None:
    """Clear these failures from the trends and from the time slices that are in memory."""
    for name, failed_ms in failures:
        trend = numbers.trends.get((vhost, name))
        if trend is not None and trend.failed_ms == failed_ms:
            numbers.trends[vhost, name] = replace(trend, message="")
    for slices in (numbers.fine, numbers.coarse):
        clear_last_errors(slices.open.get(vhost, {}), failures)
        for at, (start_ms, by_vhost) in enumerate(slices.closed):
            if vhost in by_vhost and clear_last_errors(
                counts := decode_counts(by_vhost[vhost]), failures
            ):
                slices.closed[at] = start_ms, {**by_vhost, vhost: msgspec.msgpack.encode(counts)}


def recent_counts(numbers: ShardNumbers, vhost: str) -> Iterator[ByName]:
    """Yield a virtual host's counts from each time slice that is in memory."""
    for slices in (numbers.fine, numbers.coarse):
        yield slices.open.get(vhost, {})
        yield from (decode_counts(each[vhost]) for _, each in slices.closed if vhost in each)
