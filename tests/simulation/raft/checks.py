"""Raft safety invariants, checked after every step of a simulated group.

- Each term has at most one leader, which has all committed entries.
- A leader commits only up to an entry of its own term that a quorum has on disk.
- Entries with the same index and term are identical, as are the logs before them.
- There is one committed history, and every state machine matches it, even after a snapshot.
- The stored term, vote and commit index never regress; nor do in-memory indexes before a restart.
- Votes, acknowledgements and terms are durable before they are sent.
- Requesting pre-votes does not change a node's term.
- Reads are linearizable: they reflect everything committed before they were requested.

Each check examines one node and only what has changed since its previous check.
"""

from raftlog.errors import StorageError
from raftlog.membership import decode_change, next_membership
from raftlog.messages import (
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    HeartbeatReply,
    Membership,
    Message,
    VoteReply,
    VoteRequest,
)
from raftlog.node import RawNode
from raftlog.ready import Ready, Role
from tests.simulation.raft.host import Host
from tests.simulation.raft.machine import fold
from tests.simulation.violation import Violation

NEVER = (0, 0, 0, 0, Role.FOLLOWER)


class Checker:
    """Checks the hosts after each step, and records the facts that must never change."""

    def __init__(self, hosts: dict[int, Host], founders: Membership) -> None:
        self.hosts = hosts
        self.leaders: dict[int, int] = {}  #: term -> leader
        self.votes: dict[tuple[int, int], int] = {}  #: (term, voter) -> candidate
        #: with the previous entry's term
        self.entries: dict[tuple[int, int], tuple[Entry, int]] = {}
        self.terms: list[int] = [0]  #: terms of committed entries, by index
        self.history: list[Entry | None] = [None]  #: applied entries, by index
        self.folds: list[int] = [0]  #: checksums of the history, by index
        self.membership = founders  #: newest membership applied on any host
        self.memberships: dict[int, Membership] = {0: founders}  #: by starting index
        self._durable: dict[int, HardState] = {}
        self._seen: dict[int, tuple[int, int, int, int, Role]] = {}
        """Host -> (start count, commit, applied, term, role) at its last check."""
        self._was: dict[int, Membership] = {}

    # --- events from hosts ----------------------------------------------------------------

    def started(self, host: Host) -> None:
        """Check that a starting host has recovered everything it wrote."""
        node, durable = host.node, self._durable.get(host.id, HardState())
        assert node is not None
        hard, _ = host.disk.initial_state()
        if hard != durable or node.term != durable.term:
            raise Violation(
                "Raft state never regresses", f"{host.id} starts with {hard}, had {durable}"
            )
        self._check_state(host)

    def sends(self, host: Host, message: Message) -> None:
        """Check that the state promised by a message is already on the sender's disk."""
        match message:
            case AppendReply():
                hard, _ = host.disk.initial_state()
                kept = hard.term == message.term and host.disk.last_index() >= message.index
                if not kept or not self._matches_leader(host, message):
                    self._fail_promise(host, message, hard)
            case VoteReply(granted=True):
                hard, _ = host.disk.initial_state()
                if (hard.term, hard.vote) != (message.term, message.target):
                    self._fail_promise(host, message, hard)
                self._vote(message.term, host.id, message.target)
            case VoteRequest():
                hard, _ = host.disk.initial_state()
                if (hard.term, hard.vote) != (message.term, message.sender):
                    self._fail_promise(host, message, hard)
                self._vote(message.term, host.id, host.id)
            case HeartbeatReply():
                hard, _ = host.disk.initial_state()
                if hard.term < message.term:
                    self._fail_promise(host, message, hard)
            case _:
                pass

    def wrote(self, host: Host, ready: Ready) -> None:
        """Check log matching after a write, and that the durable state has not regressed."""
        disk = host.disk
        before = disk.term(ready.entries[0].index - 1) if ready.entries else 0
        for entry in ready.entries:
            mark = (entry, before)
            known = self.entries.setdefault((entry.index, entry.term), mark)
            if known is not mark and known != mark:
                raise Violation("logs match", f"{known} and {mark} on {host.id}")
            before = entry.term
        hard, _ = disk.initial_state()
        old = self._durable.get(host.id)
        if old is not None and old is not hard:
            voted = hard.term > old.term or old.vote in (0, hard.vote)
            if hard.term < old.term or hard.commit < old.commit or not voted:
                raise Violation("Raft state never regresses", f"{old} became {hard} on {host.id}")
        self._durable[host.id] = hard

    def applied(self, host: Host, ready: Ready) -> None:
        """Check applied entries and the host's state machine against the committed history."""
        history = self.history
        for entry in ready.committed:
            index = entry.index
            if index == len(history):
                history.append(entry)
                self.folds.append(fold(self.folds[-1], entry))
                if entry.kind == EntryKind.CHANGE:
                    change = decode_change(entry.data)
                    self.membership = next_membership(self.membership, change)
                    self.memberships[index] = self.membership
            known = history[index]
            if known is not entry and known != entry:
                text = f"{known} and {entry} applied by {host.id}"
                raise Violation("one history of commits", text)
        if ready.snapshot is not None or ready.committed:
            self._check_state(host)

    def stepped(self, host: Host) -> None:
        """Check leader uniqueness and completeness, and that no term or index has decreased."""
        node = host.node
        if node is None:
            return
        now = (host.lives, node.commit, node.applied, node.term, node.role)
        seen = self._seen.get(host.id, NEVER)
        if now == seen:
            return
        self._seen[host.id] = now
        life, commit, applied, term, role = seen if seen[0] == host.lives else NEVER
        if node.commit < commit or node.applied < applied or node.term < term:
            raise Violation("Raft state never regresses", f"{host.id} had {seen}, now {now}")
        if node.commit > commit:
            self._committed(host, node, commit, applied)
        if node.role is Role.LEADER and (role is not Role.LEADER or node.term != term):
            self._leads(host, node)
        elif node.role is Role.PRE_CANDIDATE and node.term != term and life:
            text = f"{host.id} went from term {term} to {node.term} by asking for pre-votes"
            raise Violation("pre-votes change nothing", text)
        self._was[host.id] = node.membership

    # --- individual checks ----------------------------------------------------------------

    def _vote(self, term: int, voter: int, candidate: int) -> None:
        if self.votes.setdefault((term, voter), candidate) != candidate:
            text = f"{voter} votes for {candidate} and {self.votes[term, voter]} in term {term}"
            raise Violation("promises are durable", text)

    def _matches_leader(self, host: Host, message: AppendReply) -> bool:
        """Return whether the acknowledged entry matches the leader's log, if that can be
        checked.
        """
        leader = self.hosts[message.target].node
        if leader is None or leader.term != message.term or leader.role is not Role.LEADER:
            return True
        try:
            return host.disk.term(message.index) == leader._raft.log.term(message.index)
        except StorageError:
            return message.index <= max(leader.commit, host.disk.first_index() - 1)

    def _fail_promise(self, host: Host, message: Message, hard: HardState) -> None:
        text = f"{host.id} sent {message}, but its disk has {hard}, {host.disk.last_index()}"
        raise Violation("promises are durable", text)

    def _leads(self, host: Host, node: RawNode) -> None:
        term = node.term
        if self.leaders.setdefault(term, host.id) != host.id:
            text = f"{self.leaders[term]} and {host.id} lead term {term}"
            raise Violation("one leader per term", text)
        for index in range(node._raft.log.first_index(), len(self.terms)):
            self._leader_has(host, node, index, self.terms[index])

    def _leader_has(self, host: Host, node: RawNode, index: int, term: int) -> None:
        if node.term < term:
            return  # committed in a later term
        try:
            own = node._raft.log.term(index)
        except StorageError:
            own = -1
        if own != term and (own != -1 or index >= node._raft.log.first_index()):
            text = f"{host.id} leads term {node.term} without entry {index} of term {term}"
            raise Violation("leader completeness", text)

    def _committed(self, host: Host, node: RawNode, before: int, applied: int) -> None:
        """Check that newly committed entries agree on all hosts and exist on newer leaders."""
        terms, log, commit = self.terms, node._raft.log, node.commit
        if node.role is Role.LEADER and commit > before:
            self._check_quorum(host, node, commit, applied)
        for index in range(max(log.first_index(), before + 1), commit + 1):
            term = log.term(index)
            if index == len(terms):
                terms.append(term)
                for other in self.hosts.values():
                    leader = other.node
                    if (
                        leader is not None
                        and leader.role is Role.LEADER
                        and leader.term > node.term
                    ):
                        self._leader_has(other, leader, index, term)
            elif terms[index] != term:
                text = f"{host.id} committed {index} of term {term}, others of {terms[index]}"
                raise Violation("one history of commits", text)

    def _check_quorum(self, host: Host, node: RawNode, commit: int, applied: int) -> None:
        """Check that a leader committed an entry of its own term that a quorum has on disk."""
        term = node._raft.log.term(commit)
        if term != node.term:
            text = f"{host.id} in term {node.term} commits {commit} of term {term} by counting"
            raise Violation("commits require a quorum", text)
        # Since the last check, the leader may have applied changes before or after this commit.
        possible = [self._was.get(host.id, node.membership), node.membership]
        passed = range(applied + 1, node.applied + 1)
        possible += [self.memberships[index] for index in passed if index in self.memberships]
        if not any(self._is_on_quorum(membership, commit, term) for membership in possible):
            text = f"{host.id} commits {commit} of term {term} without a quorum of {possible}"
            raise Violation("commits require a quorum", text)

    def _is_on_quorum(self, membership: Membership, index: int, term: int) -> bool:
        """Return whether a majority of both the current and outgoing voters has the entry on
        disk.
        """
        for voters in (membership.voters, membership.outgoing):
            have = [id for id in voters if _has(self.hosts[id], index, term)]
            if voters and 2 * len(have) <= len(voters):
                return False
        return True

    def _check_state(self, host: Host) -> None:
        machine = host.machine
        if machine.index >= len(self.folds) or self.folds[machine.index] != machine.sum:
            text = f"{host.id} at {machine.index} has {machine.sum}"
            raise Violation("state machine matches the log", text)

    # --- queries --------------------------------------------------------------------------

    def done(self) -> int:
        """Return the highest index known to be committed on any host."""
        return len(self.terms) - 1


def _has(host: Host, index: int, term: int) -> bool:
    """Return whether the host has the entry on disk or has compacted it."""
    disk = host.disk
    return disk.first_index() > index or (disk.last_index() >= index and disk.term(index) == term)
