"""Liveness scenarios for a recovered group. Each injects one fault and checks the response.

reads            every read on a healthy network is answered
sticky voters    a voter that loses only its link to the leader does not depose it
lost majority    a partitioned leader stops sending, and the others continue
bridge           an old leader that reaches only one voter cannot block an election
"""

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from raftlog.errors import RaftError
from raftlog.membership import members
from raftlog.messages import AppendRequest, HeartbeatRequest
from raftlog.node import Role
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.raftlog.host import Host
    from tests.raftlog.network import Network

CALM_ROUNDS = 100
ELECTION_ROUNDS = 300


def all_trials(network: Network) -> None:
    """Run all scenarios in order, each starting from a healthy group."""
    _reads(network)
    _paused_leader(network)
    options = network.options
    if options["check_quorum"] and options["pre_vote"]:
        _sticky_voters(network)
        _lost_majority(network)
        _bridge(network)


def _calm(network: Network) -> Host | None:
    """Heal the network and return the leader if it is one of at least three non-joint voters."""
    network.broken = set()
    network.rounds(CALM_ROUNDS)
    leader = network.newest_leader()
    if leader is None:
        raise Violation("liveness", f"no leader: {network.states()}")
    membership = leader.node.membership
    simple = not membership.outgoing and len(membership.voters) > 2
    return leader if simple and leader.node.id in membership.voters else None


def _reads(network: Network) -> None:
    leader = network.newest_leader()
    if leader is None:
        return
    asked = {
        b"peace%d" % id: network.hosts[id]
        for id in members(leader.node.membership)
        if network.hosts[id].node.leader == leader.node.id
    }
    before = len(network.checker.committed) - 1
    for name, host in asked.items():
        network.reads[name] = before
        host.node.read_index(name)
    network.rounds(10)
    missing = sorted(asked.keys() & network.reads.keys())
    if missing and network.newest_leader() is leader:
        raise Violation("reads are answered", f"{missing}: {network.states()}")


def _sticky_voters(network: Network) -> None:
    leader = _calm(network)
    if leader is None:
        return
    id, term = leader.node.id, leader.node.term
    other = next(voter for voter in leader.node.membership.voters if voter != id)
    network.broken = {(id, other), (other, id)}
    network.rounds(CALM_ROUNDS)
    if (leader.node.role, leader.node.term) != (Role.LEADER, term):
        raise Violation("voters stick to their leader", f"{other} unseated {id}")


def _paused_leader(network: Network) -> None:
    leader = _calm(network)
    if leader is None:
        return
    membership = leader.node.membership
    side = {leader.node.id, *membership.learners}
    network.broken = {
        (a, b) for a in network.hosts for b in network.hosts if (a in side) != (b in side)
    }
    _await_other(network, leader, "the others elect and commit", still=side)
    name = b"late"
    network.reads[name] = len(network.checker.committed) - 1
    leader.node.read_index(name)
    network.rounds(5, still=side)


def _lost_majority(network: Network) -> None:
    leader = _calm(network)
    if leader is None:
        return
    network.cut_off(leader.node.id)
    network.rounds(2 * leader.config.election_tick + 2)
    _silent(network, leader)
    _await_other(network, leader, "the others elect and commit")


def _bridge(network: Network) -> None:
    """Reproduce openraft#2080: of five voters one is down, and the leader reaches only one."""
    leader = _calm(network)
    if leader is None or len(leader.node.membership.voters) != 5:
        return
    id = leader.node.id
    bridge, dead, *_ = (voter for voter in leader.node.membership.voters if voter != id)
    network.cut_off(dead)
    network.broken |= {
        link for other in network.hosts if other != bridge for link in ((id, other), (other, id))
    }
    network.rounds(2 * leader.config.election_tick + 2)
    _silent(network, leader)
    _await_other(network, leader, "a bridge does not block")


def _silent(network: Network, leader: Host) -> None:
    """Check that the leader sends neither heartbeats nor appends."""
    with suppress(RaftError):
        leader.node.propose(b"never replicated")
    for _ in range(leader.config.heartbeat_tick):
        leader.node.tick()
    heard: list[object] = []
    while leader.node.has_ready():
        heard += leader.begin()
        network.complete(leader, crash=0.0)
    if any(isinstance(message, AppendRequest | HeartbeatRequest) for message in heard):
        raise Violation("a leader without a majority is silent", f"{heard}")


def _await_other(network: Network, old: Host, checker: str, still: Collection[int] = ()) -> None:
    for _ in range(ELECTION_ROUNDS // 10):
        network.rounds(10, still)
        top = network.newest_leader()
        if top is not None and top is not old and top.node.commit == top.node.last_index:
            return
    raise Violation(checker, f"{network.broken}: {network.states()}")
