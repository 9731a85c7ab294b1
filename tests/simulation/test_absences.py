"""Runs a few seeds of the snapshot simulation and verifies that it detects known bugs.

To run more seeds, use `python -m tests.simulation run 1-500 --level absences`.
"""

import msgspec
import pytest

from broker.core.cluster.snapshots import incoming_snapshot as snapshots
from broker.core.cluster.snapshots.incoming_snapshot import IncomingSnapshot, Progress
from broker.core.cluster.snapshots.live_bodies import LiveBodyReader
from broker.core.shard.shard import Shard
from broker.wire.peers import State
from raftlog.storage import GroupStorage
from raftlog.write import Mark
from tests.simulation import absences
from tests.simulation.violation import Violation

pytestmark = pytest.mark.slow

SLICE = range(1, 5)
CHAOS_MS = 25_000


def test_interrupted_snapshots_never_lose_or_duplicate_messages() -> None:
    outcomes = [absences.run(seed, CHAOS_MS) for seed in SLICE]
    assert sum(outcome.seen["snapshots installed"] for outcome in outcomes) > len(SLICE) // 2
    assert any(outcome.faults.get("crash_receiver") for outcome in outcomes)


def _must_be_caught(seeds: range) -> None:
    for seed in seeds:
        try:
            absences.run(seed, CHAOS_MS)
        except Violation:
            return
    pytest.fail(f"no seed of {seeds} detected the bug")


def test_detects_snapshot_installed_before_bodies_arrive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(IncomingSnapshot, "needs_bodies", False)
    _must_be_caught(range(5, 30))


def test_detects_transfer_cursor_ahead_of_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a restart, the transfer skips bodies that were never written."""
    real = snapshots.saved_progress

    def ahead(storage: GroupStorage) -> Progress:
        progress = real(storage)
        return Progress(progress.to + (2 << 20)) if progress.to else progress

    monkeypatch.setattr(snapshots, "saved_progress", ahead)
    _must_be_caught(range(91, 130))


def test_detects_bodies_omitted_from_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LiveBodyReader.part

    def some(
        self: LiveBodyReader, shard: Shard, after: int, to: int
    ) -> tuple[int, list[tuple[int, bytes]]]:
        reached, bodies = real(self, shard, after, to)
        return reached, bodies[:-1]

    monkeypatch.setattr(LiveBodyReader, "part", some)
    _must_be_caught(range(5, 30))


def test_detects_snapshot_mixing_chunks_of_two_checkpoints(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The receiver accepts the sender's current checkpoint in place of the one it requested."""

    def careless(self: IncomingSnapshot, part: State) -> bool:
        mark = Mark(self.index, part.term, part.membership, part.chunks)
        self.part, self.mark = msgspec.structs.replace(part, index=self.index), mark
        return True

    monkeypatch.setattr(IncomingSnapshot, "_take_state", careless)
    _must_be_caught(range(13, 64))
