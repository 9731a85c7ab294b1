"""Converts a queue's fair scheduling state to and from a checkpoint."""

from __future__ import annotations

from array import array
from collections.abc import Iterator

import msgspec

from broker.queues.keys.rate_slots import RateSlots
from broker.queues.keys.scheduler import EXEMPT_KEY_NUMBER, FairnessKey, FairScheduler, InFlightTask
from broker.shard.pieces import PIECE_BYTES, defer_binary
from broker.structures.sorted_ids import SortedPairs, pack_numbers, unpack_numbers
from broker.wire.key_limits import KeyLimits
from broker.wire.keys import KeySettings

_NUMBERS = 9


class FairSchedulerState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `FairScheduler`.

    It is stored in columns because there may be 100,000 fairness keys. The first key is the
    pseudo-key for messages that are exempt from limits (`EXEMPT_KEY_NUMBER`).
    """

    clock: int
    names: list[str]
    numbers: bytes  #: `_NUMBERS` values per key, in the order of `FairnessKey`'s fields
    settings: list[tuple[int, KeySettings]]  #: (key number, settings)
    starts: list[
        tuple[int, int, bytes]
    ]  #: (key number, open, times); `EXEMPT_KEY_NUMBER`: the whole queue
    key_of: tuple[bytes, bytes]
    lanes: tuple[bytes, bytes]
    running: list[
        tuple[int, int, int, int, int]
    ]  #: message id and `InFlightTask` fields, sorted by id


def scheduler_state(scheduler: FairScheduler) -> FairSchedulerState:
    """Return a scheduler's checkpoint state. The limits are saved with the queue's settings."""
    # This blocks the node, so it makes one pass over the keys, and packs their numbers later.
    names: list[str] = []
    numbers: list[int] = []
    settings: list[tuple[int, KeySettings]] = []
    starts, usual = [(EXEMPT_KEY_NUMBER, scheduler.starts)], scheduler.endings.settings
    for k in (scheduler.endings, *scheduler.by_number.values()):
        names.append(k.name)
        numbers += k.number, k.turn, k.messages, k.ready, k.filled, k.running, k.held_ms, k.due_ms
        numbers.append(k.rank > 0)
        if k.settings is not usual:
            settings.append((k.number, k.settings))
        if k.starts:
            starts.append((k.number, k.starts))
    return FairSchedulerState(
        clock=scheduler.clock,
        names=names,
        numbers=defer_binary(_pack_in_pieces(numbers), 8 * len(numbers)),
        settings=settings,
        starts=[(number, each.open, pack_numbers([each.times])) for number, each in starts],
        key_of=scheduler.key_of.packed(),
        lanes=scheduler.lanes.packed(),
        running=[
            (id, each.key.number, each.turn, each.for_key, each.for_queue)
            for id, each in sorted(scheduler.running.items())
        ],
    )


def _pack_in_pieces(numbers: list[int]) -> Iterator[bytes]:
    count = PIECE_BYTES // 8
    for at in range(0, len(numbers), count):
        yield pack_numbers([array("Q", numbers[at : at + count])])


def restore_scheduler(state: FairSchedulerState, limits: KeyLimits) -> FairScheduler:
    """Restore a scheduler from its checkpoint state."""
    numbers = unpack_numbers(state.numbers)
    columns = [numbers[at::_NUMBERS] for at in range(_NUMBERS)]
    keys = {key.number: key for key in map(FairnessKey, state.names, *columns)}
    for number, settings in state.settings:
        keys[number].settings = settings
    starts = {
        number: RateSlots(open, unpack_numbers(times)) for number, open, times in state.starts
    }
    scheduler = FairScheduler(
        limits=limits,
        clock=state.clock,
        key_of=SortedPairs(*state.key_of),
        lanes=SortedPairs(*state.lanes),
        running={id: InFlightTask(keys[number], *rest) for id, number, *rest in state.running},
        starts=starts.pop(EXEMPT_KEY_NUMBER),
        endings=keys.pop(EXEMPT_KEY_NUMBER),
        by_number=keys,
        by_name={key.name: key for key in keys.values()},
    )
    for number, each in starts.items():
        keys[number].starts = each
    scheduler.rebuild_indexes()
    return scheduler
