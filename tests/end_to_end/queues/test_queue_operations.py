"""Tests for browsing queues and managing their messages through the CLI and HTTP."""

import json
import os
import signal
import sys
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

import pytest

from broker.client import Client, Outcome
from tests.end_to_end.cli.terminal import CLEAR, Terminal
from tests.end_to_end.operations import LIMIT_S, TASK, publish, raftmq
from tests.support.cluster import Cluster, ClusterNode, eventually, python_environment

pytestmark = pytest.mark.slow


@pytest.fixture
def client(calm_cluster: Cluster) -> Iterator[Client]:
    with Client(calm_cluster.url) as client:
        yield client


@pytest.fixture
def queue(client: Client) -> Iterator[str]:
    """A new queue for this test, with a slash and a space in its name."""
    name = f"look/{uuid.uuid4().hex[:8]} at"
    client.declare_queue(name)
    yield name
    client.delete_queue(name)


def path_of(queue: str, vhost: str = "/") -> str:
    quote = urllib.request.quote  # type: ignore[attr-defined]
    return f"/queues/{quote(vhost, safe='')}/{quote(queue, safe='')}"


def http(
    node: ClusterNode, path: str, body: object = None, kind: str = "application/json"
) -> tuple[int, Any]:
    """Send a GET, or a POST if `body` is given. Return the status and decoded JSON."""
    data = None if body is None else json.dumps(body).encode()
    headers = {} if body is None else {"Content-Type": kind}
    request = urllib.request.Request(node.http_url + path, data, headers)
    try:
        with urllib.request.urlopen(request, timeout=LIMIT_S) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def dead_letters(client: Client, count: int) -> tuple[str, str]:
    """Create dead letters. Return the names of their source and dead-letter queues."""
    origin, dead = f"origin-{uuid.uuid4().hex[:8]}", f"dead-{uuid.uuid4().hex[:8]}"
    client.declare_queue(dead)
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
    client.declare_queue(origin, arguments=arguments)
    publish(client, origin, count)
    channel = client.channel()
    for _ in range(count):
        delivery = channel.get(origin)
        assert delivery is not None
        channel.settle([delivery], Outcome.DROP)
    eventually(lambda: len(client.browse(dead).messages) == count, LIMIT_S, "dead letters")
    return origin, dead


# --- the command line ---------------------------------------------------------------------


def test_queue_list_and_show_report_message_counts(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    publish(client, queue, 3)
    publish(client, queue, 2, not_before_ms=int(time.time() * 1000) + 600_000)
    (listed,) = [q for q in raftmq(calm_cluster, "queue", "list") if q["name"] == queue]
    shown = raftmq(calm_cluster, "queue", "show", queue)
    for seen in (listed, shown):
        assert (seen["ready"], seen["scheduled"], seen["parked"]) == (3, 2, 0)
        assert 0 <= seen["oldest_age_s"] < 20
    text = raftmq(calm_cluster, "queue", "show", queue, text=True)
    assert "scheduled" in text
    assert "start a worker" in text
    assert queue in raftmq(calm_cluster, "queue", "list", text=True)
    missing = raftmq(calm_cluster, "queue", "show", "nowhere", code=1, text=True)
    assert "raftmq queue list" in missing


def test_top_lists_largest_queues_first(calm_cluster: Cluster, client: Client, queue: str) -> None:
    publish(client, queue, 3)

    def top_with_all_leaders() -> Any:
        """The total is briefly off while a shard's leadership moves."""
        seen = raftmq(calm_cluster, "top", "--sort", "ready")
        return sum(node["leads"] for node in seen["nodes"]) == calm_cluster.shards and seen

    seen = eventually(top_with_all_leaders, LIMIT_S, "one leader for each shard")
    assert seen["queues"][0]["name"] == queue and seen["overview"]["sums"]["ready"] >= 3
    assert [node["node"] for node in seen["nodes"]] == ["n1", "n2", "n3"]


@pytest.mark.timing
def test_bench_reports_results_and_deletes_its_queues(
    calm_cluster: Cluster, client: Client
) -> None:
    words = ("--seconds", 0.5, "--clients", 2, "--size", 100, "--batch", 3)
    seen = raftmq(calm_cluster, "bench", *words)
    for figures in (seen["published"], seen["delivered"]):
        assert figures["messages"] > 0 and 0 < figures["p50_ms"] <= figures["p99_ms"]
        assert figures["per_s"] == figures["messages"] / 0.5
    assert seen["published"]["messages"] % 3 == 0
    assert not [q for q in client.inspect("queues") if q["name"].startswith("raftmq-bench")]


def test_bash_completes_queues_nodes_and_contexts(
    calm_cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    client.declare_queue("shop:pay")
    client.declare_queue("shop:$(date)")  # bash would execute this name
    program = tmp_path / "raftmq"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m broker.cli "$@"\n')
    program.chmod(0o700)
    contexts = tmp_path / "settings" / "raftmq" / "contexts.json"
    contexts.parent.mkdir(parents=True)
    contexts.write_text(json.dumps({"contexts": {"prod": calm_cluster.url}}))
    environment = python_environment(
        XDG_CONFIG_HOME=str(tmp_path / "settings"),
        PATH=f"{tmp_path}:{os.environ['PATH']}",
        TERM="xterm",
    )
    with Terminal(["bash", "--norc", "--noprofile", "-i"], environment) as terminal:
        terminal.type("bind 'set show-all-if-ambiguous on'; PS1=; echo b'e'gun\n", "begun")
        terminal.type('eval "$(raftmq completion bash)"; echo loa"d"ed\n', "loaded")
        for typed, wanted in (
            ("raftmq --context pr", "--context prod "),
            ("raftmq --context prod queue purge sh", "purge shop:pay "),
            ("raftmq queue purge --context=prod shop:p", "=prod shop:pay "),
            (f"raftmq cluster drain --url {calm_cluster.url} ", "\nn1  n2  n3"),
        ):

            def completed(typed: str = typed, wanted: str = wanted) -> bool:
                """Try once. Completion gives up if the cluster responds too slowly."""
                return wanted in terminal.type(f"{CLEAR}{typed}\t", wanted, 4.0)

            eventually(completed, LIMIT_S, f"{wanted!r} after {typed!r}")
    for queue in ("shop:pay", "shop:$(date)"):
        client.delete_queue(queue)


def test_peek_and_browse_do_not_consume_messages(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    ids = publish(client, queue, 25)
    publish(client, queue, 5, task="other")
    peeked = raftmq(calm_cluster, "queue", "peek", queue, "-n", 3)
    assert [message["task_id"] for message in peeked] == ids[:3]
    assert peeked[0]["body"] == "[[0], {}]"
    seen, after = [], []
    for _ in range(10):
        page = raftmq(calm_cluster, "queue", "browse", queue, "--limit", 7, *after, "--task", TASK)
        seen += [message["task_id"] for message in page["messages"]]
        if page["next"] is None:
            break
        after = ["--after", ",".join(map(str, page["next"]))]
    assert seen == ids
    one = raftmq(calm_cluster, "queue", "browse", queue, "--id", ids[4])
    assert [message["task_id"] for message in one["messages"]] == [ids[4]]
    old = raftmq(calm_cluster, "queue", "browse", queue, "--older-than", "2h", text=True)
    assert "no matching messages; searched 30 messages" in old
    later = raftmq(calm_cluster, "queue", "browse", queue, "--state", "scheduled", text=True)
    assert f"`raftmq queue show '{queue}'` to count the messages in other states" in later
    text = raftmq(calm_cluster, "queue", "browse", queue, "--limit", 2, text=True)
    assert ids[1] in text
    assert "--after" in text
    assert client.declare_queue(queue, passive=True).messages == 30


def test_message_show_reports_timeline_and_holder(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    (task_id,) = publish(client, queue)
    delivery = client.channel().get(queue)
    assert delivery is not None
    page = raftmq(calm_cluster, "queue", "browse", queue, "--state", "in-flight")
    (message,) = page["messages"]
    shown = raftmq(calm_cluster, "message", "show", queue, message["id"])
    assert shown["task_id"] == task_id
    assert shown["holder"]["session"] == client.session
    assert shown["holder"]["host"]
    text = raftmq(calm_cluster, "message", "show", queue, message["id"], text=True)
    for words in ("timeline", "published", "consumer", "fencing token", "[[0], {}]"):
        assert words in text
    delivery.ack()
    eventually(lambda: client.message(queue, message["id"]) is None, LIMIT_S, "the ack")
    gone = raftmq(calm_cluster, "message", "show", queue, message["id"], code=1, text=True)
    assert "it may have been acknowledged" in gone


def test_purge_removes_only_selected_messages_after_confirmation(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    publish(client, queue, 5, task="old.task")
    publish(client, queue, 3)
    purge = ("queue", "purge", queue, "--task", "old.task")
    assert raftmq(calm_cluster, *purge, "--dry-run")["matched"] == 5
    refused = raftmq(calm_cluster, *purge, text=True, code=2)
    assert "--yes" in refused
    assert "5 messages" in refused
    assert client.declare_queue(queue, passive=True).messages == 8
    assert raftmq(calm_cluster, *purge, "--yes")["done"] == 5
    assert {message.task for message in client.browse(queue).messages} == {TASK}
    assert raftmq(calm_cluster, "queue", "purge", queue, "--dry-run")["matched"] == 3
    assert raftmq(calm_cluster, "queue", "purge", queue, "--yes")["done"] == 3
    assert client.browse(queue).messages == []
    assert "nothing to remove" in raftmq(calm_cluster, *purge, "--yes", text=True)


def test_purge_keeps_scheduled_messages_by_default(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    publish(client, queue, 2)
    later = publish(client, queue, 3, not_before_ms=int(time.time() * 1000) + 600_000)
    purge = ("queue", "purge", queue)
    for said in (
        raftmq(calm_cluster, *purge, "--dry-run", text=True),
        raftmq(calm_cluster, *purge, text=True, code=2),
    ):
        assert "2 ready messages" in said
        assert "3 scheduled for later will be kept" in said
    assert raftmq(calm_cluster, *purge, "--dry-run")["matched"] == 2
    assert raftmq(calm_cluster, *purge, "--yes")["done"] == 2
    assert client.browse(queue).messages == []
    assert {message.task_id for message in client.browse(queue, "scheduled").messages} == {*later}
    assert raftmq(calm_cluster, *purge, "--state", "scheduled", "--yes")["done"] == 3
    assert client.browse(queue, "scheduled").messages == []


def test_messages_are_moved_and_deleted_individually(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    publish(client, queue, 4)
    other = f"other-{uuid.uuid4().hex[:8]}"
    client.declare_queue(other)
    numbers = [message.id for message in client.browse(queue).messages]
    done = raftmq(calm_cluster, "message", "delete", queue, numbers[0], "--yes")
    assert (done["matched"], done["done"]) == (1, 1)
    moved = raftmq(calm_cluster, "message", "move", queue, numbers[1], "--to", other, "--yes")
    assert moved["done"] == 1
    assert raftmq(calm_cluster, "queue", "move", queue, "--to", other, "--yes")["done"] == 2
    eventually(lambda: len(client.browse(other).messages) == 3, LIMIT_S, "moved messages")
    assert client.browse(queue).messages == []
    nowhere = raftmq(
        calm_cluster, "queue", "move", other, "--to", "nowhere", "--yes", code=1, text=True
    )
    assert "destination queue 'nowhere' does not exist" in nowhere
    through = ("queue", "move", other, "--exchange", "amq.direct", "--yes")
    nowhere = raftmq(calm_cluster, *through, "--routing-key", "no-such-key", code=1, text=True)
    assert "routes 'no-such-key' to no queue" in nowhere
    stayed = raftmq(calm_cluster, *through, code=1)
    assert (stayed["matched"], stayed["done"], sum(stayed["skipped"].values())) == (3, 0, 3)
    assert len(client.browse(other).messages) == 3
    both = raftmq(calm_cluster, "queue", "move", other, "--yes", code=2, text=True)
    assert "--to" in both
    assert "3 messages" in raftmq(calm_cluster, "queue", "delete", other, "--dry-run", text=True)
    assert raftmq(calm_cluster, "queue", "delete", other, "--yes")["messages"] == 3


def test_dry_run_reports_same_outcome_as_real_run(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    publish(client, queue, 3)
    move = ("queue", "move", queue, "--to", "nowhere", "--dry-run")
    assert "destination queue 'nowhere' does not exist" in raftmq(
        calm_cluster, *move, code=1, text=True
    )
    body = {"to": "nowhere", "dry_run": True}
    assert http(calm_cluster.nodes[0], f"{path_of(queue)}/move", body)[0] == 404
    held = client.channel().get(queue)
    assert held is not None
    (number,) = [message.id for message in client.browse(queue, "checked_out").messages]
    for word in ("--dry-run", "--yes"):
        code = int(word == "--yes")
        said = raftmq(calm_cluster, "message", "delete", queue, number, word, code=code)
        assert (said["matched"], said["done"]) == (1, 0)
        assert said["skipped"] == {"the message is in flight to a consumer": 1}
    origin, dead = dead_letters(client, 2)
    client.delete_queue(origin)
    for word in ("--dry-run", "--yes"):
        said = raftmq(calm_cluster, "queue", "redrive", dead, word, code=int(word == "--yes"))
        assert (said["matched"], said["done"], list(said["skipped"].values())) == (2, 0, [2])


def test_requeue_makes_scheduled_messages_ready_immediately(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    publish(client, queue, 3, not_before_ms=int(time.time() * 1000) + 600_000)
    first = client.browse(queue, "scheduled").messages[0]
    assert raftmq(calm_cluster, "message", "requeue", queue, first.id, "--yes")["done"] == 1
    assert [message.id for message in client.browse(queue).messages] == [first.id]
    requeue = ("queue", "requeue", queue, "--state", "scheduled")
    assert raftmq(calm_cluster, *requeue, "--yes")["done"] == 2
    assert len(client.browse(queue).messages) == 3


def test_redrive_returns_dead_letters_to_source_queue_at_given_rate(
    calm_cluster: Cluster, client: Client
) -> None:
    origin, dead = dead_letters(client, 12)
    (shown, *_) = raftmq(calm_cluster, "queue", "browse", dead)["messages"]
    assert shown["deaths"][0]["queue"] == origin
    assert "died" in [moment["what"] for moment in shown["timeline"]]
    assert raftmq(calm_cluster, "queue", "redrive", dead, "--dry-run")["matched"] == 12
    began = time.monotonic()
    done = raftmq(calm_cluster, "queue", "redrive", dead, "--rate", "10/s", "--yes")
    assert time.monotonic() - began > 1.0
    assert (done["done"], done["skipped"]) == (12, {})
    eventually(lambda: len(client.browse(origin).messages) == 12, LIMIT_S, "all of them back")
    assert client.browse(dead).messages == []
    client.publish(b"no dead letter", routing_key=dead)
    left = raftmq(calm_cluster, "queue", "redrive", dead, "--yes", code=1, text=True)
    assert "skipped 1 message" in left
    done = raftmq(calm_cluster, "queue", "redrive", dead, "--to", origin, "--yes")
    assert done["done"] == 1


def test_parked_messages_show_reason_and_can_be_requeued(
    calm_cluster: Cluster, client: Client
) -> None:
    name = f"parked-{uuid.uuid4().hex[:8]}"
    client.declare_queue(name, arguments={"x-delivery-limit": 0})
    publish(client, name, 2)
    channel = client.channel()
    for _ in range(2):
        delivery = channel.get(name)
        assert delivery is not None
        channel.settle([delivery], Outcome.REQUEUE)
    eventually(lambda: len(client.browse(name, "parked").messages) == 2, LIMIT_S, "parked ones")
    assert "requeue" in raftmq(calm_cluster, "queue", "show", name, text=True)
    page = raftmq(calm_cluster, "queue", "browse", name, "--state", "dead")
    assert {message["reason"] for message in page["messages"]} == {"delivery_limit"}
    assert raftmq(calm_cluster, "queue", "requeue", name, "--yes")["done"] == 2
    assert len(client.browse(name).messages) == 2


def test_cli_explains_unroutable_dead_letters_and_skipped_messages(
    calm_cluster: Cluster, client: Client
) -> None:
    name = f"nowhere-{uuid.uuid4().hex[:8]}"
    client.declare_queue(name, arguments={"x-dead-letter-exchange": "amq.direct"})
    publish(client, name, 2)
    channel = client.channel()
    delivery = channel.get(name)
    assert delivery is not None
    channel.settle([delivery], Outcome.DROP)
    eventually(lambda: client.browse(name, "parked").messages, LIMIT_S, "a parked message")
    shown = raftmq(calm_cluster, "queue", "show", name, text=True)
    assert "there is no dead-letter exchange" not in shown
    assert "1 message dead-lettered and kept here because no dead-letter exchange routed" in shown
    ready = client.browse(name).messages[0].id
    said = raftmq(calm_cluster, "message", "requeue", name, ready, "--yes")
    assert said["skipped"] == {"the message is already ready for delivery": 1}
    move = ("queue", "move", name, "--exchange", "nix", "--yes")
    assert "`raftmq exchange list`" in raftmq(calm_cluster, *move, code=1, text=True)


def test_tasks_are_found_and_revoked(calm_cluster: Cluster, client: Client, queue: str) -> None:
    waiting, other = publish(client, queue, 2)
    (later,) = publish(client, queue, not_before_ms=int(time.time() * 1000) + 600_000)
    assert raftmq(calm_cluster, "task", "show", waiting)["found"][0]["queue"] == queue
    assert raftmq(calm_cluster, "task", "show", later)["found"][0]["state"] == "scheduled"
    delivery = client.channel().get(queue)
    assert delivery is not None
    assert "reserved" in raftmq(calm_cluster, "task", "show", waiting, text=True)
    delivery.requeue()
    eventually(lambda: len(client.browse(queue).messages) == 2, LIMIT_S, "the requeued message")
    revoke = ("task", "revoke", waiting, later)
    assert raftmq(calm_cluster, *revoke, "--dry-run")["removed"] == 2
    assert raftmq(calm_cluster, *revoke, "--yes") == {"removed": 2, "marked": 0, "dry_run": False}
    assert [message.task_id for message in client.browse(queue).messages] == [other]
    assert client.browse(queue, "scheduled").messages == []
    again = raftmq(calm_cluster, "task", "revoke", waiting, text=True)
    assert "nothing to revoke" in again, "no worker is asked to revoke a missing task"


def test_task_forget_deletes_result(calm_cluster: Cluster, client: Client) -> None:
    first, second = str(uuid.uuid4()), str(uuid.uuid4())
    for id in (first, second):
        client.results.put(f"celery-task-meta-{id}", b'{"status": "SUCCESS"}', ttl=60, final=True)
    assert raftmq(calm_cluster, "task", "forget", first, "--dry-run")["task_id"] == first
    assert raftmq(calm_cluster, "task", "show", first)["state"] == "SUCCESS"
    raftmq(calm_cluster, "task", "forget", first, "--yes")
    assert raftmq(calm_cluster, "task", "show", first, code=1)["state"] == "UNKNOWN"
    assert raftmq(calm_cluster, "task", "show", second)["state"] == "SUCCESS"
    again = raftmq(calm_cluster, "task", "forget", first, "--yes", text=True, code=1)
    assert f"there is no result for task '{first}'" in again
    path = f"{calm_cluster.nodes[0].http_url}/tasks/{second}/result?vhost=%2F"
    with urllib.request.urlopen(urllib.request.Request(path, method="DELETE")) as answer:
        assert json.load(answer) == {"done": 1}
    assert raftmq(calm_cluster, "task", "show", second, code=1)["state"] == "UNKNOWN"


def test_failed_task_is_retried_from_its_result(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    failed = str(uuid.uuid4())
    result = {"status": "FAILURE", "name": TASK, "args": [17], "kwargs": {"a": 1}, "queue": queue}
    result["traceback"] = "Traceback (most recent call last):\n  ...\nKeyError: 'currency'\n"
    client.results.put(f"celery-task-meta-{failed}", json.dumps(result).encode(), ttl=60)
    shown = raftmq(calm_cluster, "task", "show", failed, text=True)
    assert "failed\n" in shown and "[17]" in shown
    assert shown.split("\n\n")[1].endswith("KeyError: 'currency'")
    seen = raftmq(calm_cluster, "task", "show", failed)
    assert (seen["state"], seen["result"]["traceback"]) == ("FAILURE", result["traceback"])
    assert raftmq(calm_cluster, "task", "show", "no-such-task", code=1)["state"] == "UNKNOWN"
    again = raftmq(calm_cluster, "task", "retry", failed)["task_id"]
    (message,) = client.browse(queue).messages
    assert (message.task, message.task_id) == (TASK, again)
    assert json.loads(message.body)[:2] == [[17], {"a": 1}]
    said = raftmq(calm_cluster, "task", "retry", "no-such-task", code=1, text=True)
    assert "no readable result for task 'no-such-task'" in said


def test_partial_task_name_suggests_full_name(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    publish(client, queue, 1)
    part = TASK.rpartition(".")[2]
    for words in (("browse",), ("purge", "--dry-run"), ("redrive", "--yes")):
        said = raftmq(calm_cluster, "queue", words[0], queue, *words[1:], "--task", part, text=True)
        assert f"--task requires the full name; the queue contains {TASK}" in said


def test_slow_command_shows_progress(calm_cluster: Cluster, client: Client, queue: str) -> None:
    publish(client, queue, 6)
    client.declare_queue(f"{queue}-slow")
    move = ("queue", "move", queue, "--to", f"{queue}-slow", "--rate", "2/s", "--yes")
    words = (sys.executable, "-m", "broker.cli", *move, "--url", calm_cluster.url)
    with Terminal(words, python_environment(TERM="xterm")) as terminal:
        shown = terminal.type("", "moved 6 messages")
    assert "messages so far" in shown
    assert shown.rpartition("\x1b[K")[2].strip() == "moved 6 messages"


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (("queue", "browse", "q", "--state", "lost"), "--state"),
        (("queue", "browse", "q", "--older-than", "soon"), "--older-than"),
        (("queue", "browse", "q", "--after", "there"), "--after"),
        (("queue", "browse", "q", "--limit", "0"), "--limit"),
        (("queue", "redrive", "q", "--rate", "fast"), "--rate"),
        (("message", "delete", "q", "abc", "--yes"), "NUMBER"),
    ],
)
def test_invalid_cli_argument_is_named_in_error(
    calm_cluster: Cluster, words: tuple[str, ...], named: str
) -> None:
    said = raftmq(calm_cluster, *words, code=2, text=True)
    assert named in said
    assert len(said.strip().splitlines()) == 1


# --- HTTP ---------------------------------------------------------------------------------


def test_http_shows_queues_and_their_messages(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    ids = publish(client, queue, 12)
    publish(client, queue, 1, task="other")
    for node in calm_cluster.nodes:
        status, queues = http(node, "/queues")
        assert status == 200
        assert [q["ready"] for q in queues if q["name"] == queue] == [13]
        status, shown = http(node, path_of(queue))
        assert (status, shown["ready"], shown["vhost"]) == (200, 13, "/")
        seen, after = [], ""
        for _ in range(10):
            path = f"{path_of(queue)}/messages?limit=5&task={TASK}{after}"
            status, page = http(node, path)
            assert status == 200
            seen += [message["task_id"] for message in page["messages"]]
            if page["next"] is None:
                break
            after = f"&after={','.join(map(str, page['next']))}"
        assert seen == ids
        message = page["messages"][-1]
        status, alone = http(node, f"{path_of(queue)}/messages/{message['id']}")
        assert (status, alone["task_id"]) == (200, ids[-1])
        status, task = http(node, f"/tasks/{ids[0]}")
        assert [place["queue"] for place in task["found"]] == [queue]
    assert http(calm_cluster.nodes[0], path_of("nowhere"))[0] == 404
    assert http(calm_cluster.nodes[0], path_of("nowhere") + "/messages")[0] == 404
    assert http(calm_cluster.nodes[0], path_of(queue, "other"))[0] == 404
    assert http(calm_cluster.nodes[0], f"{path_of(queue)}/messages/1")[0] == 404


def test_http_deletes_moves_revokes_and_purges_messages(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    node = calm_cluster.nodes[1]
    publish(client, queue, 10, task="old")
    ids = publish(client, queue, 4)
    path = path_of(queue)
    status, told = http(node, f"{path}/purge", {"task": "old", "dry_run": True})
    assert (status, told["matched"], told["done"]) == (200, 10, 0)
    status, told = http(node, f"{path}/delete", {"task": "old", "limit": 6})
    assert (told["done"], told["next"] is not None) == (6, True)
    status, told = http(node, f"{path}/delete", {"task": "old", "after": told["next"]})
    assert (told["done"], told["next"]) == (4, None)
    other = f"other-{uuid.uuid4().hex[:8]}"
    client.declare_queue(other)
    number = client.browse(queue, task_id=ids[0]).messages[0].id
    status, told = http(node, f"{path}/move", {"ids": [number], "to": other})
    assert (status, told["done"]) == (200, 1)
    eventually(lambda: len(client.browse(other).messages) == 1, LIMIT_S, "the moved message")
    status, told = http(node, "/tasks/revoke", {"task_ids": ids[1:3], "dry_run": True})
    assert told == {
        "removed": 2,
        "marked": 0,
        "dry_run": True,
        "unfinished": ids[1:3],
        "not_found": [],
        "unfinalized": 0,
        "incomplete": False,
        "workflows": [],
        "already_canceled": [],
        "finished": [],
        "unconfirmed": [],
        "warnings": [],
    }
    status, told = http(node, "/tasks/revoke", {"task_ids": ids[1:3]})
    assert (status, told["removed"]) == (200, 2)
    status, told = http(node, f"{path}/purge", {})
    assert told["done"] == 1
    assert client.browse(queue).messages == []


def test_http_redrives_dead_letters(calm_cluster: Cluster, client: Client) -> None:
    origin, dead = dead_letters(client, 7)
    node = calm_cluster.nodes[2]
    status, told = http(node, f"{path_of(dead)}/redrive", {"dry_run": True})
    assert (status, told["matched"]) == (200, 7)
    status, told = http(node, f"{path_of(dead)}/redrive", {"rate": 1})
    assert told["done"] == 5  # as many as fit within the request's time limit
    status, told = http(node, f"{path_of(dead)}/redrive", {"after": told["next"]})
    assert (told["done"], told["next"]) == (2, None)
    eventually(lambda: len(client.browse(origin).messages) == 7, LIMIT_S, "all of them back")


@pytest.mark.parametrize(
    ("path", "body", "status", "named"),
    [
        ("/messages?limit=many", None, 400, "limit"),
        ("/messages?state=lost", None, 400, "state"),
        ("/messages?odd=1", None, 400, "odd"),
        ("/messages?after=1", None, 400, "after"),
        ("/messages?older_than=soon", None, 400, "older_than"),
        ("/messages/12345678901234567890123", None, 400, "id"),
        ("/delete", {}, 400, "task_id"),
        ("/delete", {"limit": "ten"}, 400, "limit"),
        ("/delete", {"limits": 10}, 400, "limits"),
        ("/purge", {"limit": 0}, 400, "limit"),
        ("/purge", {"state": "lost"}, 400, "state"),
        ("/purge", {"to": "there"}, 400, "to"),
        ("/purge", {"ids": [-1]}, 400, "ids"),
        ("/purge", {"ids": [1, 2, 3], "limit": 2}, 400, "ids"),
        ("/purge", {"older_than": -1}, 400, "older_than"),
        ("/move", {"ids": [1]}, 400, "to"),
        ("/move", {"ids": [1], "to": "q", "routing_key": "k"}, 400, "routing_key"),
        ("/redrive", {"rate": 0}, 400, "rate"),
        ("/eat", {}, 404, "eat"),
    ],
)
def test_http_error_names_invalid_field(
    calm_cluster: Cluster, queue: str, path: str, body: object, status: int, named: str
) -> None:
    code, said = http(calm_cluster.nodes[0], path_of(queue) + path, body)
    assert code == status, said
    assert named in said["error"]


def test_http_api_rejects_content_type_that_cross_site_forms_can_send(
    calm_cluster: Cluster, queue: str
) -> None:
    path = path_of(queue) + "/purge"
    assert http(calm_cluster.nodes[0], path, {}, kind="text/plain")[0] == 415
    assert http(calm_cluster.nodes[0], "/tasks/revoke", {}, kind="text/plain")[0] == 415


# --- during failover and shutdown ---------------------------------------------------------


def test_browsing_returns_each_message_once_across_leader_failover(cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("long")
        ids = publish(client, "long", 1500)
        leader = cluster.leader_of_queue("long")
        node = next(node for node in cluster.nodes if node is not leader)
        seen: list[str] = []
        shown: list[str] = []
        after: Any = None
        path = f"{path_of('long')}/messages?limit=100"
        http_after = ""
        for number in range(15):
            page = client.browse("long", after=after, timeout=LIMIT_S)
            seen += [message.task_id for message in page.messages]
            after = page.next
            status, told = http(node, path + http_after)
            assert status == 200, told
            shown += [message["task_id"] for message in told["messages"]]
            http_after = f"&after={','.join(map(str, told['next'] or ()))}"
            if number == 5:
                cluster.kill(leader)
        assert seen == shown == ids


def test_http_session_does_not_delay_or_outlive_node_shutdown(cluster: Cluster) -> None:
    asked, other = cluster.nodes[0], cluster.nodes[1]
    assert http(asked, "/locks")[0] == 200
    eventually(
        lambda: "http" in [view.client.get("name") for view in cluster.status(other).sessions],
        LIMIT_S,
        "the session on the other node",
    )
    process = asked.process
    assert process is not None
    process.send_signal(signal.SIGTERM)
    assert process.wait(LIMIT_S / 2) == 0
    eventually(lambda: not cluster.status(other).sessions, LIMIT_S, "the end of the session")


@pytest.mark.timing
def test_scanning_long_queue_does_not_delay_other_clients(
    calm_cluster: Cluster, client: Client, queue: str
) -> None:
    """A filter without matches scans the whole queue, one bounded page at a time."""
    with Client(calm_cluster.url) as worker:
        for _ in range(10):
            publish(client, queue, 3000)
        worker.declare_queue("quick")

        def took() -> float:
            began = time.monotonic()
            worker.publish(b"quick", routing_key="quick")
            return time.monotonic() - began

        alone = median(took() for _ in range(30))
        looked = pages = 0
        waits: list[float] = []
        after: Any = None
        while True:
            page = client.browse(queue, after=after, task="no.such.task")
            assert page.messages == []
            looked, pages, after = looked + page.looked, pages + 1, page.next
            waits.append(took())
            if after is None:
                break
        assert looked == 30_000
        assert pages >= 30
        assert median(waits) < max(0.2, 5 * alone), "more than a busy machine explains"
        worker.delete_queue("quick")


def test_log_level_is_changed_at_runtime(calm_cluster: Cluster) -> None:
    def details() -> list[int]:
        """Connect a client to each node and return each node's count of DEBUG lines."""
        for node in calm_cluster.nodes:
            with Client(calm_cluster.url_of(node)) as client:
                client.open()
        return [node.log().count(" DEBUG ") for node in calm_cluster.nodes]

    before = details()
    raftmq(calm_cluster, "cluster", "log-level", "debug", text=True)
    said = raftmq(calm_cluster, "cluster", "log-level", text=True)
    assert said.splitlines()[1:] == [f"{node.id}    debug" for node in calm_cluster.nodes]
    try:
        assert all(count > few for count, few in zip(details(), before, strict=True))
    finally:
        said = raftmq(calm_cluster, "cluster", "log-level", "info", text=True)
    assert said == "n1, n2, n3 log at level info\n"
    assert details() == details()

    words = ("cluster", "log-level", "info", "--node", "n9")
    assert "no running node 'n9'" in raftmq(calm_cluster, *words, code=1, text=True)
