"""Tests for the dashboard during node failures and with thousands of queues."""

import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from broker.client import Client
from tests.browser.conftest import Open
from tests.browser.pages import hide, settle
from tests.end_to_end.operations import publish
from tests.end_to_end.storage.disks import fill_disk, small
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser

QUEUES = 5000
LIMIT_MS = 100
DRAWN = "new Promise((done) => requestAnimationFrame(() => setTimeout(done)))"


PAGES, SHARE, MEASURED_S = 10, 0.1, 20.0


def test_ten_open_dashboards_use_little_node_cpu(open_page: Open, cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        for number in range(20):
            client.declare_queue(f"usual{number}")
        publish(client, "usual1", 50)
    node = cluster.nodes[0]
    assert node.process is not None
    places = (
        "",
        "#/queues",
        "#/queues/%2F/usual1",
        "#/dead",
        "#/workers",
        "#/cluster",
        "#/failures",
    )
    for number in range(PAGES):
        open_page(places[number % len(places)])
    process = psutil.Process(node.process.pid)

    def used_s() -> float:
        return sum(process.cpu_times()[:2])

    began, used = time.monotonic(), used_s()
    time.sleep(MEASURED_S)
    assert (used_s() - used) / (time.monotonic() - began) < SHARE


def test_cluster_page_shows_lagging_node(open_page: Open, cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("ahead")
        gone = next(n for n in cluster.nodes[1:] if n is not cluster.leader_of_queue("ahead"))
        cluster.kill(gone)
        publish(client, "ahead", 30)
        page = open_page("#/cluster")
        row = page.locator("tbody tr").filter(has_text=gone.id)
        row.get_by_text("disconnected").wait_for()
        row.get_by_title(re.compile(rf"{gone.id} is a follower, [\d,]+ entr")).first.wait_for()
        cluster.restart(gone)
        cluster.wait_ready()
        row.get_by_text("member").wait_for()


def test_cluster_page_follows_rebuild(open_page: Open, cluster: Cluster) -> None:
    page = open_page("#/cluster")
    page.get_by_text("Node failures tolerated now: 1").wait_for()
    for name in ("n2", "n3"):
        cluster.kill(name)
    shutil.rmtree(cluster.node("n3").data_dir)
    cluster.restart("n3")
    page.get_by_text(re.compile("The rebuild of n3 cannot start: .*majority")).wait_for()
    page.get_by_text("Node failures tolerated now: 0").wait_for()
    cluster.restart("n2")
    cluster.wait_ready()
    page.get_by_text("Node failures tolerated now: 1").wait_for()
    page.get_by_role("tab", name="Audit log").click()
    page.locator("tbody tr").filter(has_text="start rebuild").get_by_text("node n3").wait_for()


def test_cluster_page_marks_full_node(chromium: Any, tmp_path: Path) -> None:
    mounted = contextmanager(small)(tmp_path / "n3" / "data", 100 << 20)
    with mounted as disk, Cluster(tmp_path) as cluster, chromium.new_page() as page:
        cluster.wait_ready()
        fill_disk(disk, 8 << 20)
        page.goto(f"{cluster.nodes[0].http_url}/#/cluster")
        page.locator("tbody tr").filter(has_text="n3").get_by_text("standing aside").wait_for()


def test_thousands_of_queues_are_filtered_and_sorted_quickly(
    open_page: Open, cluster: Cluster
) -> None:
    with Client(cluster.url) as client, ThreadPoolExecutor(64) as pool:
        for queue in client.inspect("queues"):  # left over from other tests
            client.delete_queue(queue["name"])
        list(pool.map(client.declare_queue, [f"many{number:04}" for number in range(QUEUES)]))
        publish(client, "many4321", 3)
    page = open_page("#/queues")
    page.get_by_text("50 of 5,000").wait_for()
    hide(page)  # stop polling, so that refreshes are not measured
    first = page.locator("tbody tr").first
    clock = page.context.new_cdp_session(page)
    # Measure the page thread's CPU time, because the machine may be busy with other work.
    clock.send("Performance.enable", {"timeDomain": "threadTicks"})

    def worked_ms() -> float:
        metrics = clock.send("Performance.getMetrics")["metrics"]
        return 1000 * next(each["value"] for each in metrics if each["name"] == "TaskDuration")

    def took_ms(act: str, name: str) -> float:
        began = worked_ms()
        page.evaluate(f"() => {{ {act}; return {DRAWN} }}")
        took = worked_ms() - began
        first.get_by_text(name).wait_for()
        return took

    def filtered_ms(text: str, name: str) -> float:
        write = f"const field = document.querySelector('[data-main]'); field.value = '{text}'"
        return took_ms(f"{write}; field.dispatchEvent(new Event('input', {{bubbles: true}}))", name)

    rounds = [(filtered_ms("many33", "many3300"), filtered_ms("", "many0000")) for _ in range(3)]
    assert max(map(min, zip(*rounds, strict=True))) < LIMIT_MS
    sort = "document.querySelectorAll('th button')[1].click()"
    assert took_ms(sort, "many4321") < LIMIT_MS


def test_dashboard_survives_failure_of_leader_and_of_its_own_node(
    open_page: Open, cluster: Cluster
) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("kept")
        publish(client, "kept", 2)
        leader = cluster.leader_of_queue("kept")
        own = next(node for node in cluster.nodes if node is not leader)
        page = open_page("#/queues/%2F/kept", node=own)
        page.locator("tbody tr").nth(1).wait_for()
        page.evaluate("window.same = true")
        cluster.kill(leader)
        publish(client, "kept", 1)
        page.locator("tbody tr").nth(2).wait_for()
        assert page.evaluate("window.same"), "it needed no reload"

        cluster.restart(leader)
        cluster.wait_ready()
        cluster.kill(own)
        page.get_by_role("alert").get_by_text("This node has been unreachable since").wait_for()
        assert page.locator("tbody tr").count() == 3, "the last data stay"
        page.wait_for_url(lambda url: not url.startswith(own.http_url))
        settle(page)
        assert page.url.endswith("#/queues/%2F/kept")
        page.locator("tbody tr").nth(2).wait_for()
        cluster.restart(own)
        cluster.wait_ready()
