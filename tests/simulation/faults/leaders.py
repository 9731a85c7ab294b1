"""Leadership changes in a healthy cluster."""

from typing import TYPE_CHECKING

from raftlog.ready import Role
from tests.simulation.faults.catalogue import CLUSTER
from tests.simulation.faults.membership import PLACES
from tests.simulation.schedule import a_node, a_shard, one_of

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario


@CLUSTER.kind(3_000, shard=a_shard, node=a_node)
def transfer(scene: Scenario, shard: int, node: str) -> bool:
    """Transfer the leadership of a shard to another node."""
    id = scene.nodes[node].raft_id
    for each in scene.nodes.values():
        engine = each.engine
        if engine is None or each.paused or shard not in engine.shards:
            continue
        raft = engine.shards[shard].raft
        if raft.role is Role.LEADER and each.name != node:
            each.take(lambda engine: engine.shards[shard].raft.transfer_leader(id))
            return True
    return False


@CLUSTER.kind(
    4_000,
    change=one_of("drain", "undrain", "transfer", "rebalance"),
    place=PLACES,
    shard=a_shard,
)
def choose_leaders(scene: Scenario, change: str, place: int, shard: int) -> bool:
    """Change leader placement as an operator would. Drained nodes may remain drained."""
    return scene.operator.lead(change, place, (shard,) if change == "transfer" else ())
