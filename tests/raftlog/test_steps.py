"""Tests for single Raft steps that rarely occur in a healthy group."""

import pytest

from raftlog.config import Config
from raftlog.errors import Compacted, ConfigError, SnapshotOutOfDate, Unavailable
from raftlog.membership import Change, MembershipStep, StepKind, encode_change, is_voter
from raftlog.messages import (
    AppendReject,
    AppendReply,
    AppendRequest,
    Entry,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Membership,
    Message,
    MessageInvalid,
    PreVoteReply,
    PreVoteRequest,
    ReadIndexReply,
    ReadIndexRequest,
    Snapshot,
    SnapshotRequest,
    StaleTerm,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    decode_message,
    encode_message,
)
from raftlog.node import DropReason, ProposalDropped, RawNode, Role
from raftlog.progress import Inflights, Progress, ProgressState
from raftlog.storage import MemoryStorage
from tests.raftlog.steps import TRIO, carry_out, follower


def test_commit_index_of_applied_entries_is_synced_once_on_request() -> None:
    node, _ = follower(1, 1)
    node.step(HeartbeatRequest(sender=1, target=3, term=1, commit=2, read_round=0))
    ready = node.ready()
    assert len(ready.committed) == 2 and not ready.must_sync
    node.advance(ready)
    assert not node.has_ready()

    node.persist_applied()
    assert node.has_ready()
    ready = node.ready()
    assert ready.must_sync and ready.hard_state == HardState(1, 0, 2)
    node.advance(ready)
    node.persist_applied()
    assert not node.has_ready()


def test_commit_index_is_synced_once_if_checkpoint_is_ahead_of_it() -> None:
    _, storage = follower(1, 1, commit=1)
    node = RawNode(Config(id=3, applied=2), storage)
    assert not node.has_ready()
    node.persist_applied()
    carry_out(node, storage)
    assert storage.initial_state()[0] == HardState(1, 0, 2)
    assert not node.has_ready()


def test_commit_is_limited_to_matched_entries() -> None:
    """The follower's entry 3 may differ from the one that the leader committed."""
    node, _ = follower(1, 1, 1)
    node.step(AppendRequest(1, 3, 2, 1, 1, 3, (Entry(2, 1, 0, b"x"),)))
    assert (node.commit, node.last_index) == (2, 3)


def test_stale_append_does_not_truncate_log() -> None:
    """The later entries may have been acknowledged."""
    node, storage = follower(1, 1, 1)
    node.step(AppendRequest(1, 3, 1, 0, 0, 0, (Entry(1, 1, 0, b"x"),)))
    assert node.last_index == 3
    assert carry_out(node, storage) == [AppendReply(3, 1, 1, 1)]


def test_later_entries_are_kept_if_snapshot_matches_log() -> None:
    """The later entries may have been acknowledged."""
    node, storage = follower(1, 1, 1)
    node.step(SnapshotRequest(1, 3, 1, Snapshot(2, 1, TRIO)))
    assert (node.commit, node.last_index) == (2, 3)
    assert carry_out(node, storage) == [AppendReply(3, 1, 1, 2)]
    assert storage.last_index() == 3


def test_conflicting_snapshot_replaces_log() -> None:
    node, storage = follower(1, 1, 1)
    larger = Membership(voters=(1, 2, 3, 4))
    node.step(SnapshotRequest(1, 3, 2, Snapshot(2, 2, larger)))
    node.campaign()
    assert node.role is Role.FOLLOWER  # no campaign until the snapshot is durable
    assert carry_out(node, storage) == [AppendReply(3, 1, 2, 2)]
    assert (node.commit, node.applied, node.last_index) == (2, 2, 2)
    assert node.membership == larger
    assert is_voter(node.membership, 4)


def test_entries_replaced_during_their_write_are_not_durable() -> None:
    """The completed write contains the old entries, so the new ones must still be written."""
    node, storage = follower(1)
    node.step(AppendRequest(1, 3, 1, 1, 1, 0, (Entry(2, 1, 0, b"old"), Entry(3, 1, 0, b"old"))))
    ready = node.ready()
    node.step(AppendRequest(2, 3, 2, 1, 1, 0, (Entry(2, 2, 0, b"new"), Entry(3, 2, 0, b"new"))))
    storage.append(ready.entries)
    assert ready.hard_state is None
    assert not node.has_ready()  # only one Ready is outstanding at a time
    node.advance(ready)
    again = node.ready()
    assert [entry.data for entry in again.entries] == [b"new", b"new"]
    assert again.messages_after == [AppendReply(3, 2, 2, 3)]


def test_change_issued_before_snapshot_applies_to_old_membership() -> None:
    node, storage = follower(term=1)
    change = Change((MembershipStep(StepKind.ADD_LEARNER, 4),))
    node.step(AppendRequest(1, 3, 1, 0, 0, 1, (Entry(1, 1, 1, encode_change(change)),)))
    ready = node.ready()
    later = Membership(voters=(1, 2, 3, 5), learners=(4,))
    node.step(SnapshotRequest(1, 3, 1, Snapshot(9, 1, later)))
    storage.append(ready.entries)
    assert node.apply_conf_change(change) == Membership(voters=(1, 2, 3), learners=(4,))
    node.advance(ready)
    carry_out(node, storage)
    assert (node.membership, node.applied) == (later, 9)


def test_removed_node_denies_vote_to_candidate_with_shorter_log() -> None:
    """Nodes 1 and 2 need the removed node's vote until they learn of the removal.

    A leader that is unaware of the removal also counts that node's acknowledgments, so its entries
    from after the removal may be committed.
    """
    storage = MemoryStorage(Membership(voters=(1, 2)))
    storage.append([Entry(index, 1, 0, b"x") for index in range(1, 6)])
    storage.set_hard_state(HardState(1, 0, 3))
    node = RawNode(Config(id=3, applied=3), storage)
    node.step(PreVoteRequest(1, 3, 2, 4, 1))
    node.step(VoteRequest(1, 3, 3, 4, 1))
    assert [m for m in carry_out(node, storage) if isinstance(m, (PreVoteReply, VoteReply))] == [
        PreVoteReply(3, 1, 1, False, 3, 1),
        VoteReply(3, 1, 3, False, 3, 1),
    ]


def test_commit_index_in_vote_rejection_is_adopted_only_if_local_entry_matches() -> None:
    node, storage = follower(1, 2, 2, term=4)
    node.campaign()
    carry_out(node, storage)
    node.step(PreVoteReply(1, 3, 4, False, 3, 3))  # a conflicting entry
    node.step(PreVoteReply(1, 3, 4, False, 9, 3))  # a longer log
    assert (node.role, node.commit) == (Role.PRE_CANDIDATE, 0)
    node.step(PreVoteReply(1, 3, 4, False, 2, 2))
    assert (node.role, node.commit) == (Role.PRE_CANDIDATE, 2)


def test_node_does_not_campaign_while_committed_membership_change_is_unapplied() -> None:
    node, storage = follower(term=1)
    change = encode_change(Change((MembershipStep(StepKind.REMOVE, 1),)))
    node.step(AppendRequest(1, 3, 1, 0, 0, 0, (Entry(1, 1, 1, change), Entry(2, 1, 0, b"x"))))
    carry_out(node, storage)
    node.campaign()
    carry_out(node, storage)
    node.step(PreVoteReply(1, 3, 1, False, 1, 1))
    assert (node.role, node.commit, node.leader) == (Role.FOLLOWER, 1, 0)
    node.campaign()
    assert node.role is Role.FOLLOWER


def test_reply_to_older_pre_vote_is_ignored() -> None:
    node, storage = follower(1, term=4)
    node.campaign()
    carry_out(node, storage)
    node.step(PreVoteReply(1, 3, 4, True))  # requested when this node was in term 3
    assert node.role is Role.PRE_CANDIDATE
    node.step(PreVoteReply(2, 3, 5, True))
    assert (node.role, node.term) == (Role.CANDIDATE, 5)


def test_pre_vote_rejection_from_lower_term_is_counted() -> None:
    """The voter is in a lower term but has the longer log."""
    node, storage = follower(1, term=4)
    node.campaign()
    carry_out(node, storage)
    node.step(PreVoteReply(1, 3, 2, False))
    node.step(PreVoteReply(2, 3, 2, False))
    assert (node.role, node.term) == (Role.FOLLOWER, 4)


def test_stale_append_rejections_are_ignored() -> None:
    progress = Progress(Inflights(8, 1 << 20), next=11, match=9, state=ProgressState.REPLICATE)
    assert not progress.record_rejection(9, 3)
    assert (progress.state, progress.next) == (ProgressState.REPLICATE, 11)
    progress.become_probe()
    assert not progress.record_rejection(12, 3)
    assert progress.next == 10


def test_acknowledgments_of_ended_term_are_not_sent() -> None:
    """The log may be truncated before they are sent, which would make them false."""
    node, storage = follower(1)
    node.step(AppendRequest(1, 3, 1, 1, 1, 0, (Entry(2, 1, 0, b"old"),)))
    node.step(AppendRequest(2, 3, 2, 1, 1, 0, (Entry(2, 2, 0, b"new"),)))
    assert carry_out(node, storage) == [AppendReply(3, 2, 2, 2)]


def test_heartbeat_reply_waits_until_new_term_is_written_to_disk() -> None:
    node, _ = follower(1)
    node.step(HeartbeatRequest(1, 3, 2, 0, 7))
    ready = node.ready()
    assert ready.messages == []
    assert ready.messages_after == [HeartbeatReply(3, 1, 2, 7)]
    node.advance(ready)
    node.step(HeartbeatRequest(1, 3, 2, 0, 8))
    assert node.ready().messages == [HeartbeatReply(3, 1, 2, 8)]


def test_read_reply_from_before_restart_is_ignored() -> None:
    """Each start of a node numbers its reads from a different offset."""
    lives = []
    for seed in (1, 2):
        node = RawNode(Config(id=3, seed=seed), MemoryStorage(TRIO))
        node.step(HeartbeatRequest(1, 3, 1, 0, 0))
        node.read_index(b"r")
        requests = [m for m in node.ready().messages if isinstance(m, ReadIndexRequest)]
        lives.append((node, requests[0].context))
    (_, old), (node, new) = lives
    node.advance(node._outstanding)  # type: ignore[arg-type]
    node.step(ReadIndexReply(1, 3, 1, old, 5))
    assert node.ready().read_states == []
    node.advance(node._outstanding)  # type: ignore[arg-type]
    node.step(ReadIndexReply(1, 3, 1, new, 6))
    assert [read.index for read in node.ready().read_states] == [6]


def test_node_stops_if_it_has_lost_acknowledged_entries() -> None:
    """The leader reports a commit index that this node acknowledged but no longer has."""
    node, _ = follower(1)
    with pytest.raises(AssertionError, match="commit index 9 exceeds last index 1"):
        node.step(HeartbeatRequest(1, 3, 1, 9, 0))


def test_node_stops_if_it_sees_two_leaders_in_one_term() -> None:
    node, _ = follower(1)
    node.step(HeartbeatRequest(1, 3, 1, 0, 0))
    with pytest.raises(AssertionError, match="1"):
        node.step(HeartbeatRequest(2, 3, 1, 0, 0))


def test_message_for_other_node_is_ignored() -> None:
    node, _ = follower(1)
    node.step(HeartbeatRequest(1, 2, 9, 0, 0))
    assert (node.term, node.has_ready()) == (1, False)


def test_applied_index_may_exceed_durable_commit_index() -> None:
    storage = MemoryStorage(TRIO)
    storage.append([Entry(index, 1, 0, b"x") for index in range(1, 6)])
    storage.set_hard_state(HardState(1, 2, 1))
    node = RawNode(Config(id=3, applied=4), storage)
    assert (node.commit, node.applied) == (4, 4)
    assert not node.has_ready()


def test_dropped_proposal_reports_reason() -> None:
    node, _ = follower(1)
    with pytest.raises(ProposalDropped) as caught:
        node.propose(b"x")
    assert caught.value.reason is DropReason.NOT_LEADER


MESSAGES: list[Message] = [
    AppendRequest(1, 2, 3, 4, 5, 6, (Entry(5, 3, 0, b"\x00\xff"), Entry(6, 3, 1, b""))),
    AppendReply(1, 2, 3, 4),
    AppendReject(1, 2, 3, 4, 5, 6),
    HeartbeatRequest(1, 2, 3, 4, 5),
    HeartbeatReply(1, 2, 3, 4),
    PreVoteRequest(1, 2, 3, 4, 5),
    PreVoteReply(1, 2, 3, True),
    VoteRequest(1, 2, 3, 4, 5, True),
    VoteReply(1, 2, 3, False),
    SnapshotRequest(1, 2, 3, Snapshot(4, 5, Membership((1,), (2,), (3,), (2,), True), b"s")),
    TimeoutNow(1, 2, 3),
    StaleTerm(1, 2, 3),
    ReadIndexRequest(1, 2, 3, 1 << 61),
    ReadIndexReply(1, 2, 3, 1 << 61, 5),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_messages_round_trip_and_are_rejected_if_truncated(message: Message) -> None:
    data = encode_message(message)
    assert decode_message(data) == message
    assert decode_message(memoryview(data)) == message
    for end in range(len(data)):
        with pytest.raises(MessageInvalid):
            decode_message(data[:end])


@pytest.mark.parametrize("data", [b"", b"\x90", b"\x91\x63", b"\x94\x0b\xa1x\x02\x03", b"\xc1"])
def test_malformed_message_is_rejected(data: bytes) -> None:
    with pytest.raises(MessageInvalid):
        decode_message(data)


@pytest.mark.parametrize(
    "wrong",
    [
        {"id": 0},
        {"heartbeat_tick": 10},
        {"heartbeat_tick": 0},
        {"async_storage_writes": True},
        {"max_inflight_messages": 0},
        {"applied": -1},
    ],
)
def test_error_names_invalid_setting(wrong: dict[str, int]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        Config(**{"id": 1, **wrong})  # type: ignore[arg-type]


def test_memory_storage_rejects_unavailable_ranges() -> None:
    storage = MemoryStorage([1, 2, 3])
    storage.append([Entry(index, 1, 0, b"12345") for index in range(1, 6)])
    storage.create_snapshot(3, TRIO, b"sum")
    storage.compact(2)
    assert (storage.first_index(), storage.last_index(), storage.term(2)) == (3, 5, 1)
    assert [entry.index for entry in storage.entries(3, 6, 11)] == [3, 4]
    assert [entry.index for entry in storage.entries(3, 6, 0)] == [3]
    for index, error in ((1, Compacted), (6, Unavailable)):
        with pytest.raises(error):
            storage.term(index)
    with pytest.raises(Compacted):
        storage.entries(2, 4, 100)
    with pytest.raises(Unavailable):
        storage.entries(3, 7, 100)
    with pytest.raises(SnapshotOutOfDate):
        storage.create_snapshot(3, TRIO, b"")
    with pytest.raises(SnapshotOutOfDate):
        storage.apply_snapshot(Snapshot(3, 1, TRIO))
    storage.append([Entry(4, 2, 0, b"new")])
    assert (storage.last_index(), storage.term(4)) == (4, 2)


def test_votes_received_during_write_are_counted_when_advance_is_called() -> None:
    """The requests were sent after the write, and replies arrive while the driver applies."""
    node, storage = follower(1)
    node.campaign()
    carry_out(node, storage)
    node.step(PreVoteReply(1, 3, 2, True))
    ready = node.ready()
    assert ready.hard_state is not None
    storage.set_hard_state(ready.hard_state)
    for voter in (1, 2):
        node.step(VoteReply(voter, 3, 2, True))
    assert node.role is Role.CANDIDATE
    node.advance(ready)
    assert node.role is Role.LEADER


def test_pass_ticks_has_same_effect_as_repeated_tick_calls() -> None:
    one, _ = follower(1)
    other, _ = follower(1)
    idle = one.idle_ticks()
    one.pass_ticks(idle)
    for _ in range(idle):
        other.tick()
    assert not one.has_ready() and not other.has_ready()
    assert one.idle_ticks() == other.idle_ticks() == 0
    one.tick()
    assert one.role is Role.PRE_CANDIDATE
    with pytest.raises(AssertionError):
        one.pass_ticks(one.idle_ticks() + 1)


def test_follower_delays_campaign_according_to_its_rank_among_successors() -> None:
    """Otherwise the followers of a failed leader would campaign together and split the vote."""
    node, storage = follower(1)
    node.step(HeartbeatRequest(1, 3, 1, 0, 0))
    carry_out(node, storage)
    node.peer_lost(1, 3)
    for _ in range(2):
        node.tick()
        assert node.role is Role.FOLLOWER
    node.tick()
    assert node.role is Role.PRE_CANDIDATE


def pre_candidate() -> tuple[RawNode, MemoryStorage]:
    """Return a node that has lost its leader and sent its first pre-vote requests."""
    node, storage = follower(1)
    node.step(HeartbeatRequest(1, 3, 1, 0, 0))
    node.peer_lost(1, 1)
    node.tick()
    carry_out(node, storage)
    return node, storage


def test_pre_vote_request_is_repeated_only_to_voters_that_have_not_replied() -> None:
    node, storage = pre_candidate()
    assert node.idle_ticks() == 0
    node.tick()
    assert carry_out(node, storage) == [PreVoteRequest(3, to, 2, 1, 1) for to in (1, 2)]
    node.step(PreVoteReply(2, 3, 1, False))
    node.tick()
    assert carry_out(node, storage) == [PreVoteRequest(3, 1, 2, 1, 1)]


def test_pre_vote_request_is_not_repeated_after_leader_returns() -> None:
    node, storage = pre_candidate()
    node.step(HeartbeatRequest(1, 3, 1, 0, 0))
    carry_out(node, storage)
    node.tick()
    assert not node.has_ready()


def test_pre_vote_requests_slow_down_during_long_outage() -> None:
    node, storage = pre_candidate()
    timeout = Config(id=3).election_tick
    for _ in range(2 * timeout):
        node.tick()
    carry_out(node, storage)
    for _ in range(10 * timeout):
        node.tick()
    assert 5 <= carry_out(node, storage).count(PreVoteRequest(3, 2, 2, 1, 1)) <= 10


class _Last:
    """A worst-case random source that always returns the largest value."""

    def randrange(self, stop: int, /) -> int:
        return stop - 1


def test_repeated_campaigns_widen_election_timeout() -> None:
    """Otherwise candidates that split the vote once would be likely to split it again."""
    storage = MemoryStorage(TRIO)
    node = RawNode(Config(id=3, pre_vote=False, rng=_Last()), storage)

    def ticks_until_it_stands() -> int:
        term, ticks = node.term, 0
        while node.term == term:
            node.tick()
            ticks += 1
        carry_out(node, storage)
        return ticks

    assert [ticks_until_it_stands() for _ in range(4)] == [19, 19, 29, 29]
    node.step(HeartbeatRequest(1, 3, node.term, 0, 0))
    carry_out(node, storage)
    assert [ticks_until_it_stands() for _ in range(3)] == [29, 19, 29]


def test_has_ready_notices_every_new_event() -> None:
    """A host polls all its groups in every loop iteration, so none may miss pending work."""
    node, storage = follower(1)
    assert not node.has_ready()
    ticks = 0
    while not node.has_ready():  # the election timeout produces a Ready
        node.tick()
        ticks += 1
    assert ticks >= 10
    carry_out(node, storage)
    assert not node.has_ready()
    node.step(HeartbeatRequest(1, 3, 2, 0, 0))
    assert node.has_ready()
    carry_out(node, storage)
    assert not node.has_ready()
    node.step(AppendRequest(1, 3, 2, 1, 1, 0, (Entry(2, 2, 0, b"x"),)))
    assert [type(message) for message in carry_out(node, storage)] == [AppendReply]


def test_heartbeats_of_many_groups_can_be_aligned() -> None:
    nodes = []
    for late in range(3):
        storage = MemoryStorage(Membership(voters=(3,)))
        node = RawNode(Config(id=3, heartbeat_tick=4), storage)
        node.campaign()
        while node.has_ready():
            carry_out(node, storage)
        node.align_heartbeats(late)
        nodes.append(node)
    for node, ticks in zip(nodes, (4, 3, 2), strict=True):
        assert node.idle_ticks() == ticks - 1
