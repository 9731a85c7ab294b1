"""Tests for messages that are delivered only so that their tasks reach a final state."""

import pytest

from broker.core.shard.machine import ShardMachine
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.base import UpgradeFinalize
from broker.wire.commands import command_id
from broker.wire.features import NEWEST
from broker.wire.queues import ENDS_TASKS, ENDS_TASKS_LOGGED, Ending
from broker.wire.queues import MessageState as State
from broker.wire.settings import QueueSettings
from broker.wire.task_ends import EndState, TaskEnd, encode_end
from tests.broker.services.queues.machines import machine

QUEUE, WORKER, HEIR, CALLER = 1, 8, 9, 7
KEY = 4711
ID = command_id(3, 0)


def working(argument: str, settings: QueueSettings | None = None) -> ShardMachine:
    """Return a shard with one queue whose worker has one message in flight."""
    shard = machine()
    shard.apply(1, 1, [c.QueueCreate(QUEUE, 0, None, settings)])
    shard.apply(2, 2, [c.Subscribe(WORKER, 1, 0, 1, QUEUE, 1, arguments={argument: True})])
    enqueue = c.Enqueue(CALLER, 1, 0, (QUEUE,), "", "", 0, {"key": KEY}, b"")
    assert [each.id for each in shard.apply(3, 3, [enqueue]) if isinstance(each, e.Deliver)] == [ID]
    return shard


@pytest.mark.parametrize(
    ("argument", "state"), [(ENDS_TASKS_LOGGED, State.CHECKED_OUT), (ENDS_TASKS, State.PARKED)]
)
def test_worker_on_older_node_does_not_finalize_poison_task(argument: str, state: State) -> None:
    """An older node logs the argument unchanged, and its own replica would not redeliver."""
    shard = working(argument, QueueSettings(delivery_limit=0))
    shard.apply(4, 4, [c.Settle(WORKER, 2, 0, QUEUE, c.Outcome.REQUEUE, (ID,))])
    seen = shard[QueueMachine].view.message_state(QUEUE, ID)
    assert seen is not None and seen.state is state


def test_task_revoked_while_running_is_finalized_if_worker_is_lost() -> None:
    shard = working(ENDS_TASKS_LOGGED)
    shard.apply(4, 4, [c.Settle(WORKER, 2, 0, QUEUE, c.Outcome.BEGUN, (ID,))])
    shard.apply(5, 5, [c.Revoke(CALLER, 2, 0, (KEY,))])
    shard.apply(6, 6, [c.Subscribe(HEIR, 1, 0, 2, QUEUE, 1)])
    (delivery,) = shard.apply(7, 7, [c.SessionDown(WORKER)])
    assert isinstance(delivery, e.Deliver)
    assert (delivery.session, delivery.id, delivery.ending) == (HEIR, ID, Ending.LOST)


def test_task_that_fails_after_revocation_has_one_final_state() -> None:
    shard, failure = working(ENDS_TASKS_LOGGED), encode_end(TaskEnd("pay", "a", EndState.FAILURE))
    shard.apply(4, 4, [c.EndsBegin(), UpgradeFinalize(int(NEWEST))])
    shard.apply(5, 5, [c.Revoke(CALLER, 2, 0, (KEY,))])
    shard.apply(6, 6, [c.Settle(WORKER, 2, 0, QUEUE, c.Outcome.DROP, (ID,), (failure,))])
    queues = shard[QueueMachine].view
    assert queues.message_state(QUEUE, ID) is None
    assert not queues.pending_finalizations


def test_third_worker_finalizes_task_when_two_are_lost_in_one_entry() -> None:
    """That entry assigns the message to the second worker, which never receives it."""
    shard = working(ENDS_TASKS_LOGGED, QueueSettings(delivery_limit=0))
    shard.apply(4, 4, [c.Subscribe(HEIR, 1, 0, 2, QUEUE, 1)])
    assert shard.apply(5, 5, [c.SessionDown(WORKER), c.SessionDown(HEIR)]) == []
    (_, delivery) = shard.apply(6, 6, [c.Subscribe(CALLER, 2, 0, 3, QUEUE, 1)])
    assert isinstance(delivery, e.Deliver)
    assert (delivery.session, delivery.id, delivery.ending) == (CALLER, ID, Ending.UNDELIVERABLE)
