"""Tests that each command needs the same role as its HTTP route."""

import json
import re
from pathlib import Path

import amqp
import msgspec
import pytest
from celery import Celery
from click.testing import CliRunner

import raftmq
from broker.actions.catalog import CLIENT_ACTIONS
from broker.actions.tasks import worker_control
from broker.actions.tasks.pauses import ListPausedTasks
from broker.cli import cli
from broker.errors import AccessRefused
from broker.health.schedules import overdue_text
from broker.wire.access import Role
from tests.end_to_end.http_calls import ask, basic, client_of
from tests.end_to_end.operations import TASK, publish
from tests.kombu_transport.beat.support import HOURLY, store_in_the_past
from tests.support.celery_worker import Worker
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

ROLES = (Role.MONITOR, Role.APP, Role.OPERATOR, Role.ADMIN)
ARGUMENTS = {
    "key set": "x x --weight 2",
    "key hold": "x x 1s",
    "policy set": "x ^x$ max-length=99",
    "message show": "x 1",
    "task pause": "x --force",
    "task history-limits": "--keep 30d",
    "task purge-results": "--older-than 1h",
    "task dismiss": "{task}",
    "task revoke": "{task}",
    "task stack": "{task}",
    "task terminate": "{task}",
    "schedule show": "x --app x",
    "task retry": "--queue x",
    "task erase": "--queue x",
    "schedule set": "x x --every 1h --app x",
    "cache show": "x --cache x",
    "cache delete": "x --cache x",
    "cache flush": "--cache x",
    "session end": "{session}",
    "warning mute": "RaftMQTasksFail 1h",
    "warning unmute": "RaftMQTasksFail",
    "webhook set": "{node}/health",
}
"""The arguments of the actions for which an `x` per required field is not enough."""
HANDWRITTEN = {
    "status": "GET /status",
    "cluster members": "GET /cluster/members",
    "cluster limits": "GET /cluster/limits",
    "session list": "GET /sessions",
    "exchange bindings": "GET /bindings",
    "security status": "GET /security",
    "user add y": "POST /users",
    "user grant x --role app": "PUT /users/{name}",
    "queue list": "GET /queues",
    "queue browse x": "GET /queues/{vhost}/{name}/messages",
    "queue purge x --yes": "POST /queues/{vhost}/{name}/purge",
    "publish x x": "POST /queues/{vhost}/{name}/publish",
    "get x": "POST /queues/{vhost}/{name}/take",
    "task send x --queue x": "POST /tasks",
    "task show {task}": "GET /tasks/{id}",
    "task retry {task}": "POST /tasks/{id}/again",
    "lock list": "GET /locks",
    "lock graph": "GET /locks/waits",
    "lock deadlocks": "GET /locks/deadlocks",
    "lock break x --yes": "DELETE /locks/{vhost}/{name}",
}


def commands_and_roles():
    reference = (Path(__file__).parents[3] / "docs/reference/http.md").read_text()
    roles = dict(re.findall(r"^\| `(\w+ /[^`]*)`[^|]*\| `(\w+)`", reference, re.MULTILINE))
    for line, route in HANDWRITTEN.items():
        yield line, Role[roles[route].upper()]
    for action in CLIENT_ACTIONS:
        if action in worker_control.ACTIONS:  # these need a worker; see below
            continue
        group, verb = action.command.split()
        if verb not in cli.commands[group].commands:  # served only over HTTP
            continue
        required = " ".join("x" for each in msgspec.structs.fields(action) if each.required)
        words = ARGUMENTS.get(action.command, required)
        yield f"{action.command} {words} {'--yes' * action.asks}", action.role


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("roles")
    settings = secured_by(Authority(folder / "ca").issue("node", "127.0.0.1")) | {"no_proxy": "*"}
    with Cluster(folder / "cluster", nodes=1, settings=settings) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as client:
            client.add_user("x", {}, "right")
            for role in ROLES:
                client.add_user(role.name, {"*": role.name.lower()}, "right")
        yield cluster


def run_as(cluster, role, line, vhost="/"):
    url = f"raftmq://{role.name}:right@{cluster.nodes[0].address}/{vhost}"
    return CliRunner().invoke(cli, [*line.split(), "--url", url])


@pytest.mark.parametrize(("line", "needed"), list(commands_and_roles()))
def test_command_needs_the_role_of_its_route(cluster, line, needed):
    with client_of(cluster) as client:
        client.declare_queue("x")
        client.declare_exchange("x", "direct")
        client.cache("x").put("x", 1)
        client.pause_task("x")
        if line.startswith("lock"):
            client.lock("x").acquire()
        client.purge_queue("x")
        (task,) = publish(client, "x")
        publish(client, "x", task="x")
        if line.startswith(("task stack", "task terminate")):
            assert client.channel().get("x")
        if line.startswith("task discard"):
            client.channel().consume("x")
            eventually(lambda: ListPausedTasks().act(client)[0].count, 10, "a call to be set aside")
        line = line.format(task=task, session=client.session, node=cluster.nodes[0].http_url)
        for role in ROLES[: ROLES.index(needed) + 1][-2:]:
            result = run_as(cluster, role, line)
            assert isinstance(result.exception, SystemExit | None) and result.exit_code < 2, (
                result.output
            )
            is_refused = bool(
                result.exit_code and re.search(r"requires the \w+ role", result.output)
            )
            assert is_refused == (role < needed), (role, result.output)


def test_monitor_sees_a_worker_that_only_app_can_change(cluster, tmp_path):
    url = f"raftmq://APP:right@{cluster.nodes[0].address}/work"

    def command(role, line):
        return run_as(cluster, role, f"worker {line}", "work")

    with Worker(url, tmp_path, name="a?b"):
        eventually(lambda: "a?b@test" in command(Role.APP, "list").output, 30, "the worker")
        seen = json.loads(command(Role.MONITOR, "show a?b@test --json").stdout)
        assert seen["details"]["queues"] == [{"name": "celery", "consuming": True}]
        assert "recent" not in seen
        arguments = ("celery", "celery", "1", "--yes")
        for action, words in zip(worker_control.ACTIONS, arguments, strict=True):
            line = f"{action.verb} a?b@test {words}"
            assert "requires the app role" in command(Role.MONITOR, line).output
            assert command(action.role, line).exit_code == 0


@pytest.mark.parametrize("option", ["", "--json", "--no-timeline"])
def test_monitor_is_told_that_it_cannot_see_a_finished_task(cluster, option):
    with client_of(cluster) as client:
        client.results.put("celery-task-meta-done", b'{"status": "SUCCESS", "result": 3}')
    assert run_as(cluster, Role.APP, f"task show done {option}").exit_code == 0
    result = run_as(cluster, Role.MONITOR, f"task show done {option}")
    assert result.exit_code == 1 and "requires the app role" in result.stderr
    assert "unknown" not in result.output.lower()
    assert "role" not in run_as(cluster, Role.APP, f"task show absent {option}").output


def test_monitor_gets_the_same_summaries_as_app(cluster):
    with client_of(cluster, "shop") as client:
        client.declare_queue("q")
        publish(client, "q", 2)
        publish(client, "q", task="other")
        store_in_the_past(client, 7200).set({"late": HOURLY})
    for role in (Role.MONITOR, Role.APP):
        counts = run_as(cluster, role, f"task counts --task {TASK} --json", "shop")
        assert json.loads(counts.stdout)["queued"] == 2
        for line in ("schedule overdue", "doctor"):
            assert (
                overdue_text("shop", False, "shop")
                in run_as(cluster, role, f"{line} --json", "shop").output
            )


def test_operator_of_one_virtual_host_cannot_resume_the_cluster(cluster):
    with client_of(cluster) as client:
        client.add_user("local", {"/": "operator"}, "right")
    url = f"raftmq://local:right@{cluster.nodes[0].address}//"
    result = CliRunner().invoke(cli, ["cluster", "resume", "--url", url])
    assert result.exit_code and "in all virtual hosts" in result.output


@pytest.fixture(scope="module")
def workflow_id(cluster):
    """A chain in the virtual host `ours`, and a user who has only `theirs`."""
    with client_of(cluster) as client:
        client.add_user("stranger", {"theirs": "operator"}, "right")
    with app_of(cluster, "APP", "ours") as app:
        return (app.signature("first") | app.signature("last")).apply_async().id


def app_of(cluster, user, vhost):
    url = f"raftmq://{user}:right@{cluster.nodes[0].address}/{vhost}"
    return Celery(broker=url, set_as_current=False)


@pytest.mark.parametrize(
    ("user", "vhost"), [("stranger", "theirs"), ("stranger", "ours"), ("MONITOR", "ours")]
)
def test_only_app_role_of_its_virtual_host_sees_or_cancels_a_workflow(
    cluster, workflow_id, user, vhost
):
    id, node, is_refused = workflow_id, cluster.nodes[0], vhost == "ours"
    with app_of(cluster, user, vhost) as app:
        url, job = app.conf.broker_url, raftmq.workflow(app, id)
        if is_refused:
            for method in (job.status, job.cancel):
                with pytest.raises(amqp.AccessRefused if user == "stranger" else AccessRefused):
                    method()
        else:
            assert job.status().state == "unknown" and not job.cancel().found
    for line in ("status", "status --workflow", "revoke --yes", "dismiss --yes"):
        result = CliRunner().invoke(cli, ["task", *line.split(), id, "--url", url])
        assert "first" not in result.output and "queued:" not in result.output
        assert not is_refused or result.exit_code
    assert id not in CliRunner().invoke(cli, ["task", "workflows", "--url", url]).output
    requests = [
        ("GET", f"/tasks/{id}/status?vhost={vhost}", None),
        ("GET", f"/workflows?vhost={vhost}", None),
        *(
            ("POST", "/tasks/revoke", {"task_ids": [id], "vhost": vhost, **options})
            for options in ({}, {"workflow": True}, {"workflow": True, "dry_run": True})
        ),
    ]
    for method, path, body in requests:
        # A node shares this response between identical requests.
        assert ask(node, f"/tasks/{id}/status?vhost=ours", basic("APP"))[1]["total"] == 2
        status, answer, _ = ask(node, path, basic(user), method, body)
        assert status == (403 if is_refused else 200), answer
        assert not answer.get("workflows") and not answer.get("total")
    with app_of(cluster, "APP", "ours") as app:
        status = raftmq.workflow(app, id).status()
    assert (status.state, status.total) == ("queued", 2)
