"""Faults for a single Raft group, registered in the same way as cluster-level faults.

Each function acts on the `Scenario` and returns False if it had no target. Faults that have a
duration end automatically.
"""

from random import Random
from typing import TYPE_CHECKING, Any

from raftlog.errors import ChangeInvalid
from raftlog.membership import (
    Change,
    MembershipStep,
    StepKind,
    Transition,
    is_joint,
    next_membership,
)
from raftlog.ready import Role
from tests.simulation.network import between as across
from tests.simulation.schedule import (
    FaultCatalog,
    FaultTargets,
    a_node,
    between,
    nodes_in_order,
    one_of,
    some_nodes,
    two_nodes,
)

if TYPE_CHECKING:
    from tests.simulation.raft.scenario import Scenario

RAFT: FaultCatalog[Scenario] = FaultCatalog()
NODES_MAX = 6
"""Highest node ID that can become a member."""


# --- network ------------------------------------------------------------------------------


@RAFT.kind(8_000, share=one_of(0.02, 0.1, 0.3), for_ms=between(500, 10_000))
def loss(scene: Scenario, share: float, for_ms: float) -> None:
    """Drop a fraction of the messages."""
    scene.links.lose(share, for_ms)


@RAFT.kind(8_000, share=one_of(0.05, 0.3), for_ms=between(500, 10_000))
def duplication(scene: Scenario, share: float, for_ms: float) -> None:
    """Duplicate a fraction of the messages."""
    scene.links.double(share, for_ms)


@RAFT.kind(8_000, high_ms=one_of(20.0, 200.0, 1_500.0), for_ms=between(500, 8_000))
def disorder(scene: Scenario, high_ms: float, for_ms: float) -> None:
    """Delay each message independently, so that messages are reordered."""
    scene.links.delay(0.2, high_ms, for_ms)


@RAFT.kind(10_000, side=some_nodes, for_ms=between(100, 10_000))
def partition(scene: Scenario, side: list[int], for_ms: float) -> None:
    """Split the nodes into two groups that cannot communicate."""
    others = [id for id in scene.hosts if id not in side]
    scene.links.block(across(side, others), for_ms)


@RAFT.kind(10_000, pair=two_nodes, for_ms=between(100, 10_000))
def one_way(scene: Scenario, pair: list[int], for_ms: float) -> None:
    """Block the traffic between two nodes in one direction."""
    scene.links.block([(pair[0], pair[1])], for_ms)


@RAFT.kind(12_000, node=a_node, for_ms=between(100, 10_000))
def deaf(scene: Scenario, node: int, for_ms: float) -> None:
    """Block all traffic to a node, which can still send."""
    scene.links.block([(id, node) for id in scene.hosts if id != node], for_ms)


@RAFT.kind(12_000, node=a_node, side=some_nodes, for_ms=between(100, 10_000))
def bridge(scene: Scenario, node: int, side: list[int], for_ms: float) -> None:
    """Partition the nodes into two groups, except for one node that can reach both."""
    left = [id for id in side if id != node]
    right = [id for id in scene.hosts if id != node and id not in side]
    scene.links.block(across(left, right), for_ms)


@RAFT.kind(8_000, pair=two_nodes, for_ms=between(50, 5_000))
def clog(scene: Scenario, pair: list[int], for_ms: float) -> None:
    """Stall one direction of a link, then deliver the delayed messages in a burst."""
    scene.links.clog((pair[0], pair[1]), for_ms)


# --- processes and disks ------------------------------------------------------------------


@RAFT.kind(8_000, node=a_node, down_ms=between(5, 8_000), hint=one_of(True, False))
def crash(scene: Scenario, node: int, down_ms: float, hint: bool) -> bool:
    """Kill a node, and notify its peers if `hint` is true."""
    return scene.crash(node, down_ms, hint)


@RAFT.kind(30_000, down_ms=between(5, 5_000))
def blackout(scene: Scenario, down_ms: float) -> bool:
    """Crash all nodes simultaneously and restart them one by one."""
    ids = sorted(scene.hosts)
    downs = [scene.crash(id, down_ms * at / len(ids), False) for at, id in enumerate(ids)]
    return any(downs)


@RAFT.kind(20_000, order=nodes_in_order, down_ms=between(20, 1_000), gap_ms=between(0, 3_000))
def rolling_restart(scene: Scenario, order: list[int], down_ms: float, gap_ms: float) -> None:
    """Kill and restart each node in sequence."""
    for place, id in enumerate(order):
        scene.later(place * (down_ms + gap_ms), lambda node=id: scene.crash(node, down_ms, True))


@RAFT.kind(10_000, node=a_node, for_ms=between(100, 12_000))
def pause(scene: Scenario, node: int, for_ms: float) -> bool:
    """Suspend a node as SIGSTOP does."""
    host = scene.hosts[node]
    if host.node is None or host.paused:
        return False
    host.pause()
    scene.world.after(for_ms, host.resume)
    return True


@RAFT.kind(10_000, node=a_node, write_ms=one_of(20.0, 100.0, 800.0), for_ms=between(500, 10_000))
def slow_disk(scene: Scenario, node: int, write_ms: float, for_ms: float) -> None:
    """Make each write take up to `write_ms`. The node still processes messages."""
    scene.hosts[node].slow_disk(write_ms, for_ms)


@RAFT.kind(15_000, node=a_node, for_ms=between(1_000, 10_000))
def stalled_disk(scene: Scenario, node: int, for_ms: float) -> None:
    """Prevent a node's writes from completing for `for_ms`."""
    scene.hosts[node].stall_disk(for_ms)


@RAFT.kind(12_000, node=a_node, apply_ms=one_of(50.0, 500.0), for_ms=between(500, 10_000))
def slow_machine(scene: Scenario, node: int, apply_ms: float, for_ms: float) -> None:
    """Slow down the application of entries. The node still processes messages."""
    scene.hosts[node].slow_machine(apply_ms, for_ms)


# --- operator and driver actions ----------------------------------------------------------


@RAFT.kind(4_000, node=a_node)
def transfer(scene: Scenario, node: int) -> bool:
    """Ask every node in the leader role to transfer leadership to `node`."""
    given = [host.attempt(lambda raw: raw.transfer_leader(node)) for host in scene.leaders()]
    return any(given)


@RAFT.kind(10_000, node=a_node)
def campaign(scene: Scenario, node: int) -> bool:
    """Make a node start an unnecessary election."""
    return scene.hosts[node].attempt(lambda raw: raw.campaign())


@RAFT.kind(10_000, pair=two_nodes)
def false_alarm(scene: Scenario, pair: list[int]) -> bool:
    """Falsely report to a node that it has lost a peer."""
    return scene.hosts[pair[0]].attempt(lambda raw: raw.peer_lost(pair[1]))


@RAFT.kind(3_000, node=a_node, careful=one_of(True, True, False))
def checkpoint(scene: Scenario, node: int, careful: bool) -> bool:
    """Write a checkpoint and compact the log, ignoring lagging followers unless `careful`."""
    return scene.hosts[node].checkpoint(compact=True, careful=careful)


@RAFT.kind(10_000, pair=two_nodes, ok=one_of(True, False))
def snapshot_report(scene: Scenario, pair: list[int], ok: bool) -> bool:
    """Report a possibly incorrect outcome of a snapshot transfer to a node."""
    return scene.hosts[pair[0]].attempt(lambda raw: raw.report_snapshot(pair[1], ok))


@RAFT.kind(6_000, count=one_of(10, 50, 200))
def burst(scene: Scenario, count: int) -> bool:
    """Submit a burst of proposals."""
    return sum(scene.propose() for _ in range(count)) > 0


@RAFT.kind(15_000, node=a_node, count=one_of(5, 20), down_ms=between(5, 200))
def read_across_crash(scene: Scenario, node: int, count: int, down_ms: float) -> bool:
    """Crash a node with reads pending, then issue new reads after it restarts."""
    host = scene.hosts[node]
    if host.node is None:
        return False
    scene.links.delay(0.2, 1_500.0, 3_000.0)
    for _ in range(count):
        scene.start_read(host)
    for place in range(40):
        scene.later(down_ms + 50.0 * place, lambda: scene.start_read(host))
        scene.later(down_ms + 50.0 * place, scene.propose)
    scene.later(20.0, lambda: scene.crash(node, down_ms, False))
    return True


def _steps(random: Random, place: FaultTargets) -> list[list[Any]]:
    nodes = random.sample(range(1, NODES_MAX + 1), random.choice([1, 1, 2, 3]))
    return [[random.choice(list(StepKind)).name, node] for node in nodes]


@RAFT.kind(5_000, steps=_steps, transition=one_of(*[each.name for each in Transition]))
def change(scene: Scenario, steps: list[list[Any]], transition: str) -> bool:
    """Propose a simple or joint membership change, or leave the current joint configuration."""
    wanted = Change(
        tuple(MembershipStep(StepKind[kind], node) for kind, node in steps), Transition[transition]
    )
    proposed = False
    for host in scene.leaders():
        node = host.node
        if node is None or node.role is not Role.LEADER:
            continue
        offer = Change() if is_joint(node.membership) else wanted
        try:
            next_membership(node.membership, offer)
        except ChangeInvalid:
            continue
        for step in offer.steps:
            scene.host(step.node)
        proposed |= host.attempt(lambda raw, offer=offer: raw.propose_conf_change(offer))
    return proposed
