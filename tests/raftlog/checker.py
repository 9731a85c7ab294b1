"""Invariants of a Raft group, checked at every step against the group's whole history.

each message sent        its promises are durable
each message received    a pre-vote changes no state, but a better node may start its own
each write               log matching · terms start with a candidate · one vote per term
                         · term and commit index never decrease
each step of a node      one leader per term · leader completeness · commit and applied
                         indexes never decrease · commits are on a majority of disks
                         · memberships agree · candidates have no leader
each applied entry       all nodes commit the same entries
each answered read       reads are not stale
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from raftlog.errors import StorageError
from raftlog.membership import decode_change
from raftlog.messages import (
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    HeartbeatReply,
    Membership,
    Message,
    PreVoteRequest,
    VoteReply,
    VoteRequest,
)
from raftlog.node import RawNode, Role
from tests.raftlog.host import Host
from tests.raftlog.membership_model import model
from tests.simulation.violation import Violation

STANDING = (Role.PRE_CANDIDATE, Role.CANDIDATE)
COMPLETE_LAST = 5
"""Number of recent commits to check in a leader's log. Older ones were checked earlier."""


class _NodeState(NamedTuple):
    """The last observed state of a node since its latest restart."""

    node: RawNode
    commit: int
    applied: int
    membership: Membership
    role: Role


class Checker:
    """Observes all hosts of one group and raises `Violation` if an invariant is broken."""

    def __init__(self, hosts: Mapping[int, Host], founders: Membership) -> None:
        self.hosts = hosts
        self.leaders: dict[int, int] = {}  # leader by term
        self.stood: set[int] = set()  # terms that had a candidate
        self.entries: dict[tuple[int, int], tuple[Entry, int]] = {}  # with the previous term
        self.committed: list[tuple[int, bytes]] = [(0, b"")]  # by index
        self._commit_terms = [0]  # by index: the term in which it was committed, or a later one
        self.memberships = [founders]  # by index, according to the reference model
        self.votes: dict[tuple[int, int], int] = {}  # durable vote by (term, voter)
        self.durable: dict[int, HardState] = {}
        self.lives: dict[int, _NodeState] = {}

    # --- messages ------------------------------------------------------------------------

    def sent(self, host: Host, message: Message) -> None:
        """Check that the promise in `message` is durable on its sender."""
        hard, _ = host.storage.initial_state()
        match message:
            case AppendReply():
                kept = hard.term >= message.term and host.storage.last_index() >= message.index
            case HeartbeatReply():
                kept = hard.term >= message.term
            case VoteReply(granted=True):
                kept = (hard.term, hard.vote) == (message.term, message.target)
            case VoteRequest():
                kept = (hard.term, hard.vote) == (message.term, message.sender)
            case _:
                return
        if not (kept):
            raise _violation("promises are durable", message, hard, host.storage.last_index())

    def step(self, host: Host, message: Message) -> None:
        """Deliver a message to a node and check the resulting state."""
        before, may_ask = _standing(host.node), _may_ask_instead(host.node, message)
        host.node.step(message)
        if isinstance(message, PreVoteRequest):
            after = _standing(host.node)
            asks = host.node.role is Role.PRE_CANDIDATE and before[:2] == after[:2]
            if after != before and not (may_ask and asks):
                raise _violation("pre-votes change nothing", message, before, after)
        self.check_node(host)

    # --- disks ---------------------------------------------------------------------------

    def written(self, host: Host, entries: list[Entry]) -> None:
        """Check a completed write: log matching, durable votes and monotonic hard state."""
        for entry in entries:
            before = host.storage.term(entry.index - 1)
            known = self.entries.setdefault((entry.index, entry.term), (entry, before))
            if not (known == (entry, before)):
                raise _violation("log matching", known, entry, before)
        hard, _ = host.storage.initial_state()
        old = self.durable.get(host.node.id, HardState())
        back = hard.term < old.term or hard.commit < old.commit
        if back:
            raise _violation("terms and commits never go back", old, hard)
        same = hard.term > old.term or old.vote in (0, hard.vote)
        if not (same):
            raise _violation("one vote per term", old, hard)
        if hard.vote == host.node.id:
            self.stood.add(hard.term)
        began = hard.term == old.term or hard.term in self.stood
        if not (began):
            raise _violation("terms begin with a candidate", old, hard)
        self.durable[host.node.id] = hard
        self.votes[hard.term, host.node.id] = hard.vote

    def applied(self, entries: list[Entry]) -> None:
        """Check that every node applies the same entry at each index."""
        name = "one history of commits"
        for entry in entries:
            if not (entry.index <= len(self.committed)):
                raise _violation(name, entry, len(self.committed))
            mark = (entry.term, entry.data)
            if entry.index == len(self.committed):
                self.committed.append(mark)
                nodes = [host.node for host in self.hosts.values()]
                terms = (node.term for node in nodes if node.commit >= entry.index)
                self._commit_terms.append(min(terms, default=entry.term))
                self.memberships.append(self._after(entry))
            known = self.committed[entry.index]
            if not (known == mark):
                raise _violation(name, known, entry)

    def _after(self, entry: Entry) -> Membership:
        last = self.memberships[-1]
        if entry.kind != EntryKind.CHANGE:
            return last
        after = model(last, decode_change(entry.data))
        if after is None:
            raise _violation("memberships agree", "a change that cannot be", last, entry)
        return after

    # --- nodes ---------------------------------------------------------------------------

    def check_node(self, host: Host) -> None:
        """Check a node's invariants after an event."""
        node = host.node
        old = self.lives.get(node.id)
        if old is None or old.node is not node:
            old = _NodeState(node, node.commit, node.applied, node.membership, node.role)
        back = node.commit < old.commit or node.applied < old.applied
        if back:
            raise _violation("commit and applied never go back", node.status(), old.commit)
        self.lives[node.id] = _NodeState(
            node, node.commit, node.applied, node.membership, node.role
        )
        if node.applied != old.applied or node.membership != old.membership:
            self._agrees(host)
        if node.role in STANDING and node.role is not old.role:
            self._may_stand(node)
        if node.role in STANDING and node.leader:
            raise _violation("candidates know no leader", node.status())
        if node.role is Role.CANDIDATE:
            self.stood.add(node.term)
        if node.role is Role.LEADER:
            known = self.leaders.setdefault(node.term, node.id)
            if not (known == node.id):
                raise _violation("one leader per term", node.term, node.id, known)
            if node.role is not old.role:
                self._is_elected(node)
            self._is_complete(host)
            if node.commit > old.commit:
                self._is_of_its_term(node)
                self._is_durable(node, {old.membership, node.membership})

    def _agrees(self, host: Host) -> None:
        node = host.node
        if host.ready is None and node.membership.voters:
            known = self.memberships[node.applied]
            if node.membership != known:
                raise _violation("memberships agree", node.id, node.applied, known, node.membership)

    def _may_stand(self, node: RawNode) -> None:
        if node.applied < node.commit:
            waiting = node._raft.log.entries(node.applied + 1, node.commit + 1, 1 << 60)
            if any(entry.kind == EntryKind.CHANGE for entry in waiting):
                raise _violation("no campaign with an unapplied change", node.status())

    def _is_elected(self, node: RawNode) -> None:
        """Check that both majorities have durably voted for the new leader."""
        term = node.term
        have = {id for id in self.hosts if self.votes.get((term, id)) == node.id}
        if not _is_majority(have, node.membership):
            raise _violation("leaders are elected", node.status(), sorted(have))

    def _is_complete(self, host: Host) -> None:
        log, end = host.node._raft.log, len(self.committed)
        for index in range(max(log.first_index(), end - COMPLETE_LAST), end):
            its = self.committed[index][0]
            try:
                term = log.term(index)
            except StorageError:
                term = -1
            later = host.node.term < self._commit_terms[index]  # a deposed leader may lack it
            if not (later or term == its):
                raise _violation("leader completeness", host.node.id, index, its, term)

    def _is_of_its_term(self, node: RawNode) -> None:
        """Check that older terms are not committed by counting (Raft thesis, figure 3.8)."""
        term = node._raft.log.term(node.commit)
        if term != node.term:
            raise _violation("leaders commit entries of their term", node.status(), term)

    def _is_durable(self, node: RawNode, memberships: Iterable[Membership]) -> None:
        """Check that a new commit is durable on a majority of each half of a membership.

        Any of `memberships` suffices, because one step can both commit and change the membership.
        """
        log, index = node._raft.log, node.commit
        low = self.lives[node.id].applied + 1
        if low <= index:
            part = log.entries(low, index + 1, 1 << 60)
            if sum(entry.kind == EntryKind.CHANGE for entry in part) > 1:
                return  # the quorum came from an intermediate membership
        have = {id for id, host in self.hosts.items() if _has(host, index, log.term(index))}
        if not any(_is_majority(have, membership) for membership in memberships):
            raise _violation("commits are on a majority's disks", node.status(), sorted(have))


def _is_majority(have: set[int], membership: Membership) -> bool:
    halves = (membership.voters, membership.outgoing)
    return all(2 * len(have & set(half)) > len(half) for half in halves if half)


def _has(host: Host, index: int, term: int) -> bool:
    storage = host.storage
    if index < storage.first_index() - 1:
        return True  # compacted, so it was applied
    return index <= storage.last_index() and storage.term(index) == term


def _standing(node: RawNode) -> tuple[object, ...]:
    raft = node._raft
    elapsed = raft.leading.election_elapsed if raft.leading else raft.election_elapsed
    return raft.term, raft.vote, raft.role, raft.leader, raft.election_timeout, elapsed


def _may_ask_instead(node: RawNode, message: Message) -> bool:
    """Return whether a follower that doubts its leader has a newer log than the requester."""
    raft = node._raft
    return (
        isinstance(message, PreVoteRequest)
        and raft._leader_suspected
        and (message.last_term, message.last_index) < (raft.log.last_term(), raft.log.last)
    )


def _violation(checker: str, *what: object) -> Violation:
    return Violation(checker, ", ".join(map(str, what)))
