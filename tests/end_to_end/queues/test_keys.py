"""Tests for inspecting and configuring fairness keys by CLI, HTTP and metrics."""

import json
import urllib.error
import urllib.request
from typing import Any

import pytest

from broker.client import Client, Content, Delivery
from tests.end_to_end.queries import raftmq, read
from tests.end_to_end.queues.tenants import fill
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

ODD = 'a/b "c"\x1b[31m\n<i>'


def send(cluster: Cluster, method: str, path: str, **body: Any) -> int:
    request = urllib.request.Request(
        cluster.nodes[0].http_url + path,
        json.dumps(body).encode(),
        {"Content-Type": "application/json"},
        method=method,
    )
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code


def test_cli_shows_and_configures_fairness_keys(calm_cluster: Cluster) -> None:
    def run_cli(*words: object, code: int = 0) -> str:
        return str(raftmq(calm_cluster, *words, text=True, code=code))

    with Client(calm_cluster.url) as client:
        fill(client, "mail", {"customer-17": 920, "customer-4": 70, None: 8, ODD: 2})
        run_cli("policy", "set", "mail", "^mail$", "running-per-key=3", "rate-per-key=60/m")
        said = run_cli("key", "set", "mail", "customer-17", "--weight", 3, "--running", 10)
        assert said == "updated key 'customer-17' in queue 'mail': weight=3, running=10\n"
        assert "is on hold for 10m" in run_cli("key", "hold", "mail", "customer-4", "10m")
        client.channel().consume("mail")
        eventually(lambda: calm_cluster.queue("mail").checked_out == 15, 10, "the limits")
        table = run_cli("queue", "keys", "mail")
        assert "\x1b" not in table and "running-per-key=3, rate-per-key=60/m" in table
        keys = raftmq(calm_cluster, "queue", "keys", "mail")["keys"]
        assert [(k["key"], k["ready"], k["running"], k["waits_for"]) for k in keys] == [
            ("customer-17", 910, 10, "running-per-key"),
            ("customer-4", 70, 0, "hold"),
            ("", 5, 3, "running-per-key"),
            (ODD, 0, 2, ""),
        ]
        assert "1 of 4 keys" in run_cli("queue", "keys", "mail", "--limit", 1)
        assert "raftmq queue keys mail" in run_cli("queue", "show", "mail")
        assert "is not on hold" in run_cli("key", "hold", "mail", "customer-4", 0)
        eventually(lambda: calm_cluster.queue("mail").checked_out == 18, 10, "the end of the hold")
        assert "now uses the queue's defaults" in run_cli("key", "set", "mail", "customer-17")
        assert "such as 50/s" in run_cli("key", "set", "mail", "a", "--rate", "fast", code=1)
        assert "not a duration" in run_cli("key", "hold", "mail", "a", "soon", code=2)
        assert "no queue 'post'" in run_cli("queue", "keys", "post", code=1)


def test_http_and_metrics_show_largest_fairness_keys(calm_cluster: Cluster) -> None:
    node, path = calm_cluster.nodes[0], "/queues/%2F/many/keys"
    with Client(calm_cluster.url) as client:
        fill(client, "many", {ODD: 40, **{n: n for n in range(1, 30)}})
    assert send(calm_cluster, "PUT", path, key=ODD, weight=2, rate="5/min") == 200
    assert send(calm_cluster, "POST", f"{path}/hold", key="29", time=60) == 200
    published = {"body": "", "headers": {"x-key": "29"}}
    assert send(calm_cluster, "POST", "/queues/%2F/many/publish", **published) == 200
    seen = read(node, f"{path}?limit=2")
    odd, held = seen["keys"]
    assert (seen["total"], odd["key"], odd["weight"], odd["rate"]) == (30, ODD, 2, "5/m")
    assert (held["ready"], held["waits_for"]) == (30, "hold")
    assert [each["ready"] for each in read(node, f"{path}?key=3")["keys"]] == [3]
    read(node, f"{path}?limit=1001", status=400)
    assert send(calm_cluster, "PUT", path, key="a", weight=0) == 400
    assert send(calm_cluster, "POST", f"{path}/hold", key="a", time="soon") == 400
    lines = calm_cluster.leader_of_queue("many").http("/metrics")[1].decode().splitlines()
    assert 'raftmq_queue_keys{queue="many",vhost="/"} 30.0' in lines
    ready = [each for each in lines if "key=" in each and 'queue="many",state="ready"' in each]
    assert len(ready) == 20 and ready[-1].startswith('raftmq_key_messages{key="11",')


def test_non_celery_consumer_can_report_task_start_and_put_key_on_hold(
    calm_cluster: Cluster,
) -> None:
    with Client(calm_cluster.url) as client:
        client.declare_queue("plain", arguments={"x-rate-per-key": "1/200ms"})
        for key in "aab":
            client.publish(Content({}, {"x-key": key}, b""), routing_key="plain")
        channel = client.channel()
        channel.consume("plain")
        first, other = client.next_event(5), client.next_event(5)
        assert isinstance(first, Delivery) and isinstance(other, Delivery)
        assert client.next_event(0.5) is None, "the start time of the first task is not known yet"
        channel.start(first)
        channel.hold(other, 0.6)
        second, again = client.next_event(5), client.next_event(5)
        assert isinstance(second, Delivery) and isinstance(again, Delivery)
        came = {each.content.headers["x-key"]: each.count for each in (second, again)}
        assert came == {"a": 1, "b": 1}
