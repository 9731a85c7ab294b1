"""Tests for non-Python clients that use queues, tasks, locks and caches over HTTP."""

import socket
import time
import uuid
from base64 import b64encode
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from signal import Signals
from typing import Any
from urllib.parse import quote, unquote

import pytest

from broker.actions.tasks.new_task import NewTask, build_task_message
from broker.client import Client
from tests.end_to_end.http_calls import LIMIT_S, call, done
from tests.end_to_end.queries import total
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def queue(calm_cluster: Cluster) -> Iterator[str]:
    """The URL path of a new queue for this test."""
    path = f"/queues/%2F/{quote(f'orders/{uuid.uuid4().hex[:8]}', safe='')}"
    done(calm_cluster.nodes[0], "PUT", path, {})
    yield path
    call(calm_cluster.nodes[0], "DELETE", path)


# --- messages -----------------------------------------------------------------------------


def test_message_is_taken_and_acknowledged_by_receipt(calm_cluster: Cluster, queue: str) -> None:
    one, other, *_ = calm_cluster.nodes
    raw = bytes(range(256))
    done(other, "POST", f"{queue}/publish", {"body": "tea", "headers": {"a": [1]}, "priority": 1})
    done(one, "POST", f"{queue}/publish", {"base64": b64encode(raw).decode()})
    before = total(calm_cluster, "raftmq_delivered_total")
    first, second = done(one, "POST", f"{queue}/take", {"max": 5})["messages"]
    assert total(calm_cluster, "raftmq_delivered_total") == before + 2
    assert (first["body"], first["base64"], first["headers"]) == ("tea", None, {"a": [1]})
    assert (second["body"], second["base64"]) == (None, b64encode(raw).decode())
    assert done(one, "POST", f"{queue}/take", {}) == {"messages": []}
    receipt = {"receipt": first["receipt"]}
    status, answer = call(other, "POST", f"{queue}/ack", receipt)
    assert status == 409
    assert f"issued by node {one.id}" in answer["error"]
    done(one, "POST", f"{queue}/ack", receipt)
    assert call(one, "POST", f"{queue}/ack", receipt)[0] == 404
    done(one, "POST", f"{queue}/return", {"receipt": second["receipt"]})
    (again,) = done(one, "POST", f"{queue}/take", {})["messages"]
    assert (again["id"], again["deliveries"]) == (second["id"], 2)
    assert again["token"] > second["token"]


def test_taken_messages_and_locks_count_toward_limits(cluster: Cluster) -> None:
    node, queue, lock = cluster.nodes[0], "/queues/%2F/orders", "/locks/%2F/order"

    def used() -> dict[str, int]:
        limits = done(node, "GET", "/status")["signs"]["limits"]
        return {each["limit"]: each["used"] for each in limits if each["limit"].startswith("http")}

    done(node, "PUT", queue, {})
    done(node, "POST", f"{queue}/publish", {"body": "tea"})
    (taken,) = done(node, "POST", f"{queue}/take", {})["messages"]
    held = done(node, "POST", f"{lock}/acquire", {"ttl": 600})
    found = used()
    assert found.pop("http_message_bytes") > len("tea")
    assert found == {"http_messages": 1, "http_locks": 1}
    done(node, "POST", f"{queue}/ack", {"receipt": taken["receipt"]})
    done(node, "POST", f"{lock}/release", {"token": held["token"]})
    assert not used()


def test_several_messages_are_acknowledged_in_one_request(
    calm_cluster: Cluster, queue: str
) -> None:
    node, other, *_ = calm_cluster.nodes
    for body in "abcd":
        done(node, "POST", f"{queue}/publish", {"body": body})
    taken = done(node, "POST", f"{queue}/take", {"max": 4})["messages"]
    a, b, c, d = (message["receipt"] for message in taken)
    assert call(other, "POST", f"{queue}/ack", {"receipts": [a, b]})[0] == 409
    assert done(node, "POST", f"{queue}/ack", {"receipts": [a, b, a]}) == {"done": 2, "gone": []}
    answer = done(node, "POST", f"{queue}/return", {"receipts": [b, c, d]})
    assert answer == {"done": 2, "gone": [b]}
    again = done(node, "POST", f"{queue}/take", {"max": 4})["messages"]
    assert sorted(message["body"] for message in again) == ["c", "d"]


@pytest.mark.timing
def test_taken_message_is_redelivered_after_timeout_unless_extended(
    calm_cluster: Cluster, queue: str
) -> None:
    node = calm_cluster.nodes[0]
    for body in "ab":
        done(node, "POST", f"{queue}/publish", {"body": body})
    taken = done(node, "POST", f"{queue}/take", {"max": 2, "keep": 1})["messages"]
    done(node, "POST", f"{queue}/keep", {"receipt": taken[0]["receipt"], "keep": 60})
    (back,) = done(node, "POST", f"{queue}/take", {"wait": 20})["messages"]
    assert (back["body"], back["deliveries"]) == ("b", 2)
    assert call(node, "POST", f"{queue}/ack", {"receipt": taken[1]["receipt"]})[0] == 404
    done(node, "POST", f"{queue}/ack", {"receipt": taken[0]["receipt"]})


@pytest.mark.timing
def test_disconnected_waiter_gets_no_message_or_lock(calm_cluster: Cluster, queue: str) -> None:
    node = calm_cluster.nodes[0]
    lock = f"/locks/%2F/{uuid.uuid4().hex}"
    held = done(node, "POST", f"{lock}/acquire", {})
    for path in (f"{queue}/take", f"{lock}/acquire"):
        body = b'{"wait": 20}'
        head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        with socket.create_connection(("127.0.0.1", node.http_port)) as link:
            link.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
            time.sleep(0.3)
    time.sleep(2)
    done(node, "POST", f"{queue}/publish", {"body": "tea"})
    (taken,) = done(node, "POST", f"{queue}/take", {})["messages"]
    assert (taken["body"], taken["deliveries"]) == ("tea", 1)
    done(node, "POST", f"{lock}/release", {"token": held["token"]})
    done(node, "POST", f"{lock}/acquire", {})


def test_taken_message_and_lock_are_released_when_node_is_killed(cluster: Cluster) -> None:
    one, other, *_ = cluster.nodes
    path = "/queues/%2F/orders"
    done(one, "PUT", path, {})
    done(one, "POST", f"{path}/publish", {"body": "tea"})
    (taken,) = done(one, "POST", f"{path}/take", {"keep": 3600})["messages"]
    lock = done(one, "POST", "/locks/%2F/stock/acquire", {"ttl": 1})
    cluster.kill(one)
    began = time.monotonic()

    def back() -> list[Any]:
        status, answer = call(other, "POST", f"{path}/take", {"wait": 5})
        return answer["messages"] if status == 200 else []

    (again,) = eventually(back, LIMIT_S, "the message")
    assert (again["id"], again["deliveries"]) == (taken["id"], 2)
    higher = eventually(
        lambda: call(other, "POST", "/locks/%2F/stock/acquire", {"wait": 5})[1].get("token"),
        LIMIT_S,
        "the lock",
    )
    assert higher > lock["token"]
    assert time.monotonic() - began > lock["valid"]


def test_invalid_request_changes_nothing_and_names_the_field(
    calm_cluster: Cluster, queue: str
) -> None:
    node = calm_cluster.nodes[0]
    for verb, body, status, said in (
        ("publish", {"body": "a", "base64": "YQ=="}, 400, "body, base64"),
        ("publish", {"priority": 10}, 400, "priority"),
        ("publish", {"text": "a"}, 400, "text"),
        ("take", {"max": 101}, 400, "max"),
        ("ack", {"receipt": "x"}, 404, "receipt"),
        ("ack", {}, 400, "receipt"),
        ("ack", {"receipt": "x", "receipts": ["y"]}, 400, "receipt, receipts"),
    ):
        code, answer = call(node, "POST", f"{queue}/{verb}", body)
        assert (code, said in answer["error"]) == (status, True), answer
    status, answer = call(node, "POST", "/queues/%2F/nowhere/publish", {"body": "a"})
    assert (status, "no queue matches" in answer["error"]) == (404, True)
    assert done(node, "GET", queue)["ready"] == 0


# --- tasks --------------------------------------------------------------------------------


def test_tasks_sent_over_http_run_and_return_results(calm_cluster: Cluster, tmp_path: Path) -> None:
    node, queue = calm_cluster.nodes[0], f"web-{uuid.uuid4().hex[:8]}"
    status, answer = call(node, "POST", "/tasks", {"task": "a", "queue": queue})
    assert (status, "no queue matches" in answer["error"]) == (404, True)
    application = "tests.support.results_app"
    with Worker(
        calm_cluster.url,
        tmp_path,
        queue=queue,
        application=application,
        arguments=("--raftmq-report",),
    ) as worker:
        worker.wait_ready()

        def send(name: str, *args: object, **more: object) -> str:
            wish = {"task": f"{application}.{name}", "args": args, "queue": queue, **more}
            return str(done(node, "POST", "/tasks", wish)["task_id"])

        def ended(id: str) -> Any:
            def poll() -> Any:
                seen = done(calm_cluster.nodes[1], "GET", f"/tasks/{id}")
                # The result is stored before the message is removed. Until then, `worker` may be a
                # PID.
                is_over = seen["state"] in ("SUCCESS", "FAILURE") and not seen["found"]
                return seen if is_over else None

            return eventually(poll, LIMIT_S, f"the end of task {id}")

        soon = (datetime.now(UTC) + timedelta(seconds=3)).isoformat()
        sum_, late, wrong = send("add", 2, 3), send("add", 2, 4, eta=soon), send("fail", "no")
        far = send("add", 1, 1, countdown=3600)
        seen = ended(sum_)
        assert (seen["state"], seen["result"]["result"]) == ("SUCCESS", 5)
        assert (seen["result"]["args"], seen["worker"]) == ([2, 3], "w1@test")
        failed = ended(wrong)["result"]
        assert failed["result"]["exc_type"] == "OwnError"
        assert "OwnError" in failed["traceback"]
        assert ended(late)["result"]["result"] == 6
        waits = done(node, "GET", f"/tasks/{far}")
        assert (waits["state"], waits["result"]) == ("SCHEDULED", None)
        assert waits["due_ms"] > time.time() * 1000
        (next_one,) = done(node, "GET", "/scheduled")["messages"]
        assert next_one["task_id"] == far
        again = done(node, "POST", f"/tasks/{sum_}/again", {})["task_id"]
        assert ended(again)["result"]["result"] == 5
        status, answer = call(node, "POST", f"/tasks/{far}/again", {})
        assert status == 404
        with Client(calm_cluster.url) as client:  # route through a topic exchange
            client.declare_exchange("feeds", "topic")
            client.bind_queue(queue, "feeds", "feed.#")
            task = NewTask(f"{application}.add", [4, 4], queue="feed.import", priority=3)
            sent, content, how = build_task_message(task, "test")
            client.publish(content, "feeds", "feed.import", mandatory=True, options=how)
        seen = ended(sent)["result"]
        assert (seen["queue"], seen["exchange"], seen["priority"]) == ("feed.import", "feeds", 3)
        again = done(node, "POST", f"/tasks/{sent}/again", {})["task_id"]
        seen = ended(again)["result"]
        assert (seen["result"], seen["exchange"], seen["priority"]) == (8, "feeds", 3)
        workers = [each["info"].get("worker") for each in done(node, "GET", "/sessions")]
        assert "w1@test" in workers
        assert done(node, "GET", "/overview")["sums"]["workers"] == 1
    done(node, "DELETE", f"/queues/%2F/{queue}")


def test_dead_letters_of_all_queues_are_counted(calm_cluster: Cluster, queue: str) -> None:
    node, letters = calm_cluster.nodes[0], unquote(queue.rpartition("/")[2])
    dies = f"{queue}-dies"
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": letters}
    done(node, "PUT", dies, {"arguments": arguments})
    for _ in range(3):
        done(node, "POST", f"{dies}/publish", {"body": "a"})
    for taken in done(node, "POST", f"{dies}/take", {"max": 2})["messages"]:
        done(node, "POST", f"{dies}/return", {"receipt": taken["receipt"], "dead": True})

    def dead() -> Any:
        groups = done(node, "GET", "/dead")["groups"]
        return groups if groups and groups[0]["count"] == 2 else None

    (group,) = eventually(dead, LIMIT_S, "dead letters")
    assert (group["queue"], group["reason"], group["state"]) == (letters, "rejected", "ready")
    assert group["origin"] == f"{letters}-dies"
    (ready,) = done(node, "GET", f"{dies}/groups?by=routing_key")["groups"]
    assert ready["count"] == 1
    status, answer = call(node, "DELETE", f"{dies}?if_empty=1")
    assert status == 409, answer
    assert done(node, "DELETE", dies) == {"messages": 1}
    assert call(node, "DELETE", dies)[0] == 404


# --- locks and caches ---------------------------------------------------------------------


@pytest.mark.timing
def test_http_lock_is_held_while_it_is_renewed(calm_cluster: Cluster) -> None:
    one, other, *_ = calm_cluster.nodes
    path = f"/locks/%2F/{uuid.uuid4().hex}"
    held = done(one, "POST", f"{path}/acquire", {"ttl": 1.5, "note": "order 7"})
    assert 1 < held["valid"] <= 1.5
    status, answer = call(other, "POST", f"{path}/acquire", {})
    assert status == 409
    assert answer["error"].endswith(f"The lock is not held. GET {path} lists the holders")
    assert "client." not in answer["error"]
    token = {"token": held["token"]}
    for _ in range(4):
        time.sleep(0.6)
        assert done(one, "POST", f"{path}/renew", token)["token"] == held["token"]
    status, answer = call(other, "POST", f"{path}/renew", token)
    assert (status, "another node" in answer["error"]) == (409, True)
    began = time.monotonic()
    later = done(other, "POST", f"{path}/acquire", {"wait": 20})
    assert time.monotonic() - began > 0.5
    assert later["token"] > held["token"]
    assert call(one, "POST", f"{path}/renew", token)[0] == 409
    done(other, "POST", f"{path}/release", {"token": later["token"]})
    done(one, "POST", f"{path}/acquire", {"ttl": 1})


def test_http_and_python_clients_share_cached_values(calm_cluster: Cluster) -> None:
    one, other, *_ = calm_cluster.nodes
    path = "/caches/%2F/prices/values/green%2Ftea"
    with Client(calm_cluster.url) as client:
        prices = client.cache("prices")
        prices.put("green/tea", {"eur": 4})
        seen = done(one, "GET", path)
        assert seen["value"] == {"eur": 4}
        done(other, "PUT", path, {"value": [1, "b"], "version": seen["version"], "ttl": 60})
        assert prices.get("green/tea") == [1, "b"]
        status, _ = call(other, "PUT", path, {"value": 1, "version": seen["version"]})
        assert status == 409
        prices.put("green/tea", (Decimal("4.20"), Signals.SIGINT))
        assert done(one, "GET", path)["value"] == ["4.20", 2]
        assert done(one, "DELETE", path) == {"done": 1}
        assert prices.get("green/tea") is None
        assert call(one, "GET", path)[0] == 404


def test_http_sets_policies_and_ends_sessions(calm_cluster: Cluster) -> None:
    node = calm_cluster.nodes[0]
    policy = {"pattern": "^old", "settings": {"message-ttl": 60_000}}
    done(node, "PUT", "/policies/%2F/short", policy)
    (seen,) = done(node, "GET", "/policies")
    assert (seen["name"], seen["settings"]) == ("short", {"message-ttl": 60_000})
    done(node, "DELETE", "/policies/%2F/short")
    assert done(node, "GET", "/policies") == []
    with Client(calm_cluster.url, name="idle") as client:
        client.declare_queue("of-idle", exclusive=True)
        done(node, "DELETE", f"/sessions/{client.session}")
        ids = [each["id"] for each in done(node, "GET", "/sessions")]
        assert client.session not in ids
        assert call(node, "DELETE", f"/sessions/{client.session}")[0] == 404
