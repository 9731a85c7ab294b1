"""Tests for the dashboard with security enabled, where buttons depend on the user's role."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from broker.wire.task_ends import EndState, TaskEnd
from tests.browser.conftest import Open
from tests.browser.pages import confirm
from tests.browser.shop import Shop
from tests.end_to_end.http_calls import client_of
from tests.end_to_end.operations import TASK, publish
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    trust = Authority(tmp_path_factory.mktemp("tls") / "ca").issue("node", "127.0.0.1")
    with Cluster(tmp_path_factory.mktemp("cluster"), settings=secured_by(trust)) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            client.add_user("looker", {"*": "monitor"}, "right")
            client.add_user("worker", {"*": "app"}, "right")
            client.declare_queue("private")
            publish(client, "private", 2)
        yield cluster


def log_in(page: Any, user: str, password: str) -> None:
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill(password)
    page.keyboard.press("Enter")


def test_monitor_role_sees_no_buttons_or_messages(open_page: Open) -> None:
    page = open_page("#/queues/%2F/private")
    page.get_by_label("User").fill("looker")
    page.get_by_label("Password").fill("wrong")
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("alert").wait_for()
    page.get_by_label("Password").fill("right")
    page.keyboard.press("Enter")
    page.get_by_text("requires the app role").wait_for()
    assert page.get_by_text(TASK).count() == 0
    assert page.locator("main button:not([role=tab], [aria-pressed])").all_inner_texts() == []
    by_hand = """fetch("queues/%2F/private/purge", {
        method: "POST", headers: {"Content-Type": "application/json"}, body: "{}",
    }).then((answer) => answer.status)"""
    page.remove_listener("console", page.listener)  # the browser logs the expected 403
    assert page.evaluate(by_hand) == 403
    page.on("console", page.listener)

    page.get_by_role("button", name="Log out").click()
    log_in(page, "worker", "right")
    page.get_by_role("link", name=TASK).first.wait_for()
    page.get_by_role("button", name="Delete all…").wait_for()


def test_monitor_role_sees_statistics_deploys_and_workers_but_no_runs(
    open_page: Open, cluster: Cluster, tmp_path: Path
) -> None:
    url = f"raftmq://admin:{PASSWORD}@{cluster.nodes[0].address}/shop"
    with Shop(url, tmp_path) as shop, shop.worker() as worker:
        worker.wait_ready()
        shop.client.add_user("guest", {"shop": "monitor"}, "right")
        shop.client.tasks.mark_deploy("3f2a1c")
        shop.run(*[("shop.orders.pay", "top secret")] * 6)
    page = open_page()
    log_in(page, "guest", "right")
    for place, text in (
        ("#/", re.compile(r"shop\.orders\.pay .* has been failing .*runs\): \w+\.$")),
        ("#/", "3f2a1c"),
        ("#/failures", "6 (100%)"),
        ("#/tasks?name=shop.orders.pay", "Runs per minute"),
        ("#/workers", "shut down"),
        ("#/locks", "requires the app role"),
        ("#/tasks", "requires the app role"),
        ("#/schedule", "Viewing the schedule requires the app role"),
        ("#/tasks?id=any", "requires the app role"),
    ):
        page.get_by_role("button", name="Log out").wait_for()
        page.evaluate("(place) => { location.hash = place }", place)
        page.get_by_text(text).locator("visible=true").first.wait_for()
        assert page.locator(".fault").all_inner_texts() == [], place
        assert page.get_by_text(re.compile("View example|Retry.*…|top secret")).count() == 0, place


def test_workflow_picture_requires_app_role(open_page: Open, cluster: Cluster) -> None:
    with client_of(cluster) as client:
        step = TaskEnd("shop.pay", "step", EndState.FAILURE, sent_ms=1, parent_id="root")
        client.tasks.record("private", step)
    page = open_page("#/tasks?id=step&vhost=/")
    log_in(page, "worker", "right")
    page.get_by_role("button", name="Retry failed steps…").wait_for()
    page.get_by_role("button", name="Log out").click()
    log_in(page, "looker", "right")
    page.get_by_text("requires the app role").wait_for()
    assert page.get_by_role("region", name="Workflow").count() == 0
    page.remove_listener("console", page.listener)  # the browser logs the expected 403
    assert page.evaluate("fetch('tasks/step/stages').then((answer) => answer.status)") == 403


def test_admin_can_manage_users_and_read_audit_log(open_page: Open, cluster: Cluster) -> None:
    page = open_page("#/cluster?tab=users")
    log_in(page, "admin", PASSWORD)
    page.get_by_role("button", name="Add a user…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name", exact=True).fill("<i>new</i>")
    dialog.get_by_label("Password").fill("a-first-secret")
    dialog.get_by_label("Virtual host").first.fill("shop")
    dialog.get_by_label("Role").first.select_option("operator")
    confirm(page, "Add user")
    row = page.locator("tbody tr").filter(has_text="<i>new</i>")
    row.get_by_text("operator in shop").wait_for()
    row.get_by_role("button", name="Edit…").click()
    dialog.get_by_label("New password").fill("a-second-secret")
    dialog.get_by_label("Role").first.select_option("none")
    dialog.get_by_label("Virtual host").nth(1).fill("*")
    dialog.get_by_label("Role").nth(1).select_option("monitor")
    confirm(page, "Update user")
    row.get_by_text("monitor in all virtual hosts").wait_for()
    assert row.get_by_text("shop").count() == 0

    page.get_by_role("tab", name="Audit log").click()
    page.get_by_role("cell", name="set user").nth(1).wait_for()
    assert "secret" not in page.content()
    page.get_by_role("button", name="Log out").click()
    log_in(page, "<i>new</i>", "a-second-secret")
    page.get_by_role("tab", name="Limits").wait_for()
    assert page.get_by_role("tab", name="Users").count() == 0, "it is for admins"
    page.get_by_role("button", name="Log out").click()

    log_in(page, "admin", PASSWORD)
    page.get_by_role("tab", name="Users").click()
    row.get_by_role("button", name="Delete…").click()
    confirm(page, "Delete user", "<i>new</i>")
    row.wait_for(state="detached")


def test_enabling_security_lists_clients_that_would_be_locked_out(
    open_page: Open, cluster: Cluster
) -> None:
    page = open_page("#/cluster?tab=users")
    log_in(page, "admin", PASSWORD)
    page.get_by_role("button", name="Turn security off…").click()
    confirm(page, "Turn off")
    page.get_by_text("Security is off.", exact=True).wait_for()
    with Client(cluster.url, name="old program") as client:
        client.declare_queue("private", passive=True)
        page.get_by_role("button", name="Turn security on…").click()
        page.get_by_role("dialog").get_by_text("old program").wait_for()
        confirm(page, "Cancel")
        page.get_by_role("dialog").wait_for(state="detached")
    page.context.clear_cookies()
    page.get_by_role("button", name="Turn security on…").click()
    page.get_by_role("dialog").get_by_text("All clients and nodes are ready.").wait_for()
    confirm(page, "Turn on")
    page.get_by_role("heading", name="Log in").wait_for()
