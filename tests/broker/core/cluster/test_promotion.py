"""Tests for nodes that are promoted as soon as they have caught up."""

from broker.core.cluster.members.changes import OK
from broker.core.cluster.members.promotion import why_not_promoted
from broker.core.sessions.logins import ClientAuth
from broker.errors import Code
from tests.broker.core.cluster.membership import ask, is_settled, settled, start_new
from tests.broker.three_nodes import NODES


def test_node_is_promoted_by_a_later_leader():
    audited = []
    nodes = settled(doors=dict.fromkeys(NODES, ClientAuth(audit=audited.append)))
    view = nodes.engines["n2"]._cluster
    assert "promoted automatically" in ask(nodes, "add", "n4", 4, promote=True)[1]
    nodes.run_until(
        lambda: "n4 cannot be reached" in why_not_promoted(view, view.members.get("n4"))
    )
    del nodes.engines["n1"]
    start_new(nodes, "n4", 4)
    nodes.run_until(lambda: "n4" in view.placement.member_names() and is_settled(nodes))
    assert [(each.did, each.what) for each in audited] == [("promote node", {"node": "n4"})]
    assert ask(nodes, "add", "n4", 4, promote=True)[0] == OK


def test_node_added_without_the_flag_is_not_promoted():
    nodes = settled()
    view = nodes.engines["n2"]._cluster
    ask(nodes, "add", "n4", 4)
    start_new(nodes, "n4", 4)
    nodes.run_until(lambda: not why_not_promoted(view, view.members.get("n4")))
    nodes.run(20)
    code, text = ask(nodes, "add", "n4", 4, promote=True)
    assert code == Code.PRECONDITION_FAILED
    assert "raftmq cluster promote n4" in text


def test_removed_name_can_be_added_again_with_the_flag():
    nodes = settled()
    for kind in ("add", "remove"):
        assert ask(nodes, kind, "n4", 4)[0] == OK
        nodes.run_until(lambda: is_settled(nodes))
    assert ask(nodes, "add", "n4", 4, promote=True)[0] == OK
    assert nodes.engines["n1"]._cluster.members.get("n4").promotes
