"""A slice of seeds of the whole-cluster simulation, and proof that its checkers bite.

Longer runs: `make sim SEEDS=1-5000`. One seed with its trace:
`python -m tests.simulation replay 42`.
"""

from __future__ import annotations

import pytest

from broker.cluster.detours import Detours
from broker.cluster.handover import Leaving
from broker.queues.machine import QueueMachine
from broker.queues.queue import Queue
from broker.queues.ready_ids import ReadyIds
from broker.shard import machine
from broker.shard.checkpoints import Checkpointer
from broker.shard.contract import Refusal
from broker.shard.garbage import Sweeper
from broker.shard.sessions import DoneOperations, SessionState
from broker.wire.commands import Settle, Tick
from raftlog import leader
from raftlog.leader import Leader
from tests.mutants.machines import nothing_remembered
from tests.simulation.scenario import Scenario, run
from tests.simulation.slices import SLICES
from tests.simulation.violation import Violation


@pytest.mark.parametrize("seed", SLICES["cluster"])
def test_a_seed_of_faults_loses_and_doubles_nothing(seed: int) -> None:
    outcome = run(seed, 12_000)
    assert outcome.confirmed > 0


def test_a_seed_repeats_itself_exactly() -> None:
    first, second = Scenario(7, 2_000), Scenario(7, 2_000)
    assert first.run() == second.run()
    assert first.world.trace == second.world.trace


def test_clocks_agree_on_the_time_of_entries_that_are_not_applied() -> None:
    """Otherwise time stands still in their shard, and what is due there waits for a minute."""
    scene = Scenario(1, 1_000, faults=[])
    for node in scene.nodes.values():
        node.start()
    scene.until(3_000)
    leader = next(
        node for node in scene.nodes.values() if node.engine and node.engine.shards[0].in_service
    )
    for node in scene.nodes.values():
        if node is not leader:
            node.pause()
    leader.clock_skew_ms = 60_000
    assert leader.engine is not None
    shard = leader.engine.shards[0]
    shard.submit(Tick())
    scene.until(3_200)
    assert shard.raft.last_index > shard.applied
    scene.agree_on_time()
    assert {node.clock_skew_ms > 59_000 for node in scene.nodes.values()} == {True}


def _must_be_caught(seeds: range) -> Violation:
    for seed in seeds:
        try:
            run(seed, 12_000)
        except Violation as violation:
            return violation
    return pytest.fail(f"no seed of {seeds} noticed the bug")


def test_a_majority_goes_on_alone_in_many_ways() -> None:
    """Not that many seeds have the phase and do nothing in it."""
    ways: set[str] = set()
    for seed in range(100, 130):
        scene = Scenario(seed, 1_000)
        if scene.majority.wanted:
            scene.run()
            ways.update(way.split(",")[0].split(" ")[0] for way in scene.majority.broken.values())
            if len(ways) >= 4:
                return
    pytest.fail(f"a majority was alone in these ways only: {ways}")


def _majority_must_catch(seeds: range) -> None:
    for seed in seeds:
        scene = Scenario(seed, 3_000)
        if not scene.majority.wanted:
            continue
        try:
            scene.run()
        except Violation as violation:
            if violation.checker == "liveness of a majority":
                return
            raise
    pytest.fail(f"no majority of {seeds} noticed the bug")


def test_a_leader_that_hears_no_majority_and_stays_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It is deaf, and all others hear it for ever."""
    monkeypatch.setattr(Leader, "_check_quorum", lambda self: True)
    _majority_must_catch(range(19, 60))


def test_a_leader_without_news_of_sessions_that_stays_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A bridge is between it and the leader of shard 0, of a version that passes nothing on."""
    monkeypatch.setattr(Detours, "_third", lambda self, peer, peers: None)
    monkeypatch.setattr(Leaving, "tick", lambda self: None)
    _majority_must_catch(range(70, 150))


def test_without_deduplication_a_repeat_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    nothing_remembered(monkeypatch)
    _must_be_caught(range(20))


def test_a_commit_by_one_node_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "joint_index", lambda voters, outgoing, acked: max(acked.values()))
    _must_be_caught(range(1, 20))


def test_a_queue_that_serves_the_newest_first_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    first = ReadyIds.take

    def take(self: ReadyIds) -> int:
        if self.returned is not None:
            return first(self)
        newest = self.ids.pop()
        if self.head == len(self.ids):
            del self.ids[:]
            self.head = 0
        return newest

    monkeypatch.setattr(ReadyIds, "take", take)
    assert _must_be_caught(range(20)).checker == "first come, first served"


def test_a_checkpoint_without_what_sessions_have_done_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def forgetful(state: SessionState) -> DoneOperations:
        session = session_from(state)
        session.done.clear()
        session.order.clear()
        return session

    session_from = machine.session_from
    monkeypatch.setattr(machine, "session_from", forgetful)
    seen = _must_be_caught(range(40)).checker
    assert seen in (
        "equal machines at equal indexes",
        "assertion in cluster/replica_audit.py:_differ",
    )


def test_machines_that_differ_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """Something that is not in the log decides in `apply`."""
    settle = QueueMachine._settle

    def moody(self: QueueMachine, command: Settle) -> Refusal | None:
        return settle(self, command) if id(self) // 64 % 3 else None

    monkeypatch.setattr(QueueMachine, "_settle", moody)
    seen = _must_be_caught(range(10)).checker
    assert seen in ("equal machines at equal indexes", "a checkpoint is the fold of the log")


def test_a_checkpoint_that_names_the_wrong_entry_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The state is taken after an entry that the checkpoint does not claim to have."""
    begin = Checkpointer.begin

    def early(self: Checkpointer) -> None:
        begin(self)
        assert self._writing is not None
        if self._writing.index > 1:
            self._writing.index -= 1
            self._writing.term = self._shard.storage.term(self._writing.index)

    monkeypatch.setattr(Checkpointer, "begin", early)
    _must_be_caught(range(20))


def test_a_sweep_that_drops_what_somebody_holds_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is checked out is overlooked when the living are counted."""
    monkeypatch.setattr(Queue, "between", Queue.waiting_between)
    monkeypatch.setattr(Queue, "count_between", Queue.count_waiting_between)
    # Either the checker sees it first, or the node that is to deliver the message.
    seen = _must_be_caught(range(40)).checker
    assert seen in (
        "every living message has its body",
        "assertion in shard/shard.py:message",
        "assertion in shard/shard.py:_living",
    )


def test_a_sweep_that_overlooks_copied_bodies_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Sweeper, "_look_at_survivors", lambda self, low, swept: None)
    assert _must_be_caught(range(20)).checker == "liveness"
