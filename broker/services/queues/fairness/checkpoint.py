"""Converts a queue's fair scheduling state to and from a checkpoint."""

from array import array
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from operator import attrgetter

import msgspec

from broker.core.shard.incremental_encoding import (
    ITEMS_PER_PIECE,
    defer_binary,
    defer_call,
    defer_list,
    defer_pairs,
)
from broker.core.structures.sorted_ids import SortedPairs, pack_numbers, unpack_numbers
from broker.services.queues.fairness.rate_slots import RateSlots
from broker.services.queues.fairness.scheduler import (
    EXEMPT_KEY_NUMBER,
    CapturedKeys,
    FairnessKey,
    FairScheduler,
    InFlightTask,
)
from broker.wire.key_limits import KeyLimits
from broker.wire.keys import DEFAULT_KEY_SETTINGS, KeySettings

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
    keys = scheduler.capture_keys()
    own = _slots_state(EXEMPT_KEY_NUMBER, scheduler.starts)

    def settings() -> object:
        count = keys.count(_with_settings)
        items = ((key.number, key.settings) for key in _with_settings(keys))
        return defer_list(items, count) if count else []

    def starts() -> object:
        count = keys.count(partial(filter, attrgetter("starts")))
        items = (_slots_state(key.number, key.starts) for key in keys if key.starts)
        return defer_list(chain([own], items), 1 + count) if count else [own]

    return FairSchedulerState(
        clock=scheduler.clock,
        names=defer_list((key.name for key in keys), len(keys)),
        numbers=defer_binary(_pack_in_pieces(keys), 8 * _NUMBERS * len(keys)),
        settings=defer_call(settings, len(keys)),
        starts=defer_call(starts, len(keys)),
        key_of=defer_pairs(scheduler.key_of),
        lanes=defer_pairs(scheduler.lanes),
        running=[
            (id, each.key.number, each.turn, each.for_key, each.for_queue)
            for id, each in sorted(scheduler.running.items())
        ],
    )


def _with_settings(keys: Iterable[FairnessKey]) -> Iterator[FairnessKey]:
    return (key for key in keys if key.settings is not DEFAULT_KEY_SETTINGS)


def _slots_state(number: int, slots: RateSlots) -> tuple[int, int, bytes]:
    return number, slots.open, pack_numbers([slots.times])


def _pack_in_pieces(keys: CapturedKeys) -> Iterator[bytes]:
    left = iter(keys)
    for _ in range(0, len(keys), ITEMS_PER_PIECE):
        numbers: list[int] = []
        for k in islice(left, ITEMS_PER_PIECE):
            numbers += k.number, k.turn, k.messages, k.ready, k.filled, k.running
            numbers += k.held_ms, k.due_ms, k.rank > 0
        yield pack_numbers([array("Q", numbers)])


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
