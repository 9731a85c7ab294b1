"""Tests for what each role may see and do through the HTTP API of a secured cluster."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner

from broker.actions.tasks.new_task import NewTask, build_task_message
from broker.cli import cli, http_client
from broker.protocol import headers_of
from broker.security.tls import TlsFiles
from broker.tasks.model.headers import build_run_record
from broker.wire.task_ends import EndState, encode_end
from tests.end_to_end.http_calls import ADMIN, WAIT_S, ask, basic, client_of
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually

SECRET = "only the application may see this"
USERS = {
    "looker": {"shop": "monitor"},
    "shop": {"shop": "app"},
    "keeper": {"shop": "operator"},
    "prometheus": {"*": "monitor"},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    trust = Authority(tmp_path_factory.mktemp("tls") / "ca").issue("node", "127.0.0.1", "localhost")
    with Cluster(tmp_path_factory.mktemp("cluster"), settings=secured_by(trust)) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            for name, grants in USERS.items():
                client.add_user(name, grants, "right")
            client.declare_queue("private")
        with client_of(cluster, "shop") as client:
            client.declare_queue("pay")
            client.publish(SECRET.encode(), "", "pay")
            client.lock("door", ttl=60.0).acquire()
            client.cache("prices").put("tea", 1)
            yield cluster


PATHS = {
    "/": "",
    "/me": "",
    "/status": "prometheus",
    "/metrics": "prometheus",
    "/cluster/members": "prometheus",
    "/cluster/limits": "prometheus",
    "/queues": "",
    "/queues/shop/pay": "looker shop keeper prometheus",
    "/queues/shop/pay/messages": "shop keeper",
    "/tasks/a?vhost=shop": "looker shop keeper prometheus",
    "/tasks?vhost=shop&state=queued": "shop keeper",
    "/tasks?vhost=shop&limit=0&text=a": "shop keeper",
    "/task-counts?vhost=shop": "looker shop keeper prometheus",
    "/history?vhost=shop": "shop keeper",
    "/history/failures?vhost=shop": "shop keeper",
    "/history/numbers?vhost=shop": "looker shop keeper prometheus",
    "/history/size?vhost=shop": "looker shop keeper prometheus",
    "/workers/gone?vhost=shop": "looker shop keeper prometheus",
    "/deploys?vhost=shop": "looker shop keeper prometheus",
    "POST /deploys": "shop keeper",
    "POST /history/again": "shop keeper",
    "PUT /history/limits": "",
    "/locks?vhost=shop": "looker shop keeper prometheus",
    "/locks/waits?vhost=shop": "looker shop keeper prometheus",
    "/locks/deadlocks?vhost=shop": "looker shop keeper prometheus",
    "/locks/shop/door": "looker shop keeper prometheus",
    "/caches?vhost=shop": "looker shop keeper prometheus",
    "/caches/shop/prices": "looker shop keeper prometheus",
    "/caches/shop/prices/keys/tea": "shop keeper",
    "/overview": "",
    "/sessions": "",
    "/exchanges": "",
    "/bindings": "",
    "/policies": "",
    "/dead?vhost=shop": "looker shop keeper prometheus",
    "/scheduled?vhost=shop": "looker shop keeper prometheus",
    "/queues/shop/pay/groups": "looker shop keeper prometheus",
    "PUT /queues/shop/more": "shop keeper",
    "POST /queues/shop/more/publish": "shop keeper",
    "POST /queues/shop/more/take": "shop keeper",
    "POST /tasks": "shop keeper",
    "POST /locks/shop/gate/acquire": "shop keeper",
    "PUT /caches/shop/prices/values/tea": "shop keeper",
    "/caches/shop/prices/values/tea": "shop keeper",
    "PUT /policies/shop/short": "keeper",
    "DELETE /policies/shop/short": "keeper",
    "DELETE /queues/shop/more": "keeper",
    "POST /queues/shop/pay/purge": "shop keeper",
    "POST /cluster/limits": "",
    "/cluster/nodes": "prometheus",
    "/users": "admin-only",
    "DELETE /caches/shop/prices": "shop keeper",
    "DELETE /locks/shop/door": "keeper",
}
"""The users besides the admin that may use each path.

"" means all users for a GET and only the admin otherwise. "admin-only" means only the admin.
"""

BODIES = {
    "POST /deploys": {"vhost": "shop", "name": "v1"},
    "POST /history/again": {"vhost": "shop", "since": "deploy"},
    "PUT /history/limits": {"keep": "7d"},
    "POST /queues/shop/pay/purge": {"dry_run": True},
    "POST /tasks": {"vhost": "shop", "queue": "more", "task": "a"},
    "POST /locks/shop/gate/acquire": {"mode": "shared"},
    "PUT /caches/shop/prices/values/tea": {"value": 1},
    "PUT /policies/shop/short": {"pattern": "^none$", "settings": {"max-length": 5}},
}


@pytest.mark.slow
def test_monitor_role_cannot_see_task_results(cluster: Cluster) -> None:
    with client_of(cluster, "shop") as client:
        client.results.put("celery-task-meta-7", b'{"status": "SUCCESS", "result": 5}')
    seen = {name: ask(cluster.nodes[0], "/tasks/7?vhost=shop", basic(name))[1] for name in USERS}
    assert (seen["shop"]["state"], seen["shop"]["result"]["result"]) == ("SUCCESS", 5)
    assert (seen["looker"]["state"], seen["looker"]["result"]) == ("UNKNOWN", None)


def test_app_role_sees_state_of_workflow_and_monitor_role_does_not(cluster: Cluster) -> None:
    with client_of(cluster, "shop") as client:
        client.declare_queue("members")
        _, content, how = build_task_message(NewTask("pay", [SECRET]), "test")
        content.headers |= {"group": "batch", "group_index": 0}
        client.publish(content, "", "members", options=how)
        path = "/tasks/batch?vhost=shop"
        seen = {name: ask(cluster.nodes[0], path, basic(name))[1] for name in ("shop", "looker")}
        client.delete_queue("members")
    assert (seen["shop"]["state"], seen["shop"]["progress"]["total"]) == ("QUEUED", 1)
    assert seen["looker"]["state"] == "UNKNOWN" and SECRET not in str(seen)


def test_monitor_role_cannot_see_task_arguments(cluster: Cluster) -> None:
    with client_of(cluster, "shop") as client:
        client.declare_queue("fails")
        for id in ("failed", "waiting"):
            _, content, how = build_task_message(NewTask("pay", [SECRET], task_id=id), "test")
            client.publish(content, "", "fails", options=how)
        channel = client.channel()
        channel.set_prefetch(1)
        channel.consume("fails")
        taken = client.next_event(WAIT_S)
        taken.end = encode_end(
            build_run_record(headers_of(taken.message.payload), EndState.FAILURE, 1)
        )
        taken.ack()
        channel.close()
        eventually(lambda: client.tasks.history().runs, WAIT_S, "the failed run")
    for id in ("failed", "waiting"):
        for user, sees in (("shop", True), ("looker", False)):
            status, seen, _ = ask(cluster.nodes[0], f"/tasks/{id}?vhost=shop", basic(user))
            assert (status, SECRET in json.dumps(seen)) == (200, sees)
    with client_of(cluster, "shop") as client:
        client.delete_queue("fails")


def test_monitor_role_sees_message_counts_but_no_arguments(cluster: Cluster) -> None:
    node = cluster.nodes[2]
    with client_of(cluster, "shop") as client:
        client.declare_queue("later")
        wish = NewTask("mail", [SECRET], queue="later", quiet=3600, unique="mail")
        for _ in range(2):  # several calls also have `newest_arguments`
            _, content, how = build_task_message(wish, "test")
            client.publish(content, "", "later", options=how)
    for name in ("looker", "shop"):
        _, groups, _ = ask(node, "/queues/shop/later/groups?state=scheduled", basic(name))
        _, scheduled, _ = ask(node, "/scheduled?vhost=shop", basic(name))
        assert [(each["task"], each["count"]) for each in groups["groups"]] == [("mail", 1)]
        assert [each["task"] for each in scheduled["messages"]] == ["mail"]
        assert (SECRET in str(scheduled)) == (name == "shop")
        assert ask(node, "/dead?vhost=shop", basic(name))[1]["groups"] == []
    with client_of(cluster, "shop") as client:
        client.delete_queue("later")


@pytest.mark.slow
def test_each_role_can_use_exactly_its_permitted_paths(cluster: Cluster) -> None:
    """The engine must not reject a user that the HTTP route admits."""
    node = cluster.nodes[1]
    for words, allowed in PATHS.items():
        method, _, path = words.rpartition(" ")
        method = method or "GET"
        names = set(allowed.split()) or (set(USERS) if method == "GET" else set())
        for name in USERS:
            if words == "DELETE /queues/shop/more" and name == "shop":
                continue  # allowed, but it would delete the queue too early
            status, said, _ = ask(node, path, basic(name), method, BODIES.get(words))
            expected = 200 if name in names else 403
            assert status == expected, (name, words, said)
            assert SECRET not in str(said) or name in ("shop", "keeper")
        assert ask(node, path, {}, method)[0] == 401
        if method == "GET":
            assert ask(node, path, ADMIN)[0] in (200, 404), words


@pytest.mark.slow
def test_warning_names_only_the_lost_tasks_of_a_users_virtual_hosts(cluster: Cluster) -> None:
    def warnings(name: str) -> str:
        return str(ask(cluster.nodes[0], "/overview", basic(name))[1]["findings"])

    with client_of(cluster) as client, client_of(cluster, "shop") as shop:
        for each, task in ((client, "payroll"), (shop, "checkout")):
            each.declare_queue("celery.lost")
            each.publish(build_task_message(NewTask(task, [SECRET]), "test")[1], "", "celery.lost")
        try:
            eventually(lambda: "payroll" in warnings("prometheus"), WAIT_S, "the other warning")
            eventually(lambda: "checkout" in warnings("looker"), WAIT_S, "the own warning")
            assert "payroll" not in warnings("looker")
            assert SECRET not in warnings("looker")
        finally:
            client.delete_queue("celery.lost")
            shop.delete_queue("celery.lost")


def test_queue_list_is_filtered_by_user_permissions(cluster: Cluster) -> None:
    def queues(name: str) -> set[str]:
        status, listed, _ = ask(cluster.nodes[0], "/queues", basic(name))
        assert status == 200
        return {queue["name"] for queue in listed}

    assert queues("looker") == queues("shop") == {"pay"}
    assert queues("prometheus") >= {"pay", "private"}


@pytest.mark.slow
def test_logout_ends_login_on_all_nodes(cluster: Cluster) -> None:
    n1, n2, _ = cluster.nodes
    sent = {"user": "keeper", "password": "right"}
    ended, other = ({"Cookie": ask(n1, "/login", {}, "POST", sent)[2]} for _ in range(2))
    assert ask(n2, "/logout", ended, "POST")[:2] == (200, {"done": True})
    assert ask(n2, "/me", ended)[0] == 401
    for node in cluster.nodes:
        eventually(lambda node=node: ask(node, "/me", ended)[0] == 401, 20, "401")
        assert ask(node, "/me", other)[0] == 200


@pytest.mark.slow
def test_login_cookie_works_on_all_nodes_until_password_changes(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.nodes
    status, said, cookie = ask(n1, "/login", {}, "POST", {"user": "shop", "password": "right"})
    assert (status, said["roles"]) == (200, {"shop": "app"})
    assert ask(n1, "/login", {}, "POST", {"user": "shop", "password": "wrong"})[::2] == (401, "")
    for node in cluster.nodes:
        assert ask(node, "/queues/shop/pay/messages", {"Cookie": cookie})[0] == 200
    with client_of(cluster) as client:
        client.set_user("shop", password="another")
    for node in (n2, n3):
        eventually(lambda node=node: ask(node, "/me", {"Cookie": cookie})[0] == 401, 20, "401")
    assert ask(n3, "/queues/shop/pay/messages", basic("shop", "another"))[0] == 200
    assert ask(n3, "/me", basic("shop"))[0] == 401


def test_check_stop_accepts_cluster_secret_instead_of_login(cluster: Cluster) -> None:
    """A pre-stop hook relies on this, because the admin password may have changed."""
    url = f"raftmq://{cluster.nodes[0].address}"
    words = ["cluster", "check-stop", "n1", "--wait", "30s", "--url", url]
    secret = secured_by(TlsFiles("", "", ""))["RAFTMQ_CLUSTER_SECRET"]
    for said, code in ((secret, 0), ("another secret of nodes", 1), ("", 1)):
        none = dict.fromkeys(("RAFTMQ_USER", "RAFTMQ_PASSWORD", "RAFTMQ_PASSWORD_FILE"))
        env = {"RAFTMQ_CLUSTER_SECRET": said, **none}
        result = CliRunner(env=env).invoke(cli, words)
        assert result.exit_code == code, result.output


def test_cluster_secret_reaches_nodes_missing_from_environment(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The environment lists n1 as localhost, and n1 reports its peers as 127.0.0.1."""
    monkeypatch.setattr(http_client, "is_local_host", lambda host: False)
    env = dict.fromkeys(("RAFTMQ_USER", "RAFTMQ_PASSWORD", "RAFTMQ_PASSWORD_FILE")) | {
        "RAFTMQ_CLUSTER_SECRET": cluster.settings["RAFTMQ_CLUSTER_SECRET"],
        "RAFTMQ_CA": cluster.settings["RAFTMQ_TLS_CA"],
        "RAFTMQ_JOIN": "localhost:7651",
    }
    url = f"raftmqs://{cluster.nodes[0].address.replace('127.0.0.1', 'localhost')}"

    def run(*words: str) -> str:
        monkeypatch.setattr(http_client, "_reported_hosts", set())
        return CliRunner(env=env).invoke(cli, ["cluster", *words, "--url", url]).output

    assert "yes, n1 can stop" in run("check-stop", "n1", "--wait", "10s")
    assert run("log-level").split()[3:] == ["n1", "info", "n2", "info", "n3", "info"]

    # Without the cookie, the peers reject the request, which differs from not responding.
    monkeypatch.setattr(http_client, "_record_node_hosts", lambda content: None)
    assert "n2 could not be checked (" in run("check-stop", "n1")
    assert "no response" not in run("log-level")


@pytest.mark.slow
def test_admin_manages_users_without_leaking_passwords(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    told = []

    def change(method: str, path: str, body: Any = None) -> int:
        status, said, _ = ask(node, path, ADMIN, method, body)
        told.append(said)
        return status

    new = {"name": "new", "password": "first-secret", "grants": {"shop": "app"}}
    assert change("POST", "/users", new) == 200
    assert change("POST", "/users", new) == 409
    assert change("POST", "/users", new | {"password": ["first-secret"]}) == 400
    assert change("PUT", "/users/new", {"password": "second\nsecret"}) == 400
    wish = {"password": "second-secret", "grants": {"shop": None, "*": "monitor"}}
    assert change("PUT", "/users/new", wish) == 200
    assert ask(node, "/me", basic("new", "first-secret"))[0] == 401
    assert ask(node, "/me", basic("new", "second-secret"))[1]["roles"] == {"*": "monitor"}
    assert change("DELETE", "/users/admin") == 409, "he is the only admin"
    assert change("DELETE", "/users/new") == 200
    assert change("DELETE", "/users/new") == 404
    assert change("GET", "/users") == change("GET", "/audit") == 200
    assert [each["did"] for each in told[-1][:3]] == ["delete user", "delete user", "delete user"]
    assert {each["user"] for each in told[-1][:3]} == {"admin"}
    logs = "".join(each.log() for each in cluster.nodes)
    assert "secret" not in str(told) + logs
