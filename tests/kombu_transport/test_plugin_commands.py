"""Tests that `celery raftmq` runs the `raftmq` commands as the application would connect."""

import json
import shlex
import signal
import subprocess
import sys

import click
import pytest

from broker.cli import cli
from broker.cli.contexts import UrlOption
from broker.client import Client
from tests.end_to_end.operations import TASK, publish
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster, eventually, python_environment
from tests.support.entry_points import python_path
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

LOGIN = "p@ss/word;1"


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """Yield an application's settings, and an admin's client in its virtual host."""
    folder = tmp_path_factory.mktemp("secured")
    trust = Authority(folder / "ca").issue("node", "127.0.0.1")
    with Cluster(folder / "cluster", nodes=1, settings=secured_by(trust)) as cluster:
        cluster.wait_settled()
        address = cluster.nodes[0].address
        with Client(f"raftmqs://admin:{PASSWORD}@{address}/shop?ca={trust.ca}") as client:
            client.add_user("shop", {"shop": "app"}, LOGIN)
            settings = {
                "broker_url": f"raftmq://{address}/shop",
                "broker_user": "shop",
                "broker_password": LOGIN,
                "broker_use_ssl": {"ca_certs": trust.ca},
                "broker_transport_options": {"connection_name": "of-shop"},
            }
            yield settings, client


@pytest.fixture
def client(secured):
    client = secured[1]
    client.declare_queue("work")
    client.purge_queue("work")
    publish(client, "work", 2)
    return client


@pytest.fixture
def start(secured, tmp_path):
    started = []

    def start(line, *, before="", environment=(), **settings):
        source = f"import celery\napp = celery.Celery()\napp.conf.update({secured[0] | settings})\n"
        (tmp_path / "shop.py").write_text(source)
        process = subprocess.Popen(
            [sys.executable, "-m", "celery", *shlex.split(f"-A shop {before} raftmq {line}")],
            cwd=tmp_path,
            env=python_environment(**python_path(tmp_path / "installed"), **dict(environment)),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        with process:
            process.terminate()


@pytest.fixture
def run(start):
    def run(line, code=0, **how):
        process = start(line, **how)
        out, err = process.communicate(timeout=60)
        assert process.returncode == code, out + err
        return out if code == 0 else out + err

    return run


def waiting(client):
    return len(client.browse("work").messages)


def test_command_uses_login_tls_and_virtual_host_of_application(client, run, tmp_path):
    elsewhere = f"raftmq://127.0.0.1:{free_port()}//"
    (tmp_path / ".env").write_text(f"RAFTMQ_URL={elsewhere}\n")
    environment = {"RAFTMQ_URL": elsewhere, "RAFTMQ_CONTEXT": "other"}
    for line in ("queue list --json", "-o json queue list"):
        queues = json.loads(run(line, environment=environment))
        assert [(each["name"], each["ready"]) for each in queues] == [("work", 2)]
    assert "requires the operator role" in run("queue pause work", 1)


def test_http_command_uses_login_and_tls_of_application(run):
    assert json.loads(run("top --json"))["overview"]["node"] == "n1"
    assert "user 'shop' has no role there" in run("status", 1)


def test_login_in_env_file_does_not_replace_that_of_application(client, run, tmp_path):
    (tmp_path / ".env").write_text(f"RAFTMQ_USER=admin\nRAFTMQ_PASSWORD={PASSWORD}\n")
    run("queue purge work --yes", 1, broker_user=None, broker_password=None)
    assert waiting(client) == 2


def test_change_needs_confirmation_and_applies_filter(client, run):
    publish(client, "work", task="other")
    assert "--yes" in run(f"queue purge work --task {TASK}", 2)
    assert "--task is empty" in run("queue purge work --task '' --yes", 2)
    assert json.loads(run(f"queue purge work --task {TASK} --yes --json"))["done"] == 2
    assert waiting(client) == 1


@pytest.mark.parametrize(
    "line",
    [
        f"purge --task {TASK} -Q work --yes",
        "peek work",
        "queues",
        "scheduled",
        "dead",
        "queue purge work --yes --url raftmq://127.0.0.1:1//",
        "--context other queue purge work --yes",
    ],
)
def test_unknown_command_or_other_address_is_rejected(client, run, line):
    output = run(line, 2)
    assert "No such command" in output or "uses the application's URL" in output
    assert waiting(client) == 2


def test_misspelled_command_of_the_application_is_suggested(run):
    assert "Did you mean 'check'" in run("chek", 2)


def test_commands_without_address_are_rejected(run):
    def connects(command):
        below = command.commands.values() if isinstance(command, click.Group) else ()
        return any(isinstance(each, UrlOption) for each in command.params) or any(
            map(connects, below)
        )

    local = {name for name, command in cli.commands.items() if not connects(command)}
    for name in local - {"manual"}:
        assert f"run `raftmq {name}`" in run(f"{name} --help", 2)


def test_suggested_command_targets_same_cluster_without_password(run):
    output = run("task show unknown", 1, before="--result-backend redis://:hunter2@127.0.0.1:1")
    prefix = "celery -A shop --result-backend 'redis://:***@127.0.0.1:1' raftmq"
    assert f"`{prefix} task list unknown`" in output and "hunter2" not in output
    assert "`celery -A shop raftmq queue list`" in run("queue browse unknown", 1)
    assert "`celery -A shop raftmq queue purge`" in run("purge", 2)


def test_other_broker_or_invalid_option_is_a_usage_error(run):
    assert "needs a raftmq:// URL" in run("queue list", 2, broker_url="memory://")
    assert "request_timeout" in run("status", 2, broker_transport_options={"request_timeout": "x"})


def test_unreachable_cluster_exits_with_2(run):
    assert "--url" not in run("queue list", 2, broker_url=f"raftmq://127.0.0.1:{free_port()}//")


def test_sigterm_stops_command_and_its_named_session(client, start):
    def sessions():
        return [each for each in client.inspect("sessions") if "of-shop" in each["client"].values()]

    eventually(lambda: not any(each["connected"] for each in sessions()), 10, "no session")
    process = start("queue list --watch")
    eventually(lambda: any(each["connected"] for each in sessions()), 30, "the session")
    process.terminate()
    process.communicate(timeout=10)
    assert process.returncode == -signal.SIGTERM
