"""Tests of nodes that require a login from remote clients while security is off."""

import pytest

from broker import protocol as p
from broker.core.sessions.logins import OWN_KEY
from broker.errors import Code
from broker.wire.access import NODE, DeleteUser, Role, SetUser
from tests.broker.auth_cluster import ADMIN, KEY, SHOP, AuthCluster


@pytest.fixture
def cluster():
    made = AuthCluster(admin=ADMIN, guards_remote=lambda: True)
    assert isinstance(made.login(b"local"), p.Welcome)
    new = SetUser(1, "shop", SHOP, grants={"shop": Role.APP}, new=True)
    assert made.ask(b"local", new) == p.Confirmed((1,))
    assert not made.engines["n1"].secured
    return made


@pytest.mark.parametrize(
    ("login", "reason"),
    [
        ((b"clear",), "requires TLS"),
        ((b"clear", "admin", b"of the admin"), "requires TLS"),
        ((b"sealed",), "requires a user and a password"),
        ((b"sealed", "admin"), "requires a user and a password"),
        ((b"sealed", "admin", b"of the shop"), "the password is wrong"),
        ((b"sealed", NODE, b"of the shop"), "the password is wrong"),
        ((b"sealed", "shop", b"of the shop", "/"), "may not use virtual host"),
    ],
)
def test_invalid_remote_login_is_rejected(cluster, login, reason):
    denied = cluster.login(*login)
    assert denied.code == Code.ACCESS_REFUSED and reason in denied.text
    assert reason in cluster.audit[-1].outcome


def test_remote_client_has_only_its_role_until_its_user_is_deleted(cluster):
    assert isinstance(cluster.login(b"sealed", "shop", b"of the shop", "shop"), p.Welcome)
    assert cluster.ask(b"sealed", DeleteUser(1, "admin")).code == Code.ACCESS_REFUSED
    sessions = cluster.ask(b"sealed", p.Inspect(2, "sessions")).value
    assert [each["vhost"] for each in sessions] == ["shop"]
    assert cluster.ask(b"local", DeleteUser(2, "shop")) == p.Confirmed((2,))
    assert any(isinstance(each, p.Denied) for each in cluster.heard[b"sealed"])


@pytest.mark.parametrize(("user", "response"), [("shop", p.RefusedAnswer), (NODE, p.Replied)])
def test_http_session_is_limited_only_if_it_has_a_user(cluster, user, response):
    hello = p.Hello(p.VERSION, 0, b"t" * 16, "shop", user, {OWN_KEY: KEY}, 0, {})
    assert isinstance(cluster.ask(b"clear", hello), p.Welcome)
    assert isinstance(cluster.ask(b"clear", p.Inspect(1, "users")), response)


@pytest.mark.parametrize(
    "change", [DeleteUser(1, "admin"), SetUser(1, "admin", None, grants={"*": Role.APP})]
)
def test_remote_client_cannot_remove_the_only_admin(cluster, change):
    assert isinstance(cluster.login(b"sealed", "admin", b"of the admin"), p.Welcome)
    assert "is the only admin" in cluster.ask(b"sealed", change).text
