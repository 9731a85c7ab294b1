"""Tests for the audit log, which records the user and outcome of each change."""

import pytest

from broker import protocol as p
from broker.wire.access import DeleteUser, Role, SetUser
from tests.broker.auth_cluster import SHOP, secured_cluster


def last(party) -> tuple:
    record = party.audit[-1]
    return record.node, record.user, record.address, record.did, record.what, record.outcome


@pytest.mark.slow
def test_administrative_operation_is_audited_with_outcome() -> None:
    party = secured_cluster()
    assert last(party) == (
        "n1",
        "admin",
        "127.0.0.1",
        "set user",
        {"vhost": "/", "name": "shop", "password": "changed", "keep_ms": 0}
        | {"grants": {"shop": "app"}, "new": True},
        "done",
    )
    assert SHOP.digest.hex() not in str(party.audit)
    party.login(b"a", "shop", b"of the shop", "shop", node="n3")
    party.ask(b"a", DeleteUser(1, "admin"), node="n3")
    node, user, _, did, what, outcome = last(party)
    assert (node, user, did, what) == (
        "n3",
        "shop",
        "delete user",
        {"vhost": "shop", "name": "admin"},
    )
    assert outcome.startswith("refused: 403 DeleteUser requires the admin role")


def test_routine_application_operations_are_not_audited() -> None:
    party = secured_cluster()
    party.login(b"a", "shop", b"of the shop", "shop")
    party.ask(b"a", p.DeclareQueue(1, "pay"))
    for seq in range(2, 5):
        party.ask(b"a", p.Publish(seq, "", "pay", False, 0, None, b"..."))
    before = len(party.audit)
    assert party.ask(b"a", p.PurgeQueue(5, "pay")).value == 3
    assert len(party.audit) == before + 1
    assert last(party)[3:] == ("purge queue", {"vhost": "shop", "name": "pay"}, "done: 3")


def test_failed_logins_are_audited_with_rate_limit() -> None:
    party = secured_cluster()
    party.login(b"a", "shop", b"a wrong one")
    assert last(party)[1:4] == ("shop", "127.0.0.1", "log in")
    assert "a wrong one" not in str(party.audit)
    party.run(25)
    before = len(party.audit)
    for number in range(50):
        party.heard[b"%d" % number] = []
        said = p.Hello(p.VERSION, 0, b"%016d" % number, "/", "unknown", {}, 0, {})
        party.send_as("n1", b"%d" % number, said)
    party.run(2)
    assert len(party.audit) == before + 20


def test_operation_of_disconnected_client_is_audited() -> None:
    party = secured_cluster()
    new = SetUser(2, "other", SHOP, grants={"*": Role.APP}, new=True)
    party.send_as("n1", b"admin", new)
    party.lose("n1", b"admin")
    party.run(30)
    assert (last(party)[3], last(party)[5][:12]) == ("set user", "not answered")
