"""An in-process cluster whose write latencies the test controls."""

from broker.core.cluster.disk_speed import WRITES
from tests.broker.core.cluster.membership import SHARDS, settled, spread
from tests.broker.three_nodes import ThreeNodes

TICKS_PER_S = 20


def cluster() -> ThreeNodes:
    three_nodes = settled(SHARDS)
    three_nodes.run_until(lambda: spread(three_nodes) == [2, 2, 2])
    write(three_nodes, 1, n1=1, n2=1, n3=1)
    return three_nodes


def write(three_nodes: ThreeNodes, seconds: float, **write_ms: int) -> None:
    """Record the given write latencies for the named nodes, then run for `seconds`."""
    for name, ms in write_ms.items():
        for _ in range(WRITES):
            three_nodes.engines[name].record_write(1000 * ms)
    three_nodes.run(int(seconds * TICKS_PER_S))


def elections(three_nodes: ThreeNodes) -> int:
    return sum(engine.counters.elections for engine in three_nodes.engines.values())
