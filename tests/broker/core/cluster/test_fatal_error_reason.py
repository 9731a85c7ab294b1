"""Tests that a node's fatal error is reported to clients once the quorum is lost."""

from broker import protocol as p
from broker.wire.features import NEWEST
from tests.broker.three_nodes import ThreeNodes, hello

WHY = "the disk under data is full"


def test_clients_receive_reason_for_lost_quorum() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    for name in ("n2", "n3"):
        said = dict(three_nodes.engines.pop(name).shutdown_frames(WHY))
        for engine in three_nodes.engines.values():
            engine.peer_frame(said[engine._cluster.node])
    late: list[p.AnyAnswer] = []
    three_nodes.on_client = lambda node, identity, answers: late.extend(answers)
    three_nodes.send_as("n1", b"late", hello())
    three_nodes.told = []
    three_nodes.run(100)
    for told in (three_nodes.told, late):
        beats = [answer for answer in told if isinstance(answer, p.Beat)]
        assert not beats[-1].serving
        assert beats[-1].why.count(WHY) == 2

    three_nodes.start("n2")
    three_nodes.run_until(lambda: p.Beat(True, enabled=NEWEST) in three_nodes.told)
