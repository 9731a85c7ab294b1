"""Tests for the output of `raftmq security status`."""

import msgspec

from broker.cli.commands.security import describe
from broker.wire.access import SecurityView

WHY = "it does not log in: give it a user"


def test_security_view_groups_clients_by_reason() -> None:
    sessions = [
        {"id": id, "node": "n1", "client": {"pid": str(id)}, "user": "", "vhost": "/", "why": why}
        for id, why in ((1, WHY), (2, "another"), (3, WHY))
    ]
    seen = msgspec.convert({"on": False, "nodes": {}, "sessions": sessions}, SecurityView)
    text = describe(seen)
    assert text.count(WHY) == 1
    assert f"2 clients: {WHY}\nSESSION" in text
    assert "1 client: another\n" in text


def test_security_view_names_nodes_that_stay_open() -> None:
    text = describe(
        SecurityView(on=False, nodes={"n1": [], "n2": [], "n3": None}, required_by=["n2"])
    )
    assert "remote clients of n2 must log in" in text
    assert "anyone who can reach n1 has full access" in text
