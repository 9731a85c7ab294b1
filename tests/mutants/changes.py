"""Mutants of Raft membership changes."""

import pytest

from broker.backup import surviving_disks
from broker.core.cluster import replica_audit
from raftlog import leader, membership, quorum, raft
from raftlog.leader import Leader
from raftlog.raft import Raft
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import GROUP
from tests.mutants.mutant import mutant


@mutant(GROUP)
def joint_commit_by_the_new_voters_alone(patch: pytest.MonkeyPatch) -> None:
    """In joint consensus, commits do not require a majority of the old voters (thesis 4.3)."""
    edit_everywhere(
        patch,
        "joint_index",
        "min(index, majority_index(outgoing, acked)) if outgoing else index",
        "index",
        quorum,
        leader,
    )


@mutant(GROUP)
def joint_votes_of_the_new_voters_alone(patch: pytest.MonkeyPatch) -> None:
    """In joint consensus, elections do not require a majority of the old voters (thesis 4.3)."""
    edit_everywhere(
        patch,
        "joint_vote",
        "(majority_vote(voters, votes), majority_vote(outgoing, votes))",
        "(majority_vote(voters, votes),)",
        quorum,
        leader,
        raft,
        replica_audit,
        surviving_disks,
    )


@mutant(GROUP)
def learner_counted_in_the_quorum(patch: pytest.MonkeyPatch) -> None:
    """A learner's acknowledgement counts toward the commit quorum."""
    edit(
        patch,
        Leader,
        "commit",
        "joint_index(membership.voters, membership.outgoing, acked)",
        "joint_index((*membership.voters, *membership.learners), membership.outgoing, acked)",
    )


@mutant(GROUP)
def several_voters_changed_at_once(patch: pytest.MonkeyPatch) -> None:
    """Two voters change without joint consensus, so quorums may not overlap (thesis 4.1)."""
    edit(
        patch,
        membership,
        "next_membership",
        "change.transition is Transition.AUTO and len(change.steps) == 1",
        "change.transition is Transition.AUTO",
    )
    edit(
        patch,
        membership,
        "_apply_simple",
        "assert len(set(current.voters) ^ set(after.voters)) <= 1",
        "pass",
    )
    patch.setattr(leader, "next_membership", membership.next_membership)
    patch.setattr(raft, "next_membership", membership.next_membership)


@mutant(GROUP)
def change_while_another_is_not_applied(patch: pytest.MonkeyPatch) -> None:
    """A change is proposed while another is pending, so quorums may not overlap."""
    edit(patch, Leader, "propose_change", "self.pending_change > self._raft.log.applied", "False")


@mutant(GROUP)
def new_leader_forgets_a_pending_change(patch: pytest.MonkeyPatch) -> None:
    """A new leader accepts a change although it has inherited one that is not applied yet."""
    edit(patch, Leader, "__init__", "self.pending_change = log.last", "self.pending_change = 0")


@mutant(GROUP)
def change_in_force_when_appended(patch: pytest.MonkeyPatch) -> None:
    """The leader uses a new membership once it is proposed, but followers once it is applied."""
    append = "self.pending_change = self.append(EntryKind.CHANGE, encode_change(change))"
    after = "next_membership(self._raft.membership, change)"
    now = f"{append}; self._raft.membership = {after}; self.reconfigure()"
    edit(patch, Leader, "propose_change", append, now)
    applied = "next_membership(self.membership, change)"
    done = "self.membership if self.leading and self.leading.pending_change else"
    edit(patch, Raft, "apply_change", applied, f"{done} {applied}")


@mutant(GROUP)
def learner_to_be_forgotten(patch: pytest.MonkeyPatch) -> None:
    """A voter that is being demoted to learner is dropped when joint consensus ends."""
    edit(
        patch,
        membership,
        "_leave_joint",
        "{*current.learners, *current.learners_next}",
        "{*current.learners}",
    )
