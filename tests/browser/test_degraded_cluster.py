"""Tests that no page or command reports health to any role while a node is down."""

import json
import re

import pytest
from click.testing import CliRunner

from broker.cli import cli
from tests.browser.conftest import sync_api
from tests.end_to_end.http_calls import ADMIN, ask, basic, client_of
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.browser
expect = sync_api.expect

ROLES = ("monitor", "app", "operator")
LIMITED = {f"{role}-shop": {"shop": role} for role in ROLES}
USERS = LIMITED | {f"{role}-all": {"*": role} for role in (*ROLES, "admin")}
DEGRADED = "The cluster is degraded: 1 of 3 nodes is not responding."
AT_RISK = "One more failure will stop the cluster"
ALL_CLEAR = re.compile("healthy|no problems", re.IGNORECASE)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    trust = Authority(tmp_path_factory.mktemp("tls") / "ca").issue("node", "127.0.0.1")
    settings = secured_by(trust) | {"no_proxy": "*"}
    with Cluster(tmp_path_factory.mktemp("cluster"), settings=settings) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            client.declare_queue("private")
            for user, roles in USERS.items():
                client.add_user(user, roles, "right")
        cluster.terminate("n3")
        node = cluster.nodes[0]
        eventually(lambda: AT_RISK in str(ask(node, "/overview", ADMIN)[1]), 30, "the warning")
        cluster.wait_ready()
        yield cluster


def overview_as(open_page, user):
    page = open_page()
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill("right")
    page.keyboard.press("Enter")
    return page.get_by_role("region", name="Health checks")


@pytest.mark.parametrize("user", USERS)
def test_commands_report_the_absent_node(cluster, user):
    url = f"raftmq://{user}:right@{cluster.nodes[0].address}/shop"
    for line in ("top --once", "status", "doctor"):
        result = CliRunner().invoke(cli, [*line.split(), "--url", url])
        assert not ALL_CLEAR.search(result.output)
        if user not in LIMITED:
            assert AT_RISK in result.output
        elif line.startswith("top"):
            assert result.output.count("degraded") == result.output.count(DEGRADED) == 1
        else:
            assert result.exit_code == 1 and "in all virtual hosts" in result.output


@pytest.mark.parametrize("user", LIMITED)
def test_limited_user_gains_no_details(cluster, user):
    node = cluster.nodes[0]
    seen = ask(node, "/overview", basic(user))[1]
    assert [(e["severity"], e["text"]) for e in seen["findings"]] == [("critical", DEGRADED)]
    assert not re.search(r"127\.0\.0|private", json.dumps(seen))
    for path in ("/status", "/cluster/members", "/cluster/nodes"):
        assert ask(node, path, basic(user))[0] == 403


@pytest.mark.parametrize(
    "user", [pytest.param(e, marks=[pytest.mark.long] * (e != "operator-shop")) for e in USERS]
)
def test_overview_reports_the_absent_node(open_page, user):
    health = overview_as(open_page, user)
    expect(health).to_contain_text(DEGRADED if user in LIMITED else AT_RISK)
    expect(health).not_to_contain_text(ALL_CLEAR)
    expect(health.get_by_role("link", name="View cluster")).to_have_count(int(user not in LIMITED))


def test_overview_claims_no_health_after_a_mute_or_without_a_response(cluster, open_page):
    node, mute = cluster.nodes[0], {"check": "RaftMQPeerAway"}
    assert ask(node, "/warnings/mute", ADMIN, "POST", mute | {"duration": "1h"})[0] == 200
    try:
        health = overview_as(open_page, "app-shop")
        expect(health).to_contain_text("no unmuted warnings")
        expect(health.page.get_by_text(DEGRADED)).to_be_visible()
        health.page.route("**/overview", lambda route: route.abort("connectionrefused"))
        expect(health).to_contain_text("current health is unknown", timeout=20_000)
    finally:
        ask(node, "/warnings/unmute", ADMIN, "POST", mute)
