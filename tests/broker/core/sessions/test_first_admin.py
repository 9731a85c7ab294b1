"""Tests for a new cluster's first user and for enabling security at bootstrap."""

import pytest

from broker import protocol as p
from broker.core.sessions.first_admin import START_MS, FirstAdmin
from broker.core.sessions.logins import ClientAuth
from broker.wire.access import NODE
from tests.broker.auth_cluster import ADMIN, AuthCluster
from tests.broker.three_nodes import NODES, ThreeNodes

WITH_PASSWORD = ClientAuth(admin=ADMIN, is_safe=True, founds=True)
TICKS = 100


def secured(three_nodes: ThreeNodes) -> bool:
    (is_on,) = {engine.secured for engine in three_nodes.engines.values()}
    return is_on


@pytest.mark.parametrize("node", NODES)
def test_new_cluster_is_secured_whichever_node_has_password(node: str) -> None:
    three_nodes = ThreeNodes(doors={node: WITH_PASSWORD})
    three_nodes.run_until(lambda: secured(three_nodes))
    assert three_nodes.engines["n1"].user("admin") is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("user", "age_ms", "is_on"),
    [("", 1000, True), ("", 2 * START_MS, False), (NODE, 2 * START_MS, True)],
    ids=["new client", "client", "dashboard request"],
)
def test_late_node_with_password_does_not_lock_out_established_clients(
    user: str, age_ms: int, is_on: bool
) -> None:
    warnings: list[str] = []
    door = WITH_PASSWORD._replace(warn=warnings.append)
    three_nodes = ThreeNodes(doors={"n3": door}, without=["n3"])
    three_nodes.on_client = lambda node, identity, answers: None
    three_nodes.send_as(
        "n1", b"till", p.Hello(p.VERSION, 0, b"till-7".ljust(16), "/", user, {}, 0, {})
    )
    three_nodes.run(age_ms // three_nodes.configs["n1"].tick_ms)
    three_nodes.start("n3")
    three_nodes.run_until(lambda: three_nodes.engines["n1"].user("admin") is not None)
    three_nodes.run(TICKS)
    assert secured(three_nodes) == is_on
    assert [text.partition(":")[0] for text in warnings] == [
        "created the first user, 'admin', but security is off"
    ] * (not is_on)


def test_existing_cluster_gets_admin_user_without_enabling_security() -> None:
    three_nodes = ThreeNodes(doors={"n2": WITH_PASSWORD._replace(founds=False)})
    three_nodes.run_until(lambda: three_nodes.engines["n1"].user("admin") is not None)
    three_nodes.run(TICKS)
    assert not secured(three_nodes)


def test_login_before_first_user_is_not_taken_for_anonymous(monkeypatch) -> None:
    with monkeypatch.context() as delayed:
        delayed.setattr(FirstAdmin, "_create_admin", lambda *_, **__: None)
        cluster = AuthCluster(admin=ADMIN, app=ADMIN, is_safe=True, founds=True)
        assert "try again" in cluster.login(b"early", "app", b"of the admin").text
    cluster.run(TICKS)
    assert secured(cluster)
    assert isinstance(cluster.login(b"again", "app", b"of the admin"), p.Welcome)
