"""Tests that operator input takes effect on a real node and is recorded in the audit log."""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from broker.actions.action import ReadAction
from broker.actions.catalog import CLIENT_ACTIONS
from broker.cli import cli
from broker.client import Client, TaskFilter
from broker.client.schedules import Description, describe
from broker.wire.task_ends import EndState, KeptMessage, TaskEnd, encode_end
from tests.end_to_end.http_calls import call, done
from tests.end_to_end.operations import audit_log, run
from tests.end_to_end.queues.tenants import fill
from tests.support.cluster import Cluster, eventually
from tests.support.receiver import Receiver

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("operator"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


def test_every_mutating_cli_action_is_audited(cluster: Cluster) -> None:
    with Client(cluster.url) as client, Client(cluster.url) as other, Receiver() as receiver:
        client.declare_queue("of-application")
        client.results.put("celery-task-meta-of-application", b"{}")
        client.results.delete("celery-task-meta-of-application")
        assert "of-application" not in json.dumps(audit_log(cluster))

        client.results.put("celery-task-meta-paid", b"{}")
        client.results.put("celery-task-meta-old", b"{}")
        record_failures(cluster, "failing", [("pay", "timeout")])
        describe(client.results, "shop", Description(1, []))
        fill(client, "q", {"k": 1})
        client.declare_exchange("e", "direct")
        client.add_user("ann", {"/": "app"}, "a long password")
        for id in ("t", "finished"):
            task = {"task": "t", "task_id": id, "queue": "of-application"}
            done(cluster.nodes[0], "POST", "/tasks", task)
        other.declare_queue("of-application", passive=True)
        session = max(
            each["id"] for each in client.inspect("sessions") if not each["client"]["name"]
        )
        arguments = {
            "queue pause": "q",
            "queue resume": "q",
            "key set": "q k --weight 2",
            "key hold": "q k 1m",
            "key purge": "q k --yes",
            "exchange delete": "e --yes",
            "policy set": "p ^q$ max-length=9",
            "policy delete": "p --yes",
            "queue delete": "q --yes",
            "task retry": "--queue failing --yes",
            "task erase": "--queue failing --yes",
            "task forget": "paid --yes",
            "task purge-results": "--older-than 0s --yes",
            "task pause": "pay --force",
            "task discard": "pay --yes",
            "task resume": "pay --rate 10/s",
            "task revoke": "t --yes",
            "task dismiss": "finished --yes",
            "task history-limits": "--keep 30d --yes",
            "deploy mark": "v1",
            "schedule set": "report shop.report --every 1h --app shop",
            "schedule pause": "report",
            "schedule resume": "report",
            "schedule run": "report",
            "schedule delete": "report --yes",
            "schedule forget": "shop",
            "cluster unwatch-backups": "",
            "cache flush": "--cache c --yes",
            "warning mute": "RaftMQTasksFail 1h",
            "warning unmute": "RaftMQTasksFail",
            "cluster resume": "",
            "webhook set": receiver.url,
            "webhook test": "",
            "webhook remove": "--yes",
            "user delete": "ann --yes",
            "session end": f"{session} --yes",
        }
        actions = {
            action.command: action
            for action in CLIENT_ACTIONS
            if not issubclass(action, ReadAction) and not action.is_routine
        }
        of_workers = {"task stack", "task terminate"}  # see test_hung_tasks.py
        of_workers |= {c for c in actions if c.startswith("worker ")}  # test_worker_control.py
        assert set(arguments) == set(actions) - of_workers
        del arguments["task discard"]  # it needs waiting calls; see test_task_pauses.py
        for command, words in arguments.items():
            before = audit_log(cluster)
            run(cluster, f"{command} {words}")
            new = [record["did"] for record in audit_log(cluster) if record not in before]
            assert new == [actions[command].audit_name()], command
    forgotten = next(each for each in audit_log(cluster) if each["did"] == "forget task")
    assert forgotten["what"] == {"vhost": "/", "id": "paid"}


def test_retry_of_successful_task_is_audited(cluster: Cluster) -> None:
    result = {"status": "SUCCESS", "name": "pay", "args": [], "kwargs": {}, "queue": "reruns"}
    with Client(cluster.url) as client:
        client.declare_queue("reruns")
        client.results.put("celery-task-meta-succeeded", json.dumps(result).encode())
    run(cluster, "task retry succeeded")
    record = audit_log(cluster)[0]
    assert (record["did"], record["outcome"]) == ("run tasks again", "done")
    assert record["what"] == {"vhost": "/", "chosen": {"task_id": "succeeded"}, "tasks": 1}


def test_alternative_rate_formats_are_accepted_for_policies_queues_and_keys(
    cluster: Cluster,
) -> None:
    for _ in range(2):
        run(cluster, "queue create rated --argument x-rate=0.5/s")
    run(cluster, "policy set rated ^rated$ rate-per-key=100/H")
    run(cluster, "key set rated k --rate 60/Min")
    view = json.loads(run(cluster, "queue keys rated --key k --json"))
    assert view["limits"] == {"rate": "1/2s", "rate-per-key": "100/h"}
    assert [key["rate"] for key in view["keys"]] == ["60/m"]
    too_fast = {"key": "k", "rate": "2000000.5/S"}
    status, answer = call(cluster.nodes[0], "PUT", "/queues/%2F/rated/keys", too_fast)
    assert status == 400 and "must allow 1 to 1000000 starts" in answer["error"]


def test_state_filter_applies_to_messages_selected_by_id(cluster: Cluster) -> None:
    node, queue = cluster.nodes[0], "/queues/%2F/mixed"
    done(node, "PUT", queue, {})
    done(node, "POST", f"{queue}/publish", {"body": "later", "delay": 3600})
    (message,) = done(node, "GET", f"{queue}/messages?state=scheduled")["messages"]
    id = message["id"]
    assert done(node, "GET", f"{queue}/messages?state=ready&ids={id}")["messages"] == []
    assert done(node, "POST", f"{queue}/delete", {"state": "ready", "ids": [id]})["done"] == 0
    for options, expected in (("--state ready", 0), ("--state scheduled", 1), ("", 1)):
        browsed = run(cluster, f"queue browse mixed --id {id} {options} --json")
        purged = run(cluster, f"queue purge mixed --id {id} {options} --dry-run --json")
        assert len(json.loads(browsed)["messages"]) == json.loads(purged)["matched"] == expected
    assert done(node, "POST", f"{queue}/delete", {"ids": [id]})["done"] == 1


@pytest.mark.parametrize(
    ("method", "path", "body", "field"),
    [
        ("POST", "/queues/%2F/q/redrive", {"routing_key": "k"}, "routing_key"),
        ("POST", "/queues/%2F/q/delete", {"ids": [1], "state": "gone"}, "state"),
        ("PUT", "/users/ann", {"keep_old": 60}, "keep_old"),
        ("POST", "/cluster/limits", {"surprise": 1}, "surprise"),
    ],
)
def test_request_field_that_would_have_no_effect_is_rejected(
    cluster: Cluster, method: str, path: str, body: dict, field: str
) -> None:
    status, answer = call(cluster.nodes[0], method, path, body)
    assert status == 400 and field in answer["error"]


def test_suggested_command_targets_same_cluster(cluster: Cluster) -> None:
    run(cluster, "queue create 'a b'")
    assert f"`raftmq queue resume 'a b' --url {cluster.url}`" in run(cluster, "queue pause 'a b'")
    url = cluster.url.replace("://", "://ann:s3cret@")
    output = CliRunner().invoke(cli, ["queue", "show", "a b", "--url", url]).output
    assert "ann:***@" in output and "s3cret" not in output


def record_failures(cluster: Cluster, queue: str, failures: list[tuple[str, str]]) -> None:
    """Report a failed run for each (task name, error message), as a worker does."""
    with Client(cluster.url) as client:
        client.declare_queue(queue)
        channel = client.channel()
        for name, message in failures:
            id = done(cluster.nodes[0], "POST", "/tasks", {"task": name, "queue": queue})["task_id"]
            delivery = channel.get(queue)
            kept = KeptMessage("", queue, 0, delivery.message.payload)
            end = TaskEnd(
                name, id, EndState.FAILURE, error="ValueError", message=message, kept=kept
            )
            delivery.end = encode_end(end)
            delivery.ack()
        eventually(
            lambda: len(list(client.tasks.runs(TaskFilter(queue=queue)))) == len(failures),
            30,
            "the failed runs",
        )


@pytest.mark.parametrize(
    ("queue", "task", "similar_task", "message"),
    [
        ("suffix", "orders.sync", "legacy.orders.sync", "timeout"),
        ("wildcard", "orders.*", "orders.sync", "it's $HOME"),
        ("no-break-space", "pay", "old.pay", "Montant invalide\u00a0: trop grand"),
        ("control", "pay", "old.pay", "bad\trow \x1b[m"),
    ],
)
def test_suggested_retry_command_selects_only_its_failure_cause(
    cluster: Cluster, queue: str, task: str, similar_task: str, message: str
) -> None:
    others = [(similar_task, message), (task, "another cause")]
    record_failures(cluster, queue, [(task, message), (task, message), *others])
    output = run(cluster, f"task failures --queue {queue}")

    def paste(label: str, *more: str) -> dict:
        line = re.search(rf"{label} +raftmq (.*)", output)[1]
        shell = subprocess.run(
            ["bash", "-c", f"printf '%s\\0' {line}"], capture_output=True, check=True
        )
        words = shell.stdout.decode().split("\0")[:-1]
        return json.loads(run(cluster, shlex.join([*words, *more, "--json"])))

    assert [each["task"] for each in paste("list the runs")["tasks"]] == [task, task]
    assert paste("retry the tasks", "--yes")["names"] == {task: 2}
    queued = done(cluster.nodes[0], "GET", f"/queues/%2F/{queue}/messages")["messages"]
    assert [each["task"] for each in queued] == [task, task]


@pytest.mark.parametrize(
    ("method", "path", "body", "error"),
    [
        ("POST", "/tasks/pause", {"name": "a" * 255}, "no task named"),
        ("POST", "/tasks/pause", {"name": "a" * 256}, "the limit is 255"),
        ("POST", "/tasks/resume", {"name": "a" * 256}, "the limit is 255"),
        ("POST", "/tasks/discard", {"name": "a" * 20_000}, "name has 20,000 characters"),
        ("POST", "/history/erase", {"text": "a" * 4097}, "the limit is 500"),
        ("GET", "/task-counts?task=" + "a" * 4097, None, "task has 4,097 characters"),
    ],
    ids=range(6),
)
def test_overlong_parameter_is_rejected_before_any_search(cluster, method, path, body, error):
    assert error in call(cluster.nodes[0], method, path, body)[1]["error"]


@pytest.mark.parametrize(
    ("words", "limit_mib"),
    [
        ("webhook set huge", 1),
        ("definitions import huge", 128),
        ("publish q -", 16),
        ("user add ann --password-file -", 1),
        ("context add big -", 1),
    ],
)
def test_huge_input_is_rejected_without_reading_it(cluster, tmp_path, words, limit_mib):
    command = f"ulimit -d 1000000; {shlex.quote(sys.executable)} -m broker.cli {words} < huge"
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(2 << 30)  # sparse
    environment = {**os.environ, "RAFTMQ_URL": cluster.url, "XDG_CONFIG_HOME": str(tmp_path)}
    result = subprocess.run(
        ["sh", "-c", command],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert f"the limit is {limit_mib << 20:,} bytes" in result.stderr
    assert result.returncode == 2 and "Traceback" not in result.stderr
