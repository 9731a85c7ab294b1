"""Tests that a node reports the cluster as settled only once it knows all placements."""

from tests.broker.three_nodes import NODES, ThreeNodes


def test_freshly_started_nodes_do_not_report_settled() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run_until(
        lambda: all(engine.members().settled for engine in three_nodes.engines.values())
    )
    three_nodes.engines.clear()
    for name in NODES:
        three_nodes.start(name)
    said = set()

    def all_settled() -> bool:
        seen = [engine.members() for engine in three_nodes.engines.values()]
        said.update((each.settled, not each.moving) for each in seen if each.version)
        return all(each.settled for each in seen)

    three_nodes.run_until(all_settled)
    assert (True, False) not in said
    assert (False, False) in said, "no node was asked early enough"
