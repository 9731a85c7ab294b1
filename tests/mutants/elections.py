"""Election mutants: pre-votes, votes, leader leases and leaders without a quorum."""

import pytest

from raftlog.leader import Leader
from raftlog.log import Log
from raftlog.node import RawNode
from raftlog.raft import Raft
from tests.mutants.edit import edit
from tests.mutants.judges import GROUP, STEPS
from tests.mutants.mutant import mutant


@mutant(GROUP)
def vote_before_fsync(patch: pytest.MonkeyPatch) -> None:
    """A vote is sent before it is on disk (sofa-jraft#1241: two leaders after a crash)."""
    edit(
        patch,
        Raft,
        "_handle_vote_request",
        "self.messages_after.append(reply)",
        "self.messages.append(reply)",
    )


@mutant(GROUP)
def candidacy_before_fsync(patch: pytest.MonkeyPatch) -> None:
    """A candidate requests votes before its own term and vote are on disk (sofa-jraft#1241)."""
    edit(patch, Raft, "_start_election", "self.messages_after.append", "self.messages.append")


@mutant(GROUP)
def vote_not_persisted(patch: pytest.MonkeyPatch) -> None:
    """The vote is not persisted, so a restarted node can vote twice in one term."""
    edit(
        patch,
        RawNode,
        "_hard_state",
        "HardState(term, vote, commit, *raft.log.floor)",
        "HardState(term, 0, commit, *raft.log.floor)",
    )


@mutant(GROUP)
def votes_for_shorter_logs(patch: pytest.MonkeyPatch) -> None:
    """A voter does not compare logs, so a leader may lack committed entries (thesis 3.6.1)."""
    edit(
        patch,
        Log,
        "is_up_to_date",
        "(last_term, last_index) >= max((self.last_term(), self.last), self.floor)",
        "True",
    )


@mutant(GROUP)
def votes_by_length_alone(patch: pytest.MonkeyPatch) -> None:
    """A voter compares only the lengths of the logs, ignoring their last terms."""
    edit(
        patch,
        Log,
        "is_up_to_date",
        "(last_term, last_index) >= max((self.last_term(), self.last), self.floor)",
        "last_index >= self.last",
    )


@mutant(STEPS)
def removed_node_votes_for_shorter_logs(patch: pytest.MonkeyPatch) -> None:
    """A removed node votes for any log that reaches its applied index.

    Its vote still counts for a candidate that is unaware of the removal. RaftMQ once had this bug.
    """
    complete = "self.log.is_up_to_date(request.last_index, request.last_term)"
    applied = "(self.log.term(self.log.applied), self.log.applied)"
    tolerant = (
        f"({complete} or (self.id not in (*self.membership.voters, *self.membership.outgoing)"
        " and self.log.snapshot is None and not self._has_change(self.log.last)"
        f" and (request.last_term, request.last_index) >= {applied}))"
    )
    edit(patch, Raft, "_handle_pre_vote_request", complete, tolerant)
    edit(patch, Raft, "_handle_vote_request", complete, tolerant)


@mutant(GROUP)
def pre_vote_bumps_the_term(patch: pytest.MonkeyPatch) -> None:
    """A pre-vote request makes its recipients adopt its term (ra PR#608)."""
    edit(
        patch,
        Raft,
        "_handle_higher_term",
        "return not self._in_leader_lease(message.sender)",
        "self.become_follower(message.term, NO_NODE)",
    )


@mutant(GROUP)
def pre_vote_resets_the_timer(patch: pytest.MonkeyPatch) -> None:
    """Answering a pre-vote resets the election timer, so a losing candidate blocks elections."""
    edit(
        patch,
        Raft,
        "_handle_pre_vote_request",
        "self.messages.append(reply)",
        "self.messages.append(reply); self.election_elapsed = 0",
    )


@mutant(GROUP)
def pre_candidate_keeps_its_leader(patch: pytest.MonkeyPatch) -> None:
    """A pre-candidate still follows its old leader and rejects other candidates (etcd#8334)."""
    edit(
        patch,
        Raft,
        "_reset",
        "self.leader = NO_NODE",
        "self.leader = self.leader if role is Role.PRE_CANDIDATE else NO_NODE",
    )


@mutant(GROUP)
def no_leader_stickiness(patch: pytest.MonkeyPatch) -> None:
    """A node with a live leader still votes, so one broken link makes leadership flap."""
    patch.setattr(Raft, "_in_leader_lease", lambda self, candidate: False)


@mutant(GROUP)
def check_quorum_skipped(patch: pytest.MonkeyPatch) -> None:
    """A leader that cannot reach a quorum never steps down (thesis 6.2)."""
    edit(patch, Leader, "_check_quorum", "return False", "return True")
    edit(patch, Leader, "_check_quorum", "raft.become_follower(raft.term, NO_NODE)", "pass")


@mutant(GROUP)
def check_quorum_stops_only_heartbeats(patch: pytest.MonkeyPatch) -> None:
    """A leader without a quorum stops its heartbeats but keeps appending (openraft#2080).

    A voter that it still reaches stays loyal to it, and the others need that voter for a quorum.
    """
    edit(
        patch,
        Leader,
        "_check_quorum",
        "raft.become_follower(raft.term, NO_NODE)",
        "self.heartbeat_elapsed = -1000000",
    )


@mutant(GROUP)
def campaign_with_an_unapplied_change(patch: pytest.MonkeyPatch) -> None:
    """A node campaigns with the old membership despite a committed change (etcd#7280)."""
    edit(patch, Raft, "_can_campaign", "not self._has_change(self.log.committed)", "True")


@mutant(GROUP)
def takes_over_a_commit_by_its_index_alone(patch: pytest.MonkeyPatch) -> None:
    """The commit index in a vote rejection is adopted without checking the entry's term."""
    edit(
        patch,
        Raft,
        "_adopt_commit_from_rejection",
        "log.match_term(reply.commit_index, reply.commit_term)",
        "reply.commit_index <= log.last",
    )


@mutant(STEPS)
def dropped_log_forgotten(patch: pytest.MonkeyPatch) -> None:
    """A replica recreated under its old ID votes as if it had never acknowledged entries."""
    edit(
        patch,
        Log,
        "is_up_to_date",
        "max((self.last_term(), self.last), self.floor)",
        "(self.last_term(), self.last)",
    )


@mutant(STEPS)
def stands_with_less_than_was_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """A recreated replica campaigns with an old membership and a log it would not vote for."""
    edit(
        patch,
        Raft,
        "_can_campaign",
        "and log.is_up_to_date(log.last, log.last_term())",
        "",
    )
