"""Tests of which task a free process gets, and when, with real shards on a simulated clock."""

from collections import deque

import pytest
from msgspec.structs import replace

from broker.client.queues.consuming import ConsumerManager
from broker.client.queues.deliveries import Delivery
from broker.client.queues.prefetch import ChannelWindow
from broker.client.queues.read_ahead import BYTES_MAX, EXTRA_MAX
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as cmd
from broker.wire.commands import Outcome
from broker.wire.queues import Ending
from tests.broker.client.model import Broker

COMMIT_MS = 4
LONG_MS = 60_000


class Pool(Broker):
    """A worker with one prefetch slot per process. Its client runs only when woken or due."""

    def __init__(self, processes: int, *backlogs: int, is_ordered: bool = False) -> None:
        super().__init__(len(backlogs), processes)
        self.window.ahead.is_pool = True
        self.window.ranks = {} if is_ordered else None
        self.run_ms = lambda number: 10
        self.commit_ms = self.result_ms = COMMIT_MS
        self.acks_early = self.sends_successors = False
        self.started: list[Delivery] = []
        self.running: dict[Delivery, int] = {}
        self.finished: deque[tuple[int, Delivery]] = deque()
        self.extra_max = 0
        self.deliveries = 1
        for number, count in enumerate(backlogs):
            self.fill(number, count)
            self.consume(number)
        self.turn()

    def fill(self, number: int, count: int, priority: int = 0, size: int = 0) -> None:
        for _ in range(count):
            self.publish(number, priority, size)
        self.turn()

    def in_flight(self) -> int:
        return sum(s.machine[QueueMachine].view.counts(self.uid(s.number))[1] for s in self.shards)

    def run(self, duration_ms: int) -> list[str]:
        """Advance the clock, and return the queues of the tasks that started."""
        before = len(self.started)
        for _ in range(duration_ms):
            due_ms = self.core.due_ms()
            self.now_ms += 1
            if due_ms is not None and due_ms <= self.now_ms:
                self.turn()
            for shard in self.shards:
                if (self.now_ms + shard.number) % self.commit_ms == 0 and shard.to:
                    shard.apply(10_000)
                    self.deliver_replies(shard.number, 10_000)
                    self.turn()
            self._finish_tasks()
            self._start_tasks()
            self.extra_max = max(self.extra_max, self.window.ahead.extra)
        return [each.queue for each in self.started[before:]]

    def _finish_tasks(self) -> None:
        consuming = self.core.consuming
        for delivery in [each for each, end_ms in self.running.items() if end_ms <= self.now_ms]:
            del self.running[delivery]
            if self.sends_successors:
                self.publish(0)
            if self.acks_early:
                consuming.end(delivery)
            else:
                consuming.handover.free_slot(delivery)
                self.finished.append((self.now_ms, delivery))
            self.turn()
        while self.finished and self.finished[0][0] + self.result_ms <= self.now_ms:
            consuming.settle((self.finished.popleft()[1],), Outcome.ACK)
            self.turn()

    def _start_tasks(self) -> None:
        self.take_events()
        while self.hands and len(self.running) < self.window.limit:
            delivery = self.hands.pop(0)
            assert delivery.count == self.deliveries
            self.running[delivery] = self.now_ms + self.run_ms(len(self.started))
            self.started.append(delivery)
            if self.acks_early:
                self.core.consuming.settle((delivery,), Outcome.BEGUN)
                self.turn()
        if self.window.counts_begun or not self.acks_early:
            assert not self.hands, "the worker received a task without having a free process"


@pytest.mark.parametrize("backlogs", [(400,), (300, 300), (0, 400), (400, 0, 0)], ids=str)
@pytest.mark.parametrize("processes", [1, 2, 4])
def test_processes_do_not_wait_between_short_tasks(processes, backlogs) -> None:
    pool = Pool(processes, *backlogs)
    pool.run(400)
    queues = pool.run(500)
    assert len(queues) == 50 * processes
    for number, backlog in enumerate(backlogs):
        assert not backlog or queues.count(f"q{number}") >= len(queues) // 4


@pytest.mark.parametrize("chains", [4, 50])
def test_processes_do_not_wait_between_steps_of_chains(chains) -> None:
    pool = Pool(2, chains)
    pool.sends_successors = True
    pool.run(200)
    assert len(pool.run(500)) == 100


@pytest.mark.parametrize("backlogs", [(150,), (75, 75)], ids=str)
@pytest.mark.parametrize("every", [13, 20, 31])
def test_no_task_stays_in_worker_that_fills_up_with_long_tasks(backlogs, every) -> None:
    pool, waited_ms = Pool(4, *backlogs), {}
    pool.run_ms = lambda number: LONG_MS if number % every == every - 1 else 10
    for _ in range(1500):
        pool.run(1)
        waited_ms.update({each: waited_ms.get(each, 0) + 1 for each in pool.window.ahead.kept})
    assert 30 < max(waited_ms.values()) <= 50
    assert (len(pool.started), pool.in_flight()) == (4 * every, 4)


def test_idle_worker_gets_tasks_that_were_buffered_behind_long_one() -> None:
    pool = Pool(1, 22)
    pool.run_ms = lambda number: LONG_MS if number == 19 else 10
    while len(pool.started) < 20:
        pool.run(1)
    pool.run(3 * COMMIT_MS)
    assert len(pool.window.ahead.kept) == 2
    (shard,), taken = pool.shards, []
    shard.to.append(cmd.Subscribe(8, 1, 0, 99, pool.uid(0), 2))
    shard.apply(1)
    shard.back.clear()
    pool.deliver_replies = lambda *_: taken.extend(
        (each.payload, each.count) for each in shard.back if getattr(each, "consumer", 0) == 99
    )
    pool.run(50)
    assert taken == [(b"20", 1), (b"21", 1)]


@pytest.mark.parametrize(("priority", "size"), [(5, 0), (0, 20_000)])
def test_processes_do_not_wait_between_prioritized_or_large_tasks(priority, size) -> None:
    pool = Pool(2, 0)
    pool.fill(0, 100, priority, size)
    pool.run(200)
    assert len(pool.run(200)) == 40


def test_buffer_stays_within_budget_of_bytes() -> None:
    pool, peak = Pool(4, 100), 0
    pool.fill(0, 80, size=BYTES_MAX // 5)
    for _ in range(700):
        pool.run(1)
        peak = max(peak, sum(len(each.payload) for each in pool.window.ahead.kept))
    assert BYTES_MAX // 2 < peak <= BYTES_MAX
    assert [int(each.payload) for each in pool.started] == list(range(180))


@pytest.mark.parametrize("priority", [0, 5])
def test_urgent_task_overtakes_buffered_ones(priority) -> None:
    pool = Pool(1, 0)
    pool.run_ms = lambda number: 2
    pool.fill(0, 200, priority)
    pool.run(200)
    assert len(pool.window.ahead.kept) > 6
    before = len(pool.started)
    pool.fill(0, 1, priority + 1)
    pool.run(600)
    order = [int(each.payload) for each in pool.started]
    assert order.index(200) <= before + 3
    assert [number for number in order if number != 200] == list(range(200))


@pytest.mark.parametrize(("processes", "extra"), [(2, 46), (20, EXTRA_MAX)])
def test_buffer_grows_with_speed_and_bounds_finished_tasks(processes, extra) -> None:
    pool = Pool(processes, 2000)
    pool.run_ms = lambda number: 1
    pool.run(100)
    assert len(pool.run(20)) >= 40
    pool.result_ms = LONG_MS
    pool.run(200)
    assert extra - 2 <= len(pool.finished) - processes <= extra


def test_read_ahead_resumes_right_after_long_task() -> None:
    pool = Pool(1, 100)
    pool.run_ms = lambda number: 200 if number == 19 else 10
    while len(pool.started) <= 20:
        pool.run(1)
    assert pool.window.ahead.extra
    assert len(pool.run(100)) >= 9


def test_read_ahead_continues_while_broker_stalls() -> None:
    pool = Pool(2, 200)
    pool.run(200)
    pool.commit_ms = LONG_MS
    pool.run(300)
    assert pool.window.ahead.extra
    assert not pool.window.ahead.kept


def test_read_ahead_resumes_right_after_worker_stalls() -> None:
    pool = Pool(2, 200)
    pool.run(200)
    pool.now_ms += 100
    pool.run(30)
    assert len(pool.run(100)) == 20


def test_read_ahead_starts_although_runs_wait_for_slow_commits() -> None:
    pool = Pool(2, 400)
    pool.commit_ms, pool.result_ms = 45, 0
    pool.run_ms = lambda number: 10 if pool.window.ahead.extra else 55
    pool.run(1200)
    assert len(pool.run(450)) >= 80


def test_read_ahead_ends_when_steady_arrivals_follow_backlog() -> None:
    pool = Pool(4, 100)
    for _ in range(60):
        pool.fill(0, 1)
        pool.run(10)
    assert pool.extra_max
    assert not pool.window.ahead.extra


@pytest.mark.parametrize(("run_ms", "expected"), [(2, True), (3, False)])
def test_only_fast_application_buffers_limited_messages(monkeypatch, run_ms, expected) -> None:
    pool = Pool(1, 100)
    view = pool.shards[0].machine[QueueMachine].view
    monkeypatch.setattr(type(view), "read_ahead_hints", lambda *_: (True, False))
    pool.window.ahead.is_pool, pool.window.ahead.allowed = False, True
    pool.run_ms = lambda number: run_ms
    pool.run(500)
    assert bool(pool.extra_max) == expected


def test_redelivered_tasks_are_not_read_ahead() -> None:
    pool = Pool(2, 100)
    pool.deliveries = 2
    pool.core.consuming.set_prefetch(pool.window, 100)
    pool.settle_down()
    pool.take_events()
    pool.core.consuming.set_prefetch(pool.window, 2)
    while pool.hands:
        pool.settle(0, Outcome.REQUEUE)
    pool.turn()
    assert len(pool.run(2000)) == 100
    assert pool.extra_max == 0


def test_large_task_of_second_queue_interrupts_read_ahead_once() -> None:
    pool = Pool(32, 1000, 0)
    pool.run_ms = lambda number: 8 + number % 5
    pool.run(80)
    assert pool.window.ahead.extra
    pool.fill(1, 1, size=BYTES_MAX // 8)
    assert "q1" in pool.run(3 * COMMIT_MS)
    pool.run(90)
    assert len(pool.run(50)) >= 155  # of about 160, so read-ahead has resumed


def test_window_grows_during_read_ahead_despite_unconfirmed_settlements() -> None:
    window = ChannelWindow(limit=4)
    busy, quiet = window.join(), window.join()
    window.window_confirmed(busy)
    window.window_confirmed(quiet)
    for _ in range(4):
        window.admit_delivery(busy)
    window.settle(busy)
    window.extend(8)
    assert (window.rebalance(), busy.window) == ([busy], 12)


def test_task_of_lost_queue_keeps_its_slot_until_it_ends() -> None:
    broker = Broker(1, prefetch=1)
    broker.window.counts_begun = True
    broker.publish(0)
    broker.consume(0)
    broker.settle_down()
    (delivery,) = broker.hands
    delivery.checkouts.lost = True
    broker.settle(0, Outcome.BEGUN)
    assert broker.window.unsettled == 1
    broker.core.consuming.end(delivery)
    assert broker.window.unsettled == 0


def test_finished_tasks_with_stuck_results_are_bounded() -> None:
    pool = Pool(2, 100)
    pool.run(200)
    pool.result_ms = LONG_MS
    pool.run(1000)
    assert len(pool.finished) == pool.in_flight() == 6
    pool.result_ms = COMMIT_MS
    pool.run(1000)
    assert [int(each.payload) for each in pool.started] == list(range(100))
    assert (pool.in_flight(), pool.window.active, pool.window.ahead.extra) == (0, 0, 0)


@pytest.mark.parametrize(
    ("run_ms", "acks_early", "expected"), [(39, False, True), (45, False, False), (9, True, False)]
)
def test_only_short_late_acknowledged_tasks_are_read_ahead(run_ms, acks_early, expected) -> None:
    pool = Pool(2, 50)
    pool.run_ms, pool.acks_early = lambda number: run_ms, acks_early
    pool.run(600)
    assert bool(pool.extra_max) == expected


def test_worker_without_backlog_does_not_read_ahead() -> None:
    pool = Pool(2, 0)
    for _ in range(30):
        pool.fill(0, 1)
        pool.run(15)
    assert (len(pool.started), pool.extra_max) == (30, 0)


def test_buffered_tasks_do_not_start_while_disconnected() -> None:
    pool = Pool(2, 100)
    pool.run(200)
    while not pool.window.ahead.kept:
        pool.run(1)
    pool.shards[0].to.clear()
    pool.core.link_lost()
    assert pool.run(30) == []
    pool.lose_link()
    pool.run(1000)
    assert len(pool.started) == 100


@pytest.mark.parametrize("acks_early", [False, True])
@pytest.mark.parametrize("processes", [1, 2, 5])
def test_ordered_queues_are_drained_first_to_last(processes, acks_early) -> None:
    pool = Pool(processes, 0, 0, 200, is_ordered=True)
    pool.acks_early = pool.window.counts_begun = acks_early
    pool.run_ms = lambda number: 10 + number % 7
    assert len(pool.run(200)) >= 7 * processes
    pool.fill(0, 30)
    pool.fill(1, 30)
    pool.run(2 * COMMIT_MS)  # slots that were already offered to a later queue
    queues = pool.run(8000)
    assert queues == sorted(queues)
    assert (len(pool.started), pool.extra_max) == (260, 0)


@pytest.mark.parametrize("backlogs", [(60,), (30, 30), (0, 60)], ids=str)
@pytest.mark.parametrize("processes", [1, 3])
def test_started_tasks_keep_their_slots_if_prefetch_is_disabled(processes, backlogs) -> None:
    pool = Pool(processes, *backlogs)
    pool.acks_early = pool.window.counts_begun = True
    queues = pool.run(1500 // processes)
    assert len(queues) == 60
    assert len(set(queues[:10])) == sum(map(bool, backlogs))
    assert len(backlogs) > 1 or pool.window.bounces == 0


@pytest.mark.parametrize("shards", [1, 2])
def test_running_tasks_get_their_slots_back_when_begun_ones_start_to_count(shards) -> None:
    broker = Broker(shards, prefetch=2)
    consuming = broker.core.consuming
    for number in range(shards):
        broker.consume(number)
    for _ in range(2):
        broker.publish(0)
    broker.settle_down()
    running, broker.hands = broker.hands, []
    consuming.settle(running, Outcome.BEGUN)
    consuming.handover.count_begun(broker.window, True)
    consuming.set_prefetch(broker.window, 2)
    for number in range(4):
        broker.publish(number % shards)
    for ended, delivery in enumerate(running):
        broker.settle_down()
        assert len(broker.hands) == ended
        consuming.end(delivery)
    broker.settle_down()
    assert len(broker.hands) == broker.window.unsettled == 2


def test_ordered_queue_keeps_its_rank_when_it_is_consumed_again() -> None:
    pool = Pool(1, 0, 100, is_ordered=True)
    pool.cancel(0)
    pool.fill(0, 20)
    pool.run(100)
    pool.consume(0)
    pool.turn()
    pool.run(50)
    assert set(pool.run(100)) == {"q0"}


@pytest.mark.parametrize(("ending", "is_read_ahead"), [(Ending.PURGED, True), (Ending.LOST, False)])
def test_removed_tasks_are_read_ahead(monkeypatch, ending, is_read_ahead) -> None:
    on_delivery = ConsumerManager._on_delivery

    def as_finalization(self, message):
        on_delivery(self, replace(message, ending=ending, has_backlog=False, may_buffer=False))

    monkeypatch.setattr(ConsumerManager, "_on_delivery", as_finalization)
    pool = Pool(2, 500)
    pool.acks_early, pool.run_ms = True, lambda number: 0
    pool.run(200)
    assert pool.extra_max >= 16 if is_read_ahead else not pool.extra_max
