"""Tests that idle clients add no work to loop iterations that serve other clients."""

from collections.abc import ValuesView
from typing import Any

from broker import protocol as p
from tests.broker.three_nodes import CLIENT, ThreeNodes, hello

IDLE = 20


class LookupOnlyDict(dict[int, Any]):
    """Session mapping that allows lookups but fails if its values are iterated."""

    def values(self) -> ValuesView[Any]:
        raise AssertionError("a turn looks at all clients")


def test_loop_iteration_visits_only_clients_with_pending_responses() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    told: list[tuple[bytes, list[p.AnyAnswer]]] = []
    three_nodes.on_client = lambda node, identity, answers: told.append((identity, answers))
    for number in range(IDLE):
        three_nodes.send_as(
            "n1", b"%d" % number, p.Hello(1, 0, b"%16d" % number, "/", "", {}, 0, {})
        )
    three_nodes.run(1)
    assert [identity for identity, _ in told] == [b"%d" % number for number in range(IDLE)]

    sessions = three_nodes.engines["n1"]._clients.sessions
    sessions.by_session = LookupOnlyDict(sessions.by_session)
    told.clear()
    answers = three_nodes.send(p.Publish(2, "", "q", False, 0, None, b"x"))
    assert (answers, told) == ([p.Confirmed((2,))], [])


def test_responses_are_sent_once_and_only_to_connected_client() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    sessions = three_nodes.engines["n1"]._clients.sessions
    (local,) = sessions.by_session.values()
    local.respond(p.Confirmed((1,)))
    assert local.link is not None
    sessions.drop_link(local.link, three_nodes.now_ms)
    assert three_nodes.engines["n1"].client_frames() == []
    (welcome,) = [each for each in three_nodes.send(hello()) if isinstance(each, p.Welcome)]
    assert welcome.session == local.caller.session
    local.respond(p.Replied(2, "a"))
    local.respond(p.Confirmed((3,)))
    ((_, frame),) = three_nodes.engines["n1"].client_frames()
    assert p.decode_answers(frame) == [p.Replied(2, "a"), p.Confirmed((3,))]
    sessions.drop_session(local.caller.session)
    local.respond(p.Confirmed((4,)))
    assert three_nodes.engines["n1"].client_frames() == []


def test_unresumed_sessions_end_after_node_crash_or_restart() -> None:
    three_nodes = ThreeNodes(grace_ms=1000)
    for node in ("n1", "n2", "n3"):
        three_nodes.send_as(node, CLIENT, p.Hello(1, 0, node.encode() * 8, "/", "", {}, 0, {}))
    three_nodes.run(1)
    registry = three_nodes.engines["n2"]._cluster.registry
    assert [record.node for record in registry] == ["n1", "n2", "n3"]

    three_nodes.engines.pop("n1")
    three_nodes.start("n3")
    three_nodes.run(15)  # Both sessions are still within their grace period.
    assert len(registry) == 3
    three_nodes.run_until(lambda: [record.node for record in registry] == ["n2"])
    three_nodes.run(100)
    assert len(registry) == 1
