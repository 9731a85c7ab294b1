"""Runs a few seeds of the cluster simulation and verifies that its checkers detect known bugs.

For longer runs, use `make sim SEEDS=1-5000`. To trace one seed, use `python -m tests.simulation
replay 42`.
"""

import pytest

from broker.core.cluster.detours import Detours
from broker.core.cluster.handover import LeadershipHandover
from broker.core.shard import machine
from broker.core.shard.checkpoints import Checkpointer
from broker.core.shard.contract import Refusal
from broker.core.shard.garbage import Sweeper
from broker.core.shard.sessions import AppliedOperations, SessionState
from broker.services.queues.machine import QueueMachine
from broker.services.queues.queue import Queue
from broker.services.queues.ready_ids import ReadyIds
from broker.wire.commands import Settle, Tick
from raftlog import leader
from raftlog.leader import Leader
from tests.mutants.machines import nothing_remembered
from tests.simulation.scenario import Scenario, run
from tests.simulation.slices import SLICES
from tests.simulation.violation import Violation


@pytest.mark.slow
@pytest.mark.parametrize("seed", SLICES["cluster"])
def test_faults_never_lose_or_duplicate_messages(seed: int) -> None:
    outcome = run(seed, 12_000)
    assert outcome.confirmed > 0


@pytest.mark.slow
def test_seed_is_deterministic() -> None:
    first, second = Scenario(7, 2_000), Scenario(7, 2_000)
    assert first.run() == second.run()
    assert first.world.trace == second.world.trace


def test_clock_synchronization_includes_unapplied_entries() -> None:
    """Otherwise, time would stop in that shard and scheduled work would be a minute late."""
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
    scene.synchronize_clocks()
    assert {node.clock_skew_ms > 59_000 for node in scene.nodes.values()} == {True}


def _must_be_caught(seeds: range) -> Violation:
    for seed in seeds:
        try:
            run(seed, 12_000)
        except Violation as violation:
            return violation
    return pytest.fail(f"no seed of {seeds} detected the bug")


@pytest.mark.slow
def test_majority_phase_injects_several_kinds_of_node_failure() -> None:
    """Guard against the phase being selected but never breaking a node."""
    ways: set[str] = set()
    for seed in range(100, 130):
        scene = Scenario(seed, 1_000)
        if scene.majority.wanted:
            scene.run()
            ways.update(way.split(",")[0].split(" ")[0] for way in scene.majority.broken.values())
            if len(ways) >= 4:
                return
    pytest.fail(f"only these failure modes occurred: {ways}")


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
    pytest.fail(f"no majority of {seeds} detected the bug")


@pytest.mark.slow
def test_detects_leader_that_does_not_step_down_after_losing_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader receives nothing, but its heartbeats keep the others from electing a new one."""
    monkeypatch.setattr(Leader, "_check_quorum", lambda self: True)
    _majority_must_catch(range(571, 651))


@pytest.mark.slow
def test_detects_leader_that_stays_leader_without_receiving_session_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its only path to the metadata leader is a node that, like an old release, does not relay."""
    monkeypatch.setattr(Detours, "_third", lambda self, peer, peers: None)
    monkeypatch.setattr(LeadershipHandover, "tick", lambda self: None)
    _majority_must_catch(range(111, 191))


@pytest.mark.slow
def test_detects_missing_deduplication(monkeypatch: pytest.MonkeyPatch) -> None:
    nothing_remembered(monkeypatch)
    _must_be_caught(range(20))


@pytest.mark.slow
def test_detects_commit_without_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "joint_index", lambda voters, outgoing, acked: max(acked.values()))
    _must_be_caught(range(1, 20))


@pytest.mark.slow
def test_detects_lifo_delivery(monkeypatch: pytest.MonkeyPatch) -> None:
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


@pytest.mark.slow
def test_detects_checkpoint_without_deduplication_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def forgetful(state: SessionState) -> AppliedOperations:
        session = session_from(state)
        session.done.clear()
        session.order.clear()
        return session

    session_from = machine.session_from
    monkeypatch.setattr(machine, "session_from", forgetful)
    seen = _must_be_caught(range(40)).checker
    assert seen in (
        "equal machines at equal indexes",
        "assertion in cluster/replica_audit.py:_handle_mismatch",
    )


def test_detects_diverging_state_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    """The injected bug makes `apply` depend on data that is not in the log."""
    settle = QueueMachine._settle

    def moody(self: QueueMachine, command: Settle) -> Refusal | None:
        return settle(self, command) if id(self) // 64 % 3 else None

    monkeypatch.setattr(QueueMachine, "_settle", moody)
    seen = _must_be_caught(range(10)).checker
    assert seen in ("equal machines at equal indexes", "checkpoint matches the log")


def test_detects_checkpoint_with_wrong_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The checkpoint's state includes one entry more than its index claims."""
    begin = Checkpointer.begin

    def early(self: Checkpointer) -> None:
        begin(self)
        assert self._writing is not None
        if self._writing.index > 1:
            self._writing.index -= 1
            self._writing.term = self._shard.storage.term(self._writing.index)

    monkeypatch.setattr(Checkpointer, "begin", early)
    _must_be_caught(range(20))


@pytest.mark.slow
def test_detects_sweep_that_deletes_bodies_of_in_flight_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The injected bug omits in-flight messages from the set of live messages."""
    monkeypatch.setattr(Queue, "between", Queue.waiting_between)
    monkeypatch.setattr(Queue, "count_between", Queue.count_waiting_between)
    # Either the checker or the delivering node may detect the missing body first.
    seen = _must_be_caught(range(40)).checker
    assert seen in (
        "every live message has its body",
        "assertion in shard/shard.py:message",
        "assertion in shard/shard.py:_read_live_command",
    )


@pytest.mark.slow
def test_detects_sweep_that_skips_copied_bodies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Sweeper, "_sweep_survivors", lambda self, low, swept: None)
    assert _must_be_caught(range(20)).checker == "liveness"
