"""Tests that due work is processed in bounded steps and identically on all replicas."""

import pytest

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.services.queues import machine as machines
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import (
    AnyCommand,
    Configure,
    Enqueue,
    Fetch,
    Move,
    QueueCreate,
    Reason,
    Remove,
    Subscribe,
    Tick,
    Transferred,
)
from broker.wire.effects import Deliver, Effect
from broker.wire.settings import QueueSettings
from tests.broker.core.shard.script import show
from tests.broker.services.queues.machines import machine


def fill(this: ShardMachine) -> None:
    """Create three queues whose messages become due and expire between 1,000 and 1,019 ms."""
    expiring = QueueSettings(ttl_ms=10, dead_exchange="dead")
    this.apply(1, 0, [QueueCreate(queue, 0, None, expiring) for queue in (3, 1, 2)])
    this.apply(
        2,
        1,
        [
            Enqueue(7, n, 0, (1 + n % 3,), "", "", n % 2, {"not_before_ms": 1000 + n % 10}, b"")
            for n in range(60)
        ],
    )
    this.apply(3, 2, [Subscribe(8, 1, 0, 1, 1, window=5)])


def test_due_work_is_processed_in_bounded_steps_until_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "DUE_MAX", 7)
    this, index, steps = machine(Limits()), 3, 0
    fill(this)
    restored = machine(Limits())
    effects: list[str] = []
    while (due := this.due_ms()) is not None and steps < 1000:
        steps += 1
        index += 1
        now = max(due, 5000)  # everything is overdue
        assert due <= 5000
        restored.restore(this.snapshot())
        done = this.apply(index, now, [Tick()])
        assert restored.apply(index, now, [Tick()]) == done
        assert restored.snapshot() == this.snapshot()
        assert len(done) <= 7 and done
        effects += map(show, done)
        this.check()
    # All 60 messages had expired when they were processed, at most 7 per step.
    assert not any(each.startswith("deliver") for each in effects)
    assert len(this[QueueMachine].view.pending_transfers(0, 100)) == 60
    assert steps >= 60 // 7
    assert (
        this[QueueMachine].view.tally(1).ready
        == this[QueueMachine].view.tally(2).scheduled
        == this[QueueMachine].view.tally(3).ready
        == 0
    )


def test_expired_message_is_not_delivered_before_expiry_is_processed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(machines, "DUE_MAX", 1)
    this = machine(Limits())
    this.apply(1, 0, [QueueCreate(1, 0, None, QueueSettings(ttl_ms=10))])
    this.apply(2, 0, [Enqueue(7, n, 0, (1,), "", "", 0, None, b"") for n in range(5)])
    effects = this.apply(3, 10, [Subscribe(8, 1, 0, 1, 1, window=5)])
    assert [show(each) for each in effects] == ["reply 8.1: (1, 1)"]
    assert this[QueueMachine].view.tally(1).ready == 0


def test_lowered_length_limit_trims_queue_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.services.queues.queue.REMOVALS_PER_STEP_MAX", 10)
    this = machine(Limits())
    this.apply(1, 0, [QueueCreate(1, 0, None)])
    this.apply(2, 0, [Enqueue(7, n, 0, (1,), "", "", 0, None, b"") for n in range(35)])
    this.apply(3, 0, [Configure(1, QueueSettings(length_max=2), 1)])
    index = 3
    while this.due_ms() is not None:
        index += 1
        before = this[QueueMachine].view.tally(1).ready
        this.apply(index, 0, [Tick()])
        this.check()
        assert 0 < before - this[QueueMachine].view.tally(1).ready <= 10
    assert this[QueueMachine].view.tally(1).ready == 2 and index == 7


def overdue(**settings: object) -> ShardMachine:
    """Return a shard whose queue has 40 messages with a 10 ms TTL and one without a TTL."""
    this = machine(Limits())
    of = QueueSettings(**settings)  # type: ignore[arg-type]
    this.apply(1, 0, [QueueCreate(1, 0, None, of)])
    options = {"ttl_ms": 10}
    this.apply(2, 0, [Enqueue(7, n, 0, (1,), "", "", 0, options, b"") for n in range(40)])
    this.apply(3, 0, [Enqueue(7, 40, 0, (1,), "", "", 0, None, b"")])
    return this


@pytest.mark.parametrize("command", [Subscribe(8, 1, 0, 1, 1, window=5), Fetch(8, 1, 0, 1)])
def test_consumer_request_expires_bounded_number_of_messages(
    monkeypatch: pytest.MonkeyPatch, command: AnyCommand
) -> None:
    """Expiring a million messages in one entry would block every replica for seconds."""
    monkeypatch.setattr(machines, "DUE_MAX", 5)
    monkeypatch.setattr("broker.services.queues.queue.REMOVALS_PER_STEP_MAX", 5)
    this, restored = overdue(), machine(Limits())
    index, effects = 3, list[Effect]()
    while this[QueueMachine].view.counts(1)[1] == 0:
        index += 1
        before = this[QueueMachine].view.tally(1).ready
        asked = [command] if index == 4 or isinstance(command, Fetch) else [Tick()]
        if isinstance(command, Fetch):
            asked = [Fetch(8, index, 0, 1)]
        restored.restore(this.snapshot())
        effects = this.apply(index, 100, asked)
        assert restored.apply(index, 100, asked) == effects
        this.check()
        assert restored.snapshot() == this.snapshot()
        assert before - this[QueueMachine].view.tally(1).ready <= 5 + 5 + 1
        assert this[QueueMachine].view.counts(1)[1] or this.due_ms() is not None
    assert index > 4
    assert this[QueueMachine].view.tally(1).ready == 0
    assert this[QueueMachine].view.in_flight_messages(8)[0][2] == 3 << 20


def test_message_behind_expired_ones_is_delivered_when_they_are_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(machines, "DUE_MAX", 5)
    monkeypatch.setattr("broker.services.queues.queue.REMOVALS_PER_STEP_MAX", 5)
    this = overdue()
    assert not _delivered(this.apply(4, 100, [Subscribe(8, 1, 0, 1, 1, window=5)]))
    expired = tuple(2 << 20 | n for n in range(40))
    assert _delivered(this.apply(5, 100, [Remove(9, 1, 0, 1, expired)])) == [3 << 20]
    this.check()


def test_expiry_pauses_at_pending_transfer_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.services.queues.queue.TRANSFERS_MAX", 15)
    this = overdue(dead_exchange="")
    this.apply(4, 100, [Subscribe(8, 1, 0, 1, 1, window=5)])
    assert this[QueueMachine].view.transfer_count == 15 and this[QueueMachine].view.counts(1) == (
        26,
        0,
        1,
    )
    assert this.apply(5, 100, [Tick()]) == []
    this.check()
    delivered: list[int] = []
    index, most = 5, 0
    while this.due_ms() is not None:
        index += 1
        gone = tuple(each.number for each in this[QueueMachine].view.pending_transfers(0, 10))
        delivered += _delivered(this.apply(index, 100, [Transferred(gone)]))
        most = max(most, this[QueueMachine].view.transfer_count)
        this.check()
    assert most <= 15
    assert delivered == [3 << 20]
    assert (
        sum(each.number > 0 for each in this[QueueMachine].view.pending_transfers(0, 100))
        == this[QueueMachine].view.transfer_count
        <= 10
    )


def test_queue_may_exceed_length_limit_while_too_many_transfers_are_pending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.services.queues.queue.TRANSFERS_MAX", 3)
    this = machine(Limits())
    this.apply(1, 0, [QueueCreate(1, 0, None, QueueSettings(length_max=2, dead_exchange=""))])
    this.apply(2, 0, [Enqueue(7, n, 0, (1,), "", "", 0, None, b"") for n in range(10)])
    assert (this[QueueMachine].view.transfer_count, this[QueueMachine].view.tally(1).ready) == (
        3,
        7,
    )
    this.check()
    this.apply(3, 0, [Transferred((1, 2))])
    assert this.due_ms() is not None
    this.apply(4, 0, [Tick()])
    assert (this[QueueMachine].view.transfer_count, this[QueueMachine].view.tally(1).ready) == (
        3,
        5,
    )
    this.check()


def test_message_that_expires_during_failed_move_is_not_delivered() -> None:
    this = machine(Limits())
    this.apply(1, 0, [QueueCreate(1, 0, None, QueueSettings(dead_exchange="dead"))])
    this.apply(2, 0, [Enqueue(7, 1, 0, (1,), "", "", 0, {"ttl_ms": 50}, b"")])
    this.apply(3, 10, [Move(7, 2, 0, 1, (2 << 20,), "", "nowhere"), Subscribe(8, 1, 0, 1, 1, 5)])
    assert _delivered(this.apply(4, 60, [Transferred((), (1,))])) == []
    (again,) = this[QueueMachine].view.pending_transfers(0, 10)
    assert (again.number, again.reason, again.exchange) == (2, Reason.EXPIRED, "dead")
    this.check()


def _delivered(effects: list[Effect]) -> list[int]:
    return [each.id for each in effects if isinstance(each, Deliver)]
