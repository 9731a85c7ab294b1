"""Runs a few seeds of the Raft simulation and verifies that its checkers detect known bugs.

For longer runs, use `python -m tests.simulation run 1-5000 --level raft`. To trace one seed, use
`python -m tests.simulation replay 42 --level raft`.
"""

from pathlib import Path

import pytest

from raftlog import leader
from raftlog.leader import Leader
from raftlog.messages import Snapshot
from raftlog.node import RawNode
from raftlog.quorum import joint_index
from raftlog.raft import Raft
from raftlog.reads import PendingRead, ReadRounds
from raftlog.ready import Ready
from tests.simulation.raft.checks import Checker
from tests.simulation.raft.scenario import CHAOS_MS, draw, run
from tests.simulation.schedule import Fault, Script, load
from tests.simulation.shrink import shrink
from tests.simulation.violation import Violation

SLICE = range(1000, 1060)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(SLICE.start, SLICE.stop, 20))
def test_raft_invariants_hold_under_faults(first: int) -> None:
    """Each case runs 20 seeds, because a single seed finishes almost instantly."""
    outcomes = [run(seed) for seed in range(first, min(first + 20, SLICE.stop))]
    assert sum(outcome.confirmed for outcome in outcomes) > 20
    assert sum(outcome.reads for outcome in outcomes) > 20
    assert sum(outcome.terms for outcome in outcomes) > 20


def test_seed_is_deterministic() -> None:
    first: list[str] = []
    second: list[str] = []
    assert run(7, tell=first.append) == run(7) == run(7, tell=second.append)
    assert first == second


def _caught(seeds: range) -> Violation:
    """Return the violation raised by the first failing seed."""
    for seed in seeds:
        try:
            run(seed)
        except Violation as violation:
            return violation
    return pytest.fail(f"no seed of {seeds} detected the bug")


def _hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug that sends votes and acknowledgements before they are on disk."""
    ready = RawNode.ready

    def hasty(self: RawNode) -> Ready:
        made = ready(self)
        made.messages.extend(made.messages_after)
        made.messages_after.clear()
        return made

    monkeypatch.setattr(RawNode, "ready", hasty)


def test_detects_vote_or_ack_sent_before_disk_write(monkeypatch: pytest.MonkeyPatch) -> None:
    _hasty(monkeypatch)
    assert _caught(range(5)).checker == "promises are durable"


def test_detects_premature_vote_or_ack_even_without_message_checks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    _hasty(monkeypatch)
    monkeypatch.setattr(Checker, "sends", lambda self, host, message: None)
    _caught(range(5))


def test_detects_leader_that_commits_old_term_entry_by_counting_replicas(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def commit(self: Leader) -> None:
        log, membership = self._raft.log, self._raft.membership
        acked = {member: progress.match for member, progress in self.progress.items()}
        index = joint_index(membership.voters, membership.outgoing, acked)
        if index > log.committed:
            log.commit_to(index)
            self.committed_in_term = self.send_wanted = True

    monkeypatch.setattr(Leader, "commit", commit)
    assert _caught(range(10)).checker == "commits require a quorum"


def test_detects_joint_consensus_with_single_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    def one_majority(voters: list[int], outgoing: list[int], acked: dict[int, int]) -> int:
        return joint_index(voters, (), acked)

    monkeypatch.setattr(leader, "joint_index", one_majority)
    assert _caught(range(10)).checker == "commits require a quorum"


@pytest.mark.slow
def test_detects_read_without_quorum_confirmation(monkeypatch: pytest.MonkeyPatch) -> None:
    def trusting(self: ReadRounds, round: int) -> list[PendingRead]:
        return confirm(self, 1 << 60)

    confirm = ReadRounds.confirm
    monkeypatch.setattr(ReadRounds, "confirm", trusting)
    assert _caught(range(20, 200)).checker == "reads are linearizable"


@pytest.mark.slow
def test_detects_leader_that_does_not_step_down_after_losing_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Leader, "_check_quorum", lambda self: True)
    assert _caught(range(19, 80)).checker.startswith("liveness")


@pytest.mark.slow
def test_detects_missing_snapshot_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the timeout, a follower waits forever for a lost snapshot."""
    monkeypatch.setattr(Leader, "_check_snapshot_timeouts", lambda self: None)
    # about 1 seed in 40 needs a snapshot
    assert _caught(range(327, 720)).checker.startswith("liveness")


@pytest.mark.slow
def test_failing_scenario_is_shrunk_and_replayed_from_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The injected bug ignores a snapshot's membership, so few faults are needed to trigger it."""
    restore = Raft.snapshot_applied

    def forgetful(self: Raft, snapshot: Snapshot) -> None:
        before = self.membership
        restore(self, snapshot)
        self.membership = before

    monkeypatch.setattr(Raft, "snapshot_applied", forgetful)
    seed = next(seed for seed in range(7, 27) if _fails(seed, draw(seed, CHAOS_MS)))
    whole = draw(seed, CHAOS_MS)
    part = shrink(whole, lambda faults: _fails(seed, faults), runs_max=60)
    assert len(part) < len(whole) / 4
    Script("raft", seed, CHAOS_MS, part).save(tmp_path / "bug.json")
    script = load(tmp_path / "bug.json")
    assert script.faults == part
    assert _fails(script.seed, script.faults)
    monkeypatch.undo()
    assert not _fails(script.seed, script.faults)


def _fails(seed: int, faults: list[Fault]) -> bool:
    try:
        run(seed, faults=faults)
    except Violation:
        return True
    return False
