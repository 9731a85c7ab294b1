"""Converts a queue's fair scheduling state to and from a checkpoint."""

from __future__ import annotations

from array import array
from itertools import chain

import msgspec

from broker.queues.keys.starts import Starts
from broker.queues.keys.turns import ENDINGS, Key, Running, Turns
from broker.structures.sorted_ids import SortedPairs, numbers_from, packed_numbers
from broker.wire.key_limits import KeyLimits
from broker.wire.keys import KeySettings

_NUMBERS = 9


class TurnsState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `Turns`, stored in columns because there may be 100,000 keys.

    The first key is the `ENDINGS` pseudo-key.
    """

    clock: int
    names: list[str]
    numbers: bytes  #: `_NUMBERS` values per key, in the order of `Key`'s fields
    settings: list[tuple[int, KeySettings]]  #: (key number, settings)
    starts: list[tuple[int, int, bytes]]  #: (key number, open, times); `ENDINGS`: the whole queue
    key_of: tuple[bytes, bytes]
    lanes: tuple[bytes, bytes]
    running: list[tuple[int, int, int, int, int]]  #: message id and `Running` fields, sorted by id


def turns_state(turns: Turns) -> TurnsState:
    """Return a scheduler's checkpoint state. The limits are saved with the queue's settings."""
    keys = [turns.endings, *turns.by_number.values()]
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
    usual = turns.endings.settings
    starts = [(ENDINGS, turns.starts), *((key.number, key.starts) for key in keys if key.starts)]
    return TurnsState(
        clock=turns.clock,
        names=[key.name for key in keys],
        numbers=packed_numbers([array("Q", numbers)]),
        settings=[(key.number, key.settings) for key in keys if key.settings is not usual],
        starts=[(number, each.open, packed_numbers([each.times])) for number, each in starts],
        key_of=turns.key_of.packed(),
        lanes=turns.lanes.packed(),
        running=[
            (id, each.key.number, each.turn, each.for_key, each.for_queue)
            for id, each in sorted(turns.running.items())
        ],
    )


def turns_from(state: TurnsState, limits: KeyLimits) -> Turns:
    """Restore a scheduler from its checkpoint state."""
    numbers = numbers_from(state.numbers)
    columns = [numbers[at::_NUMBERS] for at in range(_NUMBERS)]
    keys = {key.number: key for key in map(Key, state.names, *columns)}
    for number, settings in state.settings:
        keys[number].settings = settings
    starts = {number: Starts(open, numbers_from(times)) for number, open, times in state.starts}
    turns = Turns(
        limits=limits,
        clock=state.clock,
        key_of=SortedPairs(*state.key_of),
        lanes=SortedPairs(*state.lanes),
        running={id: Running(keys[number], *rest) for id, number, *rest in state.running},
        starts=starts.pop(ENDINGS),
        endings=keys.pop(ENDINGS),
        by_number=keys,
        by_name={key.name: key for key in keys.values()},
    )
    for number, each in starts.items():
        keys[number].starts = each
    turns.sort()
    return turns
