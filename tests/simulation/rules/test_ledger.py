"""Tests the message checker on transitions that few seeds reach."""

import pytest
from msgspec.structs import replace

from broker.core.shard.limits import Limits
from broker.services.queues.queue import Queue
from broker.wire.commands import (
    Enqueue,
    Move,
    QueueCreate,
    SessionDown,
    Subscribe,
    Tick,
    Transferred,
    command_id,
)
from broker.wire.queues import Reason
from broker.wire.settings import QueueSettings
from tests.broker.services.queues.machines import machine
from tests.simulation.rules.ledger import MessageChecker, SharedRecords
from tests.simulation.rules.message_states import State
from tests.simulation.violation import Violation

QUEUE, MESSAGE = 1, command_id(2, 0)
MOVE = Move(7, 2, 0, QUEUE, (MESSAGE,), "", "deleted")


def state_after_failed_move(state: State) -> State:
    """Check the move of a message in `state` to a missing queue, and return its new state."""
    options = {"not_before_ms": 1000} if state is State.SCHEDULED else {"ttl_ms": 50}
    entries = [
        (0, QueueCreate(QUEUE, 0, None, QueueSettings(dead_exchange="missing"))),
        (0, Enqueue(7, 1, 0, (QUEUE,), "", "", 2, options, b"")),
    ]
    if state is State.PARKED:
        entries += [(10, Subscribe(8, 1, 0, QUEUE, 1, window=1)), (10, SessionDown(8))]
        entries += [(60, Tick()), (60, Transferred((), (1,)))]
        entries += [(70, MOVE), (70, Transferred((), (2,)))]
    else:
        entries += [(10, MOVE), (10, Transferred((), (1,)))]
    checker, states = MessageChecker(1, machine(Limits()), SharedRecords()), []
    for index, (now_ms, command) in enumerate(entries, 1):
        checker.check_entry(index, [command], checker.machine.apply(index, now_ms, [command]))
        states += [message.now.state for message in checker.lives.values()]
    assert states[-3:-1] == [state, State.LEAVES]
    return states[-1]


@pytest.mark.parametrize("state", [State.READY, State.SCHEDULED, State.PARKED])
def test_failed_move_may_restore_the_previous_state(state):
    assert state_after_failed_move(state) is state


@pytest.mark.parametrize(
    ("state", "change"),
    [
        (State.READY, {"parked": Reason.EXPIRED}),
        (State.SCHEDULED, {"parked": Reason.EXPIRED}),
        (State.PARKED, {"parked": None}),
        (State.PARKED, {"count": 0}),
        (State.PARKED, {"count": 2}),
        (State.PARKED, {"priority": 0}),
    ],
)
def test_failed_move_that_changes_the_message_is_a_violation(monkeypatch, state, change):
    restore = Queue.restore_unroutable

    def restore_changed(queue, transfer):
        restore(queue, replace(transfer, **change) if transfer.reason is Reason.MOVED else transfer)

    monkeypatch.setattr(Queue, "restore_unroutable", restore_changed)
    with pytest.raises(Violation, match="conservation"):
        state_after_failed_move(state)
