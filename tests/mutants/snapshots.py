"""Mutants of log compaction and snapshots."""

import pytest

from raftlog.leader import Leader
from raftlog.log import Log
from raftlog.raft import Raft
from tests.mutants.edit import edit
from tests.mutants.judges import GROUP, STEPS
from tests.mutants.mutant import mutant


@mutant(GROUP)
def compaction_past_what_a_member_needs(patch: pytest.MonkeyPatch) -> None:
    """The log is compacted up to the applied index, regardless of lagging followers."""
    edit(patch, Leader, "compactable_to", "return index", "return self._raft.log.applied")


@mutant(GROUP)
def compaction_past_a_snapshot_on_its_way(patch: pytest.MonkeyPatch) -> None:
    """Compaction ignores members that are receiving a snapshot, so they need another one."""
    edit(
        patch,
        Leader,
        "compactable_to",
        "member != self._raft.id and answers",
        "member != self._raft.id and answers and not progress.pending_snapshot",
    )


@mutant(GROUP)
def snapshot_without_membership(patch: pytest.MonkeyPatch) -> None:
    """A node restored from a snapshot keeps its previous membership."""
    edit(
        patch,
        Raft,
        "snapshot_applied",
        "self.membership = snapshot.membership",
        "self.membership = self.membership if self.membership.voters else snapshot.membership",
    )


@mutant(GROUP)
def snapshot_over_a_longer_log(patch: pytest.MonkeyPatch) -> None:
    """A delayed snapshot replaces a log that is committed beyond it."""
    edit(
        patch,
        Raft,
        "needs_snapshot",
        "snapshot.index > log.committed and not log.match_term(snapshot.index, snapshot.term)",
        "True",
    )
    edit(patch, Log, "restore", "assert snapshot.index >= self.committed", "pass")


@mutant(STEPS)
def snapshot_cuts_off_what_agrees_with_it(patch: pytest.MonkeyPatch) -> None:
    """A snapshot that matches the log discards the acknowledged entries after it."""
    edit(patch, Raft, "needs_snapshot", "not log.match_term(snapshot.index, snapshot.term)", "True")


@mutant(GROUP)
def snapshot_acknowledged_before_fsync(patch: pytest.MonkeyPatch) -> None:
    """A follower acknowledges a snapshot before it is on disk."""
    edit(
        patch,
        Raft,
        "_handle_snapshot",
        "self._acknowledge(request.sender, log.committed)",
        "self.messages.append(AppendReply(self.id, request.sender, self.term, log.committed))",
    )


@mutant(GROUP)
def stuck_in_snapshot(patch: pytest.MonkeyPatch) -> None:
    """A member receives nothing more if its snapshot is lost without a report (raft#124)."""
    patch.setattr(Leader, "_check_snapshot_timeouts", lambda self: None)


@mutant(GROUP)
def snapshot_state_left_by_the_report_alone(patch: pytest.MonkeyPatch) -> None:
    """A member leaves the snapshot state only on a driver report, not on its acknowledgement."""
    edit(
        patch,
        Leader,
        "on_append_reply",
        "progress.match + 1 >= self._raft.log.first_index()",
        "False",
    )
    patch.setattr(Leader, "_check_snapshot_timeouts", lambda self: None)
