"""Tests that names are escaped so that terminals and HTTP clients do not interpret them."""

import json
import logging
import re
import sys
from collections.abc import Iterator

import pytest
from celery import Celery
from celery.exceptions import TimeoutError as CeleryTimeoutError

from broker.client import Client, TaskFilter
from broker.errors import NotFound
from broker.server.log_format import JsonFormatter
from tests.broker.cli.runner import run  # noqa: F401
from tests.end_to_end.cli.terminal import Terminal
from tests.end_to_end.cli.unusual_app import NAME, TASK
from tests.end_to_end.queries import read
from tests.support.celery_worker import Worker
from tests.support.cluster import ROOT, Cluster, eventually, python_environment

pytestmark = pytest.mark.slow

ESCAPED = r"a\x1b]0;title\x07\x7f\x9b\u200f\u202e\nFORGED"
CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u200f\u202e]|^FORGED", re.MULTILINE)
IDLE, FAILED, WAITING = (f"{NAME}.{word}" for word in ("idle", "failed", "waiting"))
WORDS = {"NAME": NAME, "TASK": TASK, "IDLE": IDLE, "FAILED": FAILED, "WAITING": WAITING}


def application(url: str) -> Celery:
    return Celery("unusual", broker=url, backend=url, set_as_current=False)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("names")
    with Cluster(folder, nodes=1) as cluster:
        cluster.wait_settled()
        with (
            Client(cluster.url, name=NAME) as client,
            application(cluster.url) as app,
            Worker(
                cluster.url,
                folder,
                pool="solo",
                queue=NAME,
                application="tests.end_to_end.cli.unusual_app",
            ),
        ):
            for name in (".", "..", "=.."):
                client.declare_queue(name)
            step = app.signature(TASK, [NAME], queue=IDLE, headers={"x-key": NAME})
            step.clone().apply_async(task_id=WAITING, link=step.clone(), link_error=step.clone())
            step.clone().apply_async(countdown=3600)
            step.clone().apply_async(task_id=FAILED, queue=NAME)
            client.set_policy(NAME, "title", {"dead-letter-exchange": NAME})
            client.cache(NAME).put(NAME, NAME)
            eventually(lambda: client.tasks.history(TaskFilter()).runs, 60, "the failure")
            with client.lock(NAME):
                yield cluster


def test_prompt_escapes_control_characters(node: Cluster) -> None:
    command = [sys.executable, "-m", "broker.cli", "queue", "delete", NAME]
    with Terminal(command, python_environment(RAFTMQ_URL=node.url)) as terminal:
        assert ESCAPED in terminal.type("", "[y/N]", 60)


COMMANDS = """
    cache show NAME --cache NAME; cache stats; cache delete NAME --cache NAME --dry-run
    cache flush --cache NAME --dry-run; deploy mark NAME --note NAME; deploy list
    exchange create NAME; exchange list; exchange bindings; exchange delete NAME --dry-run
    queue bind IDLE NAME --routing-key NAME; queue unbind IDLE NAME --routing-key NAME
    key set IDLE NAME --weight 2; key hold IDLE NAME 1s; key purge IDLE NAME --dry-run; key stats
    lock list; lock show NAME; lock break NAME --dry-run; lock break IDLE --dry-run
    policy list; policy delete NAME --dry-run; policy set IDLE title max-length=0 --dry-run
    policy set NAME title max-length=100; queue list; queue show IDLE; queue show FAILED
    queue create WAITING; publish WAITING NAME; get WAITING --json
    queue delete WAITING --yes; queue delete IDLE; queue delete IDLE --dry-run
    queue browse IDLE; queue peek IDLE; queue keys IDLE; queue history IDLE
    queue pause IDLE; queue resume IDLE; queue purge IDLE; queue purge IDLE --dry-run
    queue move IDLE --to NAME --dry-run; queue redrive IDLE --dry-run; session list; status; doctor
    schedule list; task list; task failures; task stats; task counts; task workflows
    task show FAILED; task show WAITING; task show NAME; task stack WAITING
    task dismiss WAITING IDLE --dry-run; task dismiss WAITING; task dismiss IDLE --yes
    task revoke WAITING --dry-run; task revoke IDLE --yes; task forget FAILED --dry-run
    task retry FAILED --dry-run; task retry --task TASK --dry-run; task erase --task TASK --dry-run
    task pause TASK; task paused; task resume TASK; task send TASK --queue IDLE
    task dismiss WAITING IDLE --yes; worker list; worker show w1@test; top --once
    worker stop-queue w1@test NAME --dry-run
    warning mute RaftMQQueueWithoutConsumers 1h --queue IDLE; warning muted
"""


def test_output_has_no_control_characters(node, run) -> None:  # noqa: F811
    unescaped = []
    for command in re.findall(r"\w[^;\n]*", COMMANDS):
        words = [WORDS.get(word, word) for word in command.split()]
        for form in ((), ("--json",)):
            done = run(*words, *form, RAFTMQ_URL=node.url)
            is_invalid = done.code == 2 and "without a terminal" not in done.err
            if is_invalid or CONTROLS.search(done.out + done.err):
                unescaped.append((command, *form, done.out + done.err))
    assert unescaped == []


def test_json_keeps_the_value_of_an_escaped_name(node, run) -> None:  # noqa: F811
    assert json.loads(run("queue", "show", NAME, "--json", "--url", node.url).out)["name"] == NAME
    exported = run("definitions", "export", "--url", node.url).out
    assert not CONTROLS.search(exported)
    assert NAME in [each["name"] for each in json.loads(exported)["queues"]]


def test_commands_print_only_through_the_terminal_module() -> None:
    printing = re.compile(r"click\.s?echo\b|(?<![\w.])print\(")
    files = (ROOT / "broker/cli").rglob("*.py")
    found = {each.name for each in files if printing.search(each.read_text("utf-8"))}
    assert found == {"terminal.py", "progress.py", "python_build.py"}


def test_errors_escape_names(node: Cluster) -> None:
    with Client(node.url) as client, pytest.raises(NotFound, match=re.escape(ESCAPED)):
        client.purge_queue(FAILED)
    with application(node.url) as app, pytest.raises(CeleryTimeoutError) as timeout:
        app.send_task(TASK, queue=IDLE, countdown=3600).get(timeout=1)
    assert f"Task {ESCAPED}.task[" in str(timeout.value)


def test_json_log_of_a_node_escapes_names() -> None:
    line = JsonFormatter("n1").format(logging.makeLogRecord({"msg": NAME, "name": "raftmq.node"}))
    assert not CONTROLS.search(line) and json.loads(line)["message"] == NAME


def test_only_raftmqs_log_records_are_escaped(node, caplog) -> None:
    with application(node.url) as app, app.connection_for_write() as connection:
        connection.connect()
    error = ValueError(NAME)
    for name in ("kombu_transport.worker.settlement", "shop"):
        logging.getLogger(name).warning("%s %s %r %d", NAME, error, error, 1)
    own, other = caplog.messages[-2:]
    assert not CONTROLS.search(own) and own.endswith(f"{error!r} 1")
    assert other == f"{NAME} {NAME} {error!r} 1"


@pytest.mark.parametrize(("segment", "name"), [("=.", "."), ("=..", ".."), ("%3D..", "=..")])
def test_escaped_dot_segment_addresses_its_queue(node: Cluster, segment: str, name: str) -> None:
    assert read(node.nodes[0], f"/queues/%2F/{segment}")["name"] == name
