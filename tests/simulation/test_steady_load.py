"""Pins the work that three nodes do per Celery task, and checks that saving it delays no one."""

import pytest

from broker.server.tick_schedule import BUSY_BYTES
from tests.simulation.node import EPOCH_MS
from tests.simulation.steady_load import (
    QUEUE,
    SteadyLoad,
)

pytestmark = pytest.mark.slow

TASKS = 300


@pytest.mark.parametrize(
    ("rate", "expected"),
    [(20, [8.5, 5.1, 16.5, 0.8]), (100, [6.2, 4.15, 12.7, 0.16])],
)
def test_iterations_fsyncs_frames_and_ticks_per_task(rate: int, expected: list[float]) -> None:
    load = SteadyLoad(rate)
    before = load.totals()
    load.run(1000 * TASKS / rate)
    tasks, *counts = (now - then for now, then in zip(load.totals(), before, strict=True))
    assert tasks == pytest.approx(TASKS, rel=0.15) and not load.history.faults
    assert [round(count / tasks, 2) for count in counts] == pytest.approx(expected, rel=0.07)


@pytest.fixture
def quiet() -> SteadyLoad:
    return SteadyLoad(rate=0, warm_up_ms=7000)


def test_frozen_follower_delays_a_confirm_by_the_batch_delay_at_most(quiet: SteadyLoad) -> None:
    leader, latencies = quiet.queue_leader(), []
    quiet.producer.core.nearer = f"{leader.name}:7650"
    quiet.run(500)
    for follower in (node for node in quiet.nodes.values() if node is not leader):
        for number in range(3):
            quiet.publish(f"{follower.name} {number}".encode())
            quiet.run(70)
        follower.pause()
        call = quiet.publish(follower.name.encode())
        latencies.append(quiet.time_until(lambda call=call: call.done))
        follower.resume()
    assert 10 < max(latencies) < 16


def test_postponed_tick_does_not_delay_a_countdown(quiet: SteadyLoad) -> None:
    for number in range(8):
        payload = b"%d" % number
        quiet.publish(payload, {"not_before_ms": EPOCH_MS + int(quiet.world.now) + 20})
        assert 19 <= quiet.time_until(lambda sent=payload: sent in quiet.history.delivered) < 80
        quiet.run(430)


def test_heavy_input_is_followed_by_a_tick(quiet: SteadyLoad) -> None:
    node = quiet.producer._node
    for number in range(4):
        before = node.ticks
        quiet.publish(b"%d" % number + bytes(BUSY_BYTES))
        assert quiet.time_until(lambda before=before: node.ticks > before) < 53
        quiet.run(830)


def test_third_copy_is_written_within_a_heartbeat_interval(quiet: SteadyLoad) -> None:
    shards = quiet.queue_leader().engine.shards
    for number in range(4):
        call = quiet.publish(b"%d" % number, {"not_before_ms": 2 * EPOCH_MS})
        quiet.time_until(lambda call=call: call.done)
        led = {key: shard.raft.stable for key, shard in shards.items() if shard.in_service}
        quiet.run(205)
        for node in quiet.nodes.values():
            assert all(node.engine.shards[key].raft.stable >= last for key, last in led.items())


@pytest.mark.parametrize(
    ("settings", "is_prompt"),
    [({}, False), ({"queues": [QUEUE, "other"]}, True), ({"batch_delay_ms": 0}, True)],
    ids=["default", "two queues", "no batch delay"],
)
def test_only_a_worker_with_one_queue_lets_its_acknowledgement_wait(settings, is_prompt) -> None:
    load, waits = SteadyLoad(rate=0, warm_up_ms=7000, **settings), []
    for number in range(4):
        payload = b"%d" % number
        load.publish(payload)
        waits.append(load.time_until(lambda sent=payload: sent in load.history.acked))
        load.run(70)
    assert (max(waits) < 45) is is_prompt and max(waits) < 240


@pytest.mark.parametrize(("heartbeat_ticks", "election_ticks"), [(1, 3), (2, 5)])
def test_leaders_survive_a_short_election_timeout(heartbeat_ticks, election_ticks) -> None:
    load = SteadyLoad(5, 2000, heartbeat_ticks=heartbeat_ticks, election_ticks=election_ticks)
    shards = load.nodes["n1"].engine.shards.values()
    terms = [shard.raft.term for shard in shards]
    load.run(2500)
    assert [shard.raft.term for shard in shards] == terms


def test_long_ticks_are_not_mistaken_for_pauses() -> None:
    load = SteadyLoad(rate=0, tick_ms=200)
    clients = load.nodes["n1"].engine._clients
    paused_ms, awake_ms = clients._grace_clock.paused_ms, clients.awake_clock.awake_ms
    load.run(4000)
    assert clients._grace_clock.paused_ms == paused_ms
    assert clients.awake_clock.awake_ms - awake_ms == pytest.approx(4000, abs=200)
