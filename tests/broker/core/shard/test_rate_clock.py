"""Tests that rates and holds continue, and are not exceeded, while a shard's time is stopped."""

from itertools import count

import msgspec
import pytest

from broker import protocol as p
from broker.core.shard.shard import Shard, has_commands
from broker.health import run_health_checks
from broker.text.formatting import timestamp_text
from broker.wire.commands import Batch, Outcome, TimeElapsed
from broker.wire.keys import KeysView
from tests.broker.three_nodes import NODES, ThreeNodes, hello

TODAY_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
SHARD = 1
TICKS_PER_S = 20


class Worker(ThreeNodes):
    """A cluster whose client acknowledges each delivery of one queue, and records its time."""

    def __init__(self, arguments: dict, *, exclusive: bool = False, **options) -> None:
        super().__init__(audit_ms=HOUR_MS, **options)
        self.set_clocks(0)
        self.seqs, self.starts = count(1), []
        self.send(hello())
        self.do(p.DeclareQueue, "q", False, not exclusive, exclusive, False, arguments)
        self.do(p.Consume, 1, "q", 100)

    def set_clocks(self, ahead_ms: int) -> None:
        self.clocks = dict.fromkeys(self.configs, TODAY_MS + ahead_ms)
        self.run(20)

    def stop_time(self, for_ms: int = 2 * HOUR_MS) -> None:
        self.set_clocks(for_ms + 1000)
        self.do(p.Publish, "", "q", True, 0, None, p.encode_content(p.Content({}, {}, b"")))
        self.clocks = dict.fromkeys(self.configs, TODAY_MS)
        self.work(1)
        self.starts.clear()

    def do(self, operation, *arguments) -> list[p.AnyAnswer]:
        told = list(self.send(operation(next(self.seqs), *arguments)))
        self._acknowledge()
        return told

    def publish(self, tasks: int) -> None:
        content = p.Content({}, {"task": "pay", "id": "1", "x-key": "acme"}, b"")
        for _ in range(tasks):
            self.do(p.Publish, "", "q", True, 0, None, p.encode_content(content))

    def work(self, seconds: float) -> None:
        for _ in range(int(seconds * TICKS_PER_S)):
            self.run(1)
            self._acknowledge()

    def _acknowledge(self) -> None:
        told, self.told = self.told, []
        for each in told:
            if isinstance(each, p.MessageDelivery):
                self.starts.append(self.now_ms)
                self.do(p.SettleMessages, each.shard, each.queue, int(Outcome.ACK), (each.id,))

    def shortest_window_ms(self, starts: int) -> int:
        return min(b - a for a, b in zip(self.starts, self.starts[starts:], strict=False))

    def warnings(self) -> list[str]:
        signs = {name: engine.status().signs for name, engine in self.engines.items()}
        found = run_health_checks(self.engines["n1"].status(), signs)
        return [each.text for each in found if each.name == "RaftMQTimeStopped"]


def elapsed_commands(shard: Shard) -> list[TimeElapsed]:
    entries = map(shard.storage.entry, range(1, shard.raft.last_index + 1))
    commands = (
        one for each in entries if has_commands(each) for one in Batch(each.data).commands()
    )
    return [each for each in commands if type(each) is TimeElapsed]


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("limit", ["x-rate", "x-rate-per-key"])
def test_rate_continues_while_time_is_stopped(limit: str, exclusive: bool) -> None:
    worker = Worker({limit: "2/s"}, exclusive=exclusive, nodes=["n1"])
    worker.stop_time()
    stopped_ms = worker.leader_replica(SHARD).machine.now_ms
    worker.publish(20)
    worker.work(3)
    assert (len(worker.starts), worker.shortest_window_ms(2)) == (8, 1000)
    assert exclusive or worker.leader_replica(SHARD).machine.now_ms == stopped_ms


def test_gradual_resume_continues_while_time_is_stopped() -> None:
    worker = Worker({}, nodes=["n1"])
    worker.stop_time()
    worker.do(p.PauseTask, "pay")
    worker.work(0.5)
    worker.publish(20)
    assert not worker.starts
    worker.do(p.PauseTask, "pay", False, "2/s")
    worker.work(3.2)
    assert (len(worker.starts), worker.shortest_window_ms(1)) == (7, 500)


def test_hold_ends_on_time_while_time_is_stopped() -> None:
    worker = Worker({}, nodes=["n1"])
    worker.stop_time()
    until_ms = worker.now_ms + 3000
    worker.do(p.HoldKey, "q", "acme", 3000)
    worker.publish(1)
    worker.work(1)
    (reply,) = [each for each in worker.do(p.ListKeys, "q") if isinstance(each, p.Replied)]
    (key,) = msgspec.convert(reply.value, KeysView).keys
    assert (key.waits_for, key.held_until_ms) == ("hold", TODAY_MS + until_ms)
    worker.work(3)
    assert worker.starts == [until_ms]


def test_etas_and_expiry_follow_the_stopped_time() -> None:
    worker = Worker({"x-rate": "1/s"}, nodes=["n1"])
    worker.stop_time()
    began_ms, content = worker.now_ms, p.encode_content(p.Content({}, {}, b""))
    later = [{"not_before_ms": TODAY_MS + hours * HOUR_MS} for hours in (1, 3)]
    for options in (*later, {"ttl_ms": 100}):
        worker.do(p.Publish, "", "q", True, 0, options, content)
    worker.work(3)
    assert worker.starts == [began_ms, began_ms + 1000]


def test_idle_time_before_a_start_does_not_shorten_its_window() -> None:
    worker = Worker({"x-rate": "1/2s"}, nodes=["n1"])
    worker.stop_time()
    worker.work(5)
    worker.publish(2)
    worker.work(3)
    assert worker.shortest_window_ms(1) == 2000


def test_corrected_clock_does_not_count_elapsed_time_twice() -> None:
    worker = Worker({"x-rate": "1/4s"}, nodes=["n1"])
    worker.clocks["n1"] -= HOUR_MS
    worker.publish(2)
    worker.work(2.5)
    worker.clocks["n1"] += HOUR_MS
    worker.work(2.5)
    assert worker.shortest_window_ms(1) == 4000


def test_logging_and_warning_end_when_clock_catches_up() -> None:
    worker = Worker({"x-rate": "1/s"}, nodes=["n1"])
    worker.stop_time(7000)
    shard = worker.leader_replica(SHARD)
    (warning,) = worker.warnings()
    assert f"shard 1 until {timestamp_text(shard.machine.now_ms)} (7s)" in warning
    assert "clock" in warning and "node n1" in warning and "rate limits" not in warning
    worker.publish(20)
    worker.work(8)
    logged = elapsed_commands(shard)
    worker.work(3)
    assert (len(worker.starts), worker.shortest_window_ms(1)) == (12, 1000)
    assert elapsed_commands(shard) == logged and not worker.warnings()
    shard.machine.check()


@pytest.mark.slow
def test_restart_loses_at_most_ten_seconds_of_a_window() -> None:
    worker = Worker({"x-rate": "1/m"}, nodes=["n1"])
    worker.stop_time()
    worker.work(25)
    worker.start("n1")
    worker.run_until(lambda: worker.engines["n1"].readiness()[0])
    machine = worker.leader_replica(SHARD).machine
    assert machine.is_time_stopped and 16_000 <= machine.rate_ms - machine.now_ms <= 26_000


def test_checkpoint_keeps_rate_time() -> None:
    worker = Worker({"x-rate": "1/s"}, nodes=["n1"])
    worker.stop_time()
    worker.publish(3)
    source = worker.leader_replica(SHARD).machine
    copy = Worker({}, nodes=["n1"]).leader_replica(SHARD).machine
    copy.restore(source.snapshot())
    copy.check()
    assert (copy.rate_ms, copy.is_time_stopped) == (source.rate_ms, True)
    assert copy.rate_due_ms() == source.rate_due_ms() == source.rate_ms + 1000


@pytest.mark.slow
@pytest.mark.parametrize("is_next_clock_right", [False, True])
def test_rate_holds_across_leader_change_and_restart(is_next_clock_right: bool) -> None:
    worker = Worker({"x-rate": "1/6s"}, nodes=["n2", "n3", "n1"])
    worker.run_until(lambda: worker.leader_of(SHARD) != "n1")
    leader = worker.leader_of(SHARD)
    worker.do(p.Publish, "", "q", True, 0, {"not_before_ms": 2 * TODAY_MS}, b"")
    for node in [leader] if is_next_clock_right else NODES:
        worker.clocks[node] -= HOUR_MS
    worker.publish(10)
    worker.work(3)
    del worker.engines[leader]
    worker.work(10)
    worker.start(leader)
    worker.work(20)
    assert len(worker.starts) >= 5 and worker.shortest_window_ms(1) >= 6000
    assert elapsed_commands(worker.leader_replica(SHARD))
    assert len({each.shards[SHARD].machine.state_hash() for each in worker.engines.values()}) == 1


def test_slightly_late_clock_logs_no_elapsed_time() -> None:
    worker = Worker({"x-rate": "2/s"}, nodes=["n1"])
    worker.publish(6)
    worker.clocks["n1"] -= 500
    worker.work(3)
    assert len(worker.starts) == 6
    assert not elapsed_commands(worker.leader_replica(SHARD)) and not worker.warnings()
