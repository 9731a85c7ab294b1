"""Tests that a dry run rejects what the real run rejects."""

import json

import pytest

from tests.broker.cli.runner import run  # noqa: F401
from tests.end_to_end.http_calls import ADMIN, ask, client_of
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import ROOT, Cluster

pytestmark = pytest.mark.slow

LIVE_EXPORT = ROOT / "tests/broker/definitions/definitions-running-workers.json"
"""From RabbitMQ 3.10, while one worker consumed a broadcast queue and another a quorum queue."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dry")
    settings = secured_by(Authority(folder / "ca").issue("n1", "127.0.0.1")) | {"no_proxy": "*"}
    with Cluster(folder, nodes=1, settings=settings) as cluster:
        cluster.wait_ready()
        with client_of(cluster) as client:
            for role in ("monitor", "app"):
                client.add_user(role, {"*": role}, PASSWORD)
            client.declare_queue("q")
            client.declare_queue("own", exclusive=True)
            client.publish(b"x", "", "q")
            client.publish(b"x", "", "own")
            client.declare_exchange("e")
            result = {"status": "FAILURE", "name": "t", "args": [], "kwargs": {}, "queue": "q"}
            client.results.put("celery-task-meta-failed", json.dumps(result).encode())
            client.set_policy("p", "^none$", {"max-length": 1})
            with client.lock("door"):
                yield cluster


@pytest.fixture
def both(cluster, run):  # noqa: F811
    """Return a function that runs a command as a dry run, and then for real."""

    def both(*words, user="admin"):
        url = f"raftmq://{user}:{PASSWORD}@{cluster.nodes[0].address}//"
        asks = words[1] not in ("pause", "resume")
        return run(*words, "--dry-run", RAFTMQ_URL=url), run(
            *words, *["--yes"] * asks, RAFTMQ_URL=url
        )

    return both


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("policy set new ( max-length=1", "pattern"),
        ("policy set new a colour=red", "not a policy setting"),
        ('policy set new a {"rate":"fast"}', "must be a rate"),
        ("policy set new a max-length=1 --apply-to exchanges", "not a policy setting"),
        (f"policy set {'n' * 256} a max-length=1", "255"),
        ("exchange delete amq.direct", "cannot be deleted"),
        ("queue delete q --if-empty", "not empty"),
        ("queue delete own", "exclusive"),
        ("queue pause own", "exclusive"),
        ("queue resume own", "exclusive"),
        ("queue purge own", "exclusive"),
        ("queue move q --to none", "none"),
        ("task retry failed --queue none", "none"),
        ("user delete admin", "only admin"),
        ("cluster drain n1", "no other node can lead"),
        ("cluster transfer 99 n1", "not a voter of shard 99"),
    ],
    ids=lambda text: text[:40],
)
def test_dry_run_rejects_an_invalid_change(both, command, reason):
    for result in both(*command.split()):
        assert result.code == 1 and reason in result.err


@pytest.mark.parametrize(
    ("user", "command"),
    [
        ("monitor", "queue delete q"),
        ("monitor", "queue purge q"),
        ("app", "queue pause q"),
        ("app", "policy set p a max-length=1"),
        ("app", "policy delete p"),
        ("app", "task pause t --force"),
        ("app", "task history-limits --keep 1d"),
        ("app", "lock break door"),
        ("app", "cluster undrain n1"),
    ],
)
def test_dry_run_requires_the_role(both, user, command):
    for result in both(*command.split(), user=user):
        assert result.code == 1 and " role in " in result.err


def test_dry_run_rejects_a_policy_beyond_the_limit(cluster, both):
    def set_limit(count):
        assert (
            ask(cluster.nodes[0], "/cluster/limits", ADMIN, "POST", {"policies_max": count})[0]
            == 200
        )

    set_limit(1)
    for result in both("policy", "set", "second", "^none$", "max-length=1"):
        assert result.code == 1 and "(policies_max)" in result.err
    assert [each.code for each in both("policy", "set", "p", "^none$", "max-length=2")] == [0, 0]
    set_limit(100)


def test_dry_run_of_a_valid_membership_change_changes_nothing(cluster):
    node, change = cluster.nodes[0], {"node": "n2", "address": "127.0.0.1:1", "dry_run": True}
    assert ask(node, "/cluster/add", ADMIN, "POST", change)[0] == 200
    assert [each["node"] for each in ask(node, "/cluster/members", ADMIN)[1]["nodes"]] == ["n1"]


def test_export_of_a_running_rabbitmq_is_imported_without_its_temporary_queues(cluster, both):
    planned, imported = both("definitions", "import", LIVE_EXPORT, "--json")
    answer = json.loads(imported.out)
    assert (planned.code, imported.code) == (0, 0)
    assert json.loads(planned.out) == {**answer, "dry_run": True}
    created = {each["name"] for each in answer["changes"] if each["kind"] == "queue"}
    assert created == {"celery", "orders", "w0@web1.dq2"}
    for name in ("bcast.", "celery_delayed_27", "w0@web1.celery.pidbox", "guest"):
        assert name in "".join(answer["unneeded"])
    with client_of(cluster) as client:
        assert not [each for each in client.inspect("exchanges") if "delayed" in each["name"]]
        assert client.inspect("bindings", queue="orders")


@pytest.mark.parametrize(("user", "applied"), [("admin", 4), ("app", 0)])
def test_dry_run_of_an_import_rejects_the_same_entries(cluster, both, tmp_path, user, applied):
    definitions = {
        "limits": {"none_max": 1, "queues_max": 0},
        "exchanges": [
            {"name": "amq.own"},
            {"name": "n" * 256},
            {"name": "alternate", "arguments": {"alternate-exchange": 1}},
        ],
        "queues": [
            {"name": ""},
            {"name": "length", "arguments": {"x-max-length": "ten"}},
            {"name": "rate", "arguments": {"x-rate": "fast"}},
        ],
        "bindings": [
            {"source": "none", "destination": "q"},
            {"source": "e", "destination": "length"},
            {"source": "amq.headers", "destination": "q", "arguments": {"x-match": "some"}},
        ],
        "policies": [
            {"name": "pattern", "pattern": "(", "definition": {"max-length": 1}},
            {"name": "valid", "vhost": user, "pattern": "c", "definition": {"rate": "0.5/s"}},
        ],
        "users": [
            {"name": "a:b"},
            {"name": "local", "grants": {"/": "admin"}},
            {"name": f"by {user}", "password": "secret"},
        ],
        "paused_tasks": [{"name": f"by {user}"}, {"name": "other", "vhost": user}, {"name": ""}],
    }
    (tmp_path / "in.json").write_text(json.dumps(definitions))
    planned, imported = (
        json.loads(each.out)
        for each in both("definitions", "import", "in.json", "--json", user=user)
    )
    assert planned["changes"] == imported["changes"] and len(planned["changes"]) == applied
    assert len(planned["failed"]) == len(imported["failed"])
    if user == "admin":
        assert planned["failed"] == imported["failed"]


@pytest.fixture
def rejected_entries(both, tmp_path):
    """Return a function that imports definitions, and returns the errors that both runs report."""

    def rejected_entries(**definitions):
        (tmp_path / "in.json").write_text(json.dumps(definitions))
        runs = both("definitions", "import", "in.json", "--json")
        planned, imported = (json.loads(each.out)["failed"] for each in runs)
        assert planned == imported
        return [error.split("'")[1] for error in planned]

    return rejected_entries


def test_dry_run_of_an_import_applies_its_limit_on_names(rejected_entries):
    queues = [{"name": "8 bytes."}, {"name": "9 bytes.."}]
    lowered = rejected_entries(
        limits={"name_bytes_max": 8}, queues=queues, users=[{"name": "not declared"}]
    )
    kept = rejected_entries(queues=queues)
    raised = rejected_entries(limits={"name_bytes_max": 255}, queues=queues)
    assert (lowered, kept, raised) == (["9 bytes.."], ["9 bytes.."], [])


def test_dry_run_of_an_import_checks_the_virtual_hosts_of_grants(rejected_entries):
    vhosts = {"missing": " missing", "long": "v" * 256, "old": " old", "new": " new"}
    assert rejected_entries(queues=[{"name": "q", "vhost": " old"}]) == []
    users = [{"name": name, "grants": {vhost: "app"}} for name, vhost in vhosts.items()]
    queues = [{"name": "q", "vhost": " new"}]
    assert rejected_entries(queues=queues, users=users) == ["missing", "long"]
