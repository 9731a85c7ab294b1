"""Converts a queue's fair scheduling state to and from a checkpoint."""

from __future__ import annotations

from array import array
from itertools import chain

import msgspec

from broker.queues.keys.rate_slots import RateSlots
from broker.queues.keys.scheduler import EXEMPT_KEY_NUMBER, FairnessKey, FairScheduler, InFlightTask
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
    keys = [scheduler.endings, *scheduler.by_number.values()]
    numbers = chain.from_iterable(
        (
            k.number,
            k.turn,
            k.messages,
            k.ready,
            k.filled,
            k.running,
            k.held_ms,
            k.due_ms,
            k.rank > 0,
        )
        for k in keys
    )
    usual = scheduler.endings.settings
    starts = [
        (EXEMPT_KEY_NUMBER, scheduler.starts),
        *((key.number, key.starts) for key in keys if key.starts),
    ]
    return FairSchedulerState(
        clock=scheduler.clock,
        names=[key.name for key in keys],
        numbers=pack_numbers([array("Q", numbers)]),
        settings=[(key.number, key.settings) for key in keys if key.settings is not usual],
        starts=[(number, each.open, pack_numbers([each.times])) for number, each in starts],
        key_of=scheduler.key_of.packed(),
        lanes=scheduler.lanes.packed(),
        running=[
            (id, each.key.number, each.turn, each.for_key, each.for_queue)
            for id, each in sorted(scheduler.running.items())
        ],
    )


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
