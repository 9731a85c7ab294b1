"""Tests for messages and locks held over HTTP while an admin changes users."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.end_to_end.http_calls import ADMIN, ask, basic, client_of
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, ClusterNode, eventually

pytestmark = pytest.mark.slow

JOBS, LOCK = "/queues/shop/jobs", "/locks/shop/nightly"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterNode]:
    trust = Authority(tmp_path_factory.mktemp("tls") / "ca").issue("node", "127.0.0.1")
    folder = tmp_path_factory.mktemp("cluster")
    with Cluster(folder, nodes=1, settings=secured_by(trust)) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            client.add_user("shop", {"shop": "app"}, "right")
            client.add_user("other", {"shop": "app"}, "right")
        yield cluster.nodes[0]


def done(node: ClusterNode, path: str, body: Any, user: str = "shop", method: str = "POST") -> Any:
    status, answer, _ = ask(node, path, basic(user), method, body)
    assert status == 200, answer
    return answer


def test_user_change_keeps_held_messages_and_locks(node: ClusterNode) -> None:
    """The changes are a password rotation and a new role in another virtual host."""
    done(node, JOBS, {}, method="PUT")
    for body in ("first", "second"):
        done(node, f"{JOBS}/publish", {"body": body})
    for change in (
        {"password": "new", "keep_old": 3600},
        {"grants": {"reports": "monitor"}},
    ):
        (taken,) = done(node, f"{JOBS}/take", {"keep": 600})["messages"]
        token = done(node, f"{LOCK}/acquire", {"ttl": 60})["token"]
        assert ask(node, "/users/shop", ADMIN, "PUT", change)[0] == 200
        done(node, f"{LOCK}/renew", {"token": token})
        done(node, f"{JOBS}/ack", {"receipt": taken["receipt"]})
        done(node, f"{LOCK}/release", {"token": token})
    assert done(node, f"{JOBS}/take", {})["messages"] == []


def test_user_regains_access_when_role_is_restored(node: ClusterNode) -> None:
    """The node ends the user's session in between, so it has to open a new one."""
    assert ask(node, "/locks/shop/none", basic("other"))[0] == 404
    for role, status in ((None, 403), ("app", 404)):
        assert ask(node, "/users/other", ADMIN, "PUT", {"grants": {"shop": role}})[0] == 200
        assert ask(node, "/locks/shop/none", basic("other"))[0] == status


def test_other_user_cannot_release_or_renew_lock(node: ClusterNode) -> None:
    """The token is no protection, because any user who can inspect locks sees it."""
    token = done(node, f"{LOCK}/acquire", {"ttl": 60})["token"]
    seen = ask(node, LOCK, basic("other"))[1]["holders"][0]["token"]
    assert seen == token
    for verb in ("release", "renew"):
        status, answer, _ = ask(node, f"{LOCK}/{verb}", basic("other"), "POST", {"token": seen})
        assert status == 409, answer
    done(node, f"{LOCK}/release", {"token": token})


def test_enabling_security_keeps_held_messages_and_locks(node: ClusterNode) -> None:
    """The client sent its credentials all along, but they were not checked until then."""

    def switch(on: bool) -> None:
        change = {"on": on, "force": True}
        assert ask(node, "/security", ADMIN, "POST", change)[0] == 200

    switch(on=False)
    eventually(lambda: not ask(node, "/me", {})[1].get("security", True), 15.0, "security off")
    done(node, JOBS, {}, method="PUT")
    done(node, f"{JOBS}/publish", {"body": "third"})
    (taken,) = done(node, f"{JOBS}/take", {"keep": 600})["messages"]
    token = done(node, f"{LOCK}/acquire", {"ttl": 60})["token"]
    switch(on=True)
    eventually(lambda: ask(node, "/me", {})[0] == 401, 15.0, "security on")
    done(node, f"{LOCK}/renew", {"token": token})
    done(node, f"{JOBS}/ack", {"receipt": taken["receipt"]})
    done(node, f"{LOCK}/release", {"token": token})
    assert done(node, f"{JOBS}/take", {})["messages"] == []
