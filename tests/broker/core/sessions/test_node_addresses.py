"""Tests that a client learns the addresses of all nodes, including nodes started later."""

from dataclasses import replace

from broker import protocol as p
from tests.broker.three_nodes import ThreeNodes, hello


def named(told: list[p.AnyAnswer]) -> list[list[str]]:
    """Return the node address lists in the responses that a client received."""
    answers = [each for each in told if isinstance(each, p.Welcome | p.Beat)]
    return [sorted(each.nodes) for each in answers if each.nodes]


def test_client_is_notified_once_of_node_started_later() -> None:
    three_nodes = ThreeNodes(without=("n3",))
    three_nodes.told = []
    three_nodes.send(hello())
    three_nodes.run_until(lambda: bool(named(three_nodes.told)))
    assert named(three_nodes.told) == [["n1:7650", "n2:7650"]]
    three_nodes.told = []
    three_nodes.start("n3")
    three_nodes.run_until(lambda: bool(named(three_nodes.told)))
    three_nodes.run(100)
    assert named(three_nodes.told) == [["n1:7650", "n2:7650", "n3:7650"]]
    assert len([each for each in three_nodes.told if isinstance(each, p.Beat)]) > 3


def test_client_is_notified_of_changed_node_address() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.run(1)
    del three_nodes.engines["n2"]
    three_nodes.told = []
    three_nodes.configs["n2"] = replace(three_nodes.configs["n2"], advertise_host="elsewhere")
    three_nodes.start("n2")
    three_nodes.run_until(lambda: bool(named(three_nodes.told)))
    assert named(three_nodes.told) == [["elsewhere:7650", "n1:7650", "n3:7650"]]
