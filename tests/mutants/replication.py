"""Replication mutants: commits, acknowledgements, truncation, retransmission and flow control."""

import pytest

from raftlog import quorum
from raftlog.leader import Leader, UncommittedSize
from raftlog.log import Log
from raftlog.node import RawNode
from raftlog.progress import Inflights, Progress
from raftlog.raft import Raft
from tests.mutants.edit import edit
from tests.mutants.judges import GROUP, STEPS
from tests.mutants.mutant import mutant


@mutant(GROUP)
def commit_by_counting_alone(patch: pytest.MonkeyPatch) -> None:
    """Entries of older terms are committed once a majority has them (thesis, figure 3.8)."""
    edit(
        patch,
        Leader,
        "commit",
        "index <= log.committed or log.term(index) != raft.term",
        "index <= log.committed",
    )


@mutant(GROUP)
def no_entry_at_the_start_of_a_term(patch: pytest.MonkeyPatch) -> None:
    """A new leader appends no no-op entry.

    Inherited entries and reads then wait for a proposal (etcd#7331, tikv#6340, redpanda#10921).
    """
    edit(patch, Raft, "_become_leader", "self.leading.append(EntryKind.NORMAL, b'')", "pass")


@mutant(GROUP)
def append_reply_before_fsync(patch: pytest.MonkeyPatch) -> None:
    """A follower acknowledges entries before they are on its disk."""
    edit(patch, Raft, "_acknowledge", "self.messages_after.append", "self.messages.append")


@mutant(STEPS)
def promises_leave_during_a_write(patch: pytest.MonkeyPatch) -> None:
    """During a disk write, votes and acknowledgements are sent with the other messages."""
    old = "committed, raft.messages, [], raft.read_states, None, False)"
    new = old.replace("raft.messages", "raft.messages + raft.messages_after")
    edit(patch, RawNode, "ready_without_write", old, new)


@mutant(STEPS)
def applied_before_it_is_written(patch: pytest.MonkeyPatch) -> None:
    """During a disk write, entries are applied before they can be read from disk."""
    edit(patch, RawNode, "ready_without_write", "min(log.committed, log.stable)", "log.committed")


@mutant(GROUP)
def own_acknowledgement_before_fsync(patch: pytest.MonkeyPatch) -> None:
    """A leader counts its own entries before they are durable, so a crash loses commits."""
    edit(
        patch,
        Leader,
        "append",
        "self.send_wanted = True",
        "self.send_wanted = True; self.on_durable(index)",
    )


@mutant(GROUP)
def majority_counted_one_too_small(patch: pytest.MonkeyPatch) -> None:
    """The quorum is one too small, so half of an even-sized group can commit."""
    edit(patch, quorum, "majority_index", "count - 1 >> 1", "count >> 1")


@mutant(GROUP)
def old_append_truncates(patch: pytest.MonkeyPatch) -> None:
    """A delayed append truncates later entries that have already been acknowledged."""
    edit(patch, Log, "_new_entries", "return ()", "return entries")


@mutant(GROUP)
def append_without_log_check(patch: pytest.MonkeyPatch) -> None:
    """A follower accepts entries although its preceding log differs from the leader's."""
    edit(
        patch,
        Log,
        "maybe_append",
        "not self.match_term(prev_index, prev_term)",
        "prev_index > self.last",
    )


@mutant(STEPS)
def follower_commits_without_log_check(patch: pytest.MonkeyPatch) -> None:
    """A follower commits up to the leader's index, including entries not yet verified.

    RaftMQ's leaders find the exact point where logs diverge, so they never trigger this bug.
    """
    edit(
        patch, Raft, "_handle_append", "min(request.commit, last)", "min(request.commit, log.last)"
    )


@mutant(GROUP)
def heartbeat_commits_beyond_match(patch: pytest.MonkeyPatch) -> None:
    """A heartbeat carries the leader's commit index to a follower with a divergent log."""
    edit(patch, Leader, "_send_heartbeats", "min(progress.match, committed)", "committed")
    edit(
        patch, Log, "commit_to", "self.committed = index", "self.committed = min(index, self.last)"
    )
    edit(
        patch,
        Log,
        "commit_to",
        "assert index <= self.last, f'commit index {index} exceeds last index {self.last}'",
        "pass",
    )


@mutant(GROUP)
def window_leaks(patch: pytest.MonkeyPatch) -> None:
    """An acknowledgement does not free its own slot in the in-flight window."""
    edit(patch, Inflights, "free_to", "sent[0][0] <= index", "sent[0][0] < index")


@mutant(GROUP)
def nothing_leaves_when_the_window_is_full(patch: pytest.MonkeyPatch) -> None:
    """If every append in a full window is lost, the leader never detects it (etcd#14633)."""
    edit(patch, Leader, "_send_append", "replicating or not paused", "not paused")


@mutant(GROUP)
def uncommitted_bytes_leak(patch: pytest.MonkeyPatch) -> None:
    """Committed bytes still count toward the backpressure limit (cockroach#31618)."""
    patch.setattr(UncommittedSize, "release", lambda self, index: None)


@mutant(GROUP)
def refusals_are_not_heeded_while_replicating(patch: pytest.MonkeyPatch) -> None:
    """The leader ignores rejections while replicating and never resends a lost append."""
    edit(
        patch,
        Progress,
        "record_rejection",
        "self.state is ProgressState.SNAPSHOT or index <= self.match",
        "self.state is not ProgressState.PROBE or index <= self.match",
    )


@mutant(GROUP)
def transfer_takes_proposals(patch: pytest.MonkeyPatch) -> None:
    """Proposals are accepted during a leadership transfer and then lost (hashicorp#581)."""
    edit(patch, Leader, "propose", "raise ProposalDropped(DropReason.TRANSFERRING)", "pass")


@mutant(GROUP)
def transfer_never_given_up(patch: pytest.MonkeyPatch) -> None:
    """A leadership transfer to a dead node never times out, so all proposals are rejected."""
    edit(patch, Leader, "tick", "self.transferee = NO_NODE", "pass")
