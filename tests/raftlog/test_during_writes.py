"""Tests for a node's behavior while the write of its last `Ready` is in progress."""

from raftlog.config import Config
from raftlog.membership import Change, MembershipStep, StepKind, encode_change
from raftlog.messages import (
    AppendReply,
    AppendRequest,
    Entry,
    EntryKind,
    HeartbeatReply,
    HeartbeatRequest,
    VoteReply,
    VoteRequest,
)
from raftlog.node import RawNode
from raftlog.storage import MemoryStorage
from tests.raftlog.steps import TRIO, carry_out, follower


def entries(term: int, *indices: int) -> tuple[Entry, ...]:
    return tuple(Entry(index, term, EntryKind.NORMAL, b"x") for index in indices)


def test_follower_answers_heartbeats_but_acknowledges_no_entries_during_write() -> None:
    node, storage = follower(1, 1)
    node.step(AppendRequest(1, 3, 1, 2, 1, 0, entries(1, 3)))
    writing = node.ready()
    node.step(AppendRequest(1, 3, 1, 3, 1, 4, entries(1, 4)))
    node.step(HeartbeatRequest(1, 3, 1, 2, 7))
    meanwhile = node.ready_without_write()
    assert meanwhile.messages == [HeartbeatReply(3, 1, 1, 7)]
    assert not meanwhile.messages_after and not meanwhile.must_sync
    assert [entry.index for entry in meanwhile.committed] == [1, 2], "only these are on the disk"
    assert node.ready_without_write().committed == []
    storage.append(writing.entries)
    node.advance(writing)
    assert writing.messages_after == [AppendReply(3, 1, 1, 3)]
    assert carry_out(node, storage) == [AppendReply(3, 1, 1, 4)]
    assert node.applied == 4


def test_vote_and_new_term_are_not_sent_before_their_write() -> None:
    node, _ = follower(1)
    node.step(AppendRequest(1, 3, 1, 1, 1, 0, entries(1, 2)))
    node.ready()
    node.step(VoteRequest(2, 3, 2, 2, 1, True))
    node.step(HeartbeatRequest(2, 3, 2, 0, 1))
    assert not node.is_term_durable
    assert node.ready_without_write().messages == []


def test_leader_sends_new_entries_but_applies_only_durable_ones() -> None:
    storage = MemoryStorage(TRIO)
    node = RawNode(Config(id=1, pre_vote=False), storage)
    node.campaign()
    carry_out(node, storage)
    node.step(VoteReply(2, 1, 1, True))
    carry_out(node, storage)
    node.propose(b"a")
    node.ready()
    for sender in (2, 3):
        node.step(AppendReply(sender, 1, 1, 1))
    node.propose(b"b")
    meanwhile = node.ready_without_write()
    assert [entry.index for entry in meanwhile.committed] == [1]
    sent = [message for message in meanwhile.messages if isinstance(message, AppendRequest)]
    assert [(each.target, each.entries[-1].data) for each in sent] == [(2, b"b"), (3, b"b")]
    for sender in (2, 3):
        node.step(AppendReply(sender, 1, 1, 3))
    assert node.commit == 3
    assert node.ready_without_write().committed == []


def test_membership_change_waits_for_durable_commit_index() -> None:
    node, storage = follower(1)
    change = encode_change(Change((MembershipStep(StepKind.ADD_LEARNER, 4),)))
    later = (Entry(2, 1, EntryKind.CHANGE, change), *entries(1, 3))
    node.step(AppendRequest(1, 3, 1, 1, 1, 0, later))
    carry_out(node, storage)
    node.step(HeartbeatRequest(1, 3, 1, 3, 0))
    assert [entry.index for entry in node.ready_without_write().committed] == [1]
    ready = node.ready()
    assert ready.must_sync and [entry.index for entry in ready.committed] == [2, 3]


def test_prefix_of_partly_replaced_write_counts_as_durable() -> None:
    """Otherwise the next write would replace committed entries, which the store rejects."""
    node, storage = follower(1)
    node.step(AppendRequest(1, 3, 1, 1, 1, 3, entries(1, 2, 3, 4, 5)))
    writing = node.ready()
    node.step(AppendRequest(2, 3, 2, 4, 1, 3, entries(2, 5)))
    storage.append(writing.entries)
    node.advance(writing)
    assert node.stable == 4
    assert node.ready().entries == list(entries(2, 5))
