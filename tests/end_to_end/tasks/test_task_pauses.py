"""Tests of how operators pause tasks, and of what they see of paused and declined tasks."""

import json
import urllib.request

import pytest
from click.testing import CliRunner

from broker.cli import cli
from kombu_transport import task_state
from tests.browser.shop import Shop
from tests.end_to_end.http_calls import call, done
from tests.end_to_end.operations import audit_log, error_of, run, wait_until, waiting
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

CONFIRM = "shop.mail.confirm"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("pauses"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def running_shop(cluster, tmp_path_factory):
    with Shop(cluster.url, tmp_path_factory.mktemp("shop")) as shop, shop.worker():
        shop.run((CONFIRM,), ("shop.orders.pay", 1, "EUR"), ("shop.orders.pack", 1, "home"))
        yield shop


@pytest.fixture
def shop(running_shop, cluster):
    yield running_shop
    run(cluster, "queue purge celery --state scheduled --yes")
    for each in running_shop.client.paused_tasks():
        running_shop.client.resume_task(each.name)


def test_paused_calls_are_explained_and_resumed_at_rate(cluster, shop):
    assert "would pause task 'shop.mail.confirm'" in run(cluster, "task pause confirm --dry-run")
    done(cluster.nodes[0], "POST", "/tasks/pause", {"name": "confirm", "dry_run": True})
    assert waiting(cluster) == {}
    paused = json.loads(run(cluster, "task pause confirm --json"))
    assert paused == {"task": CONFIRM, "note": "", "dry_run": False}
    ids = [shop.send(CONFIRM) for _ in range(4)]
    later = shop.send("shop.report", 0, countdown=3600)
    wait_until(cluster, {(CONFIRM, "paused"): 4})

    assert task_state(shop.app, ids[0]).reason == "paused"
    assert "in queue celery: paused" in run(cluster, f"task show {ids[0]}")
    browsed = run(cluster, "queue browse celery --state scheduled")
    assert browsed.count("paused") == 4 and "previous run" not in browsed
    shown = run(cluster, "queue show celery")
    assert "4 calls of shop.mail.confirm set aside" in shown and "1 message scheduled for" in shown
    assert "SET ASIDE" in run(cluster, "queue list")
    schedule = json.loads(run(cluster, "schedule list --json"))
    assert (schedule["scheduled_count"], len(schedule["scheduled"])) == (1, 1)
    listed = done(cluster.nodes[0], "GET", "/scheduled?limit=2")
    assert [each["headers"]["id"] for each in listed["messages"]] == [later]

    runs = shop.runs()
    resumed = json.loads(run(cluster, "task resume confirm --rate 1/h --json"))
    assert resumed == {"task": CONFIRM, "calls": 4, "dry_run": False}
    wait_until(cluster, {(CONFIRM, "resuming"): 3})
    assert "1/h" in run(cluster, "task paused")
    assert "in queue celery: being resumed" in run(cluster, f"task show {ids[-1]}")
    done(cluster.nodes[0], "POST", "/tasks/resume", {"name": "confirm", "rate": "1000/s"})
    shop.wait_for(runs + 4)
    wait_until(cluster, {})
    record = audit_log(cluster)[0]
    assert (record["did"], record["what"]["paused"]) == ("pause task", False)


def test_mistyped_and_ambiguous_names_are_reported(cluster, shop):
    assert "'shop.mail.confirm'? To pause it anyway" in error_of(cluster, "task pause confrim")
    assert call(cluster.nodes[0], "POST", "/tasks/pause", {"name": "confrim"})[0] == 404
    assert waiting(cluster) == {}
    assert "did you mean 'shop.mail.confirm'?" in run(cluster, "task pause confrim --force")
    assert "Did you mean 'resume'" in error_of(cluster, "task unpause confrim")
    refused = call(cluster.nodes[0], "POST", "/tasks/resume", {"name": "confrim", "rate": 10})
    assert "rate: Expected `str`" in str(refused) and "send name" not in str(refused)
    assert waiting(cluster) == {("confrim", "paused"): 0}
    assert "did you mean 'confrim'?" in error_of(cluster, "task resume confirm")
    assert "shop.orders.pack, shop.orders.pay" in error_of(cluster, "task pause 'orders.*'")
    assert "no task" in error_of(cluster, "task pause 'none.*'")
    assert "such as 50/s" in error_of(cluster, "task resume confrim --rate fast")
    assert call(cluster.nodes[0], "POST", "/tasks/pause", {"name": " "})[0] == 400
    assert call(cluster.nodes[0], "POST", "/tasks/resume", {"name": "pay"})[0] == 404
    assert waiting(cluster) == {("confrim", "paused"): 0}


def test_short_name_of_queued_task_is_resolved_before_its_first_run(cluster, shop):
    run(cluster, "queue create unserved")
    shop.send("shop.first.ready", queue="unserved")
    shop.send("shop.first.later", countdown=3600)
    for name in ("ready", "later"):
        assert f"task 'shop.first.{name}' is paused" in run(cluster, f"task pause {name}")


def test_discard_removes_only_set_aside_calls_of_one_task(cluster, shop):
    run(cluster, "task pause confirm")
    discarded = [shop.send(name) for name in ("shop.new", "shop.new", CONFIRM)]
    kept = {shop.send("shop.new", countdown=3600), shop.send("shop.other")}
    others = {("shop.other", "unregistered"): 1}
    before = {("shop.new", "unregistered"): 2, (CONFIRM, "paused"): 1, **others}
    wait_until(cluster, before)
    hint = "run `raftmq task discard shop.new"
    assert hint in error_of(cluster, "task revoke shop.new")
    assert hint in error_of(cluster, "task resume new")
    purge = ["queue", "purge", "celery", "--task", "shop.new", "--dry-run", "--url", cluster.url]
    assert hint in CliRunner().invoke(cli, purge).output
    assert "would discard 2 waiting calls" in run(cluster, "task discard new --dry-run")
    body = {"name": "confirm", "dry_run": True}
    assert done(cluster.nodes[0], "POST", "/tasks/discard", body)["calls"] == 1
    assert waiting(cluster) == before

    deleted = audited_deletions(cluster)
    answer = json.loads(run(cluster, "task discard new --yes --json"))
    assert answer == {"task": "shop.new", "calls": 2, "remaining": 0, "dry_run": False}
    eventually(lambda: audited_deletions(cluster) == deleted + 2, 20, "the audit record")
    done(cluster.nodes[0], "POST", "/tasks/discard", {"name": "confirm"})
    assert waiting(cluster) == {(CONFIRM, "paused"): 0, **others}
    assert {each.task_id for each in shop.client.browse("celery", "scheduled").messages} == kept
    wait_until_revoked(shop, discarded)


def audited_deletions(cluster):
    """Return the number of deleted messages. The audit log merges repeated deletions."""
    records = [each for each in audit_log(cluster) if each["did"] == "delete messages"]
    return sum(each["what"]["ids"] for each in records)


def wait_until_revoked(shop, ids):
    results = [shop.app.AsyncResult(id) for id in ids]
    eventually(lambda: {each.state for each in results} == {"REVOKED"}, 20, "the final states")


def test_calls_expire_while_set_aside(cluster, shop):
    run(cluster, "task pause confirm")
    ids = [shop.send(name, expires=0.3) for name in (CONFIRM, "shop.new", "shop.report")]
    wait_until_revoked(shop, ids)


def test_declined_tasks_raise_warnings_and_metrics(cluster, shop):
    for name in ("shop.new", "shop.new", "shop.report"):
        shop.send(name)
    wait_until(cluster, {("shop.new", "unregistered"): 2, ("shop.report", "arguments"): 1})
    overview = done(cluster.nodes[0], "GET", "/overview")
    texts = {each["name"]: each["text"] for each in overview["findings"]}
    assert texts["RaftMQTaskUnregistered"].startswith(
        "2 shop.new tasks are waiting; no worker has registered this task. The first will fail at"
    )
    assert "1 shop.report task is waiting" in texts["RaftMQTaskArgumentsRejected"]
    assert overview["sums"]["set_aside"] == 3
    series = 'raftmq_set_aside_tasks{queue="celery",state="unregistered",task="shop.new",vhost="/"}'

    def is_exported():
        with urllib.request.urlopen(f"{cluster.nodes[0].http_url}/metrics") as answer:
            return f"{series} 2.0" in answer.read().decode()

    eventually(is_exported, 20, series)


def test_batched_action_visits_each_set_aside_message_once(cluster, shop):
    for name in ("shop.a", "shop.b") * 3:
        shop.send(name)
    wait_until(cluster, {("shop.a", "unregistered"): 3, ("shop.b", "unregistered"): 3})
    body, matched = {"state": "scheduled", "limit": 4, "dry_run": True}, []
    for _ in range(2):
        answer = done(cluster.nodes[0], "POST", "/queues/%2F/celery/requeue", body)
        matched.append(answer["matched"])
        body["after"] = answer["next"]
    assert matched == [4, 2]


def test_paused_calls_can_be_moved_and_are_not_run_by_requeue(cluster, shop):
    run(cluster, "task pause confirm")
    id = shop.send(CONFIRM, expires=3600)
    wait_until(cluster, {(CONFIRM, "paused"): 1})
    words = ["queue", "requeue", "celery", "--state", "scheduled", "--yes", "--url", cluster.url]
    requeued = CliRunner().invoke(cli, words)
    assert requeued.exit_code == 1 and "requeued 0 messages\nskipped 1 message" in requeued.stdout
    wait_until(cluster, {(CONFIRM, "paused"): 1})
    run(cluster, "queue create elsewhere")
    run(cluster, "queue move celery --state scheduled --to elsewhere --yes")
    (moved,) = eventually(lambda: shop.client.browse("elsewhere").messages, 20, "the move")
    assert moved.task_id == id


def test_definitions_carry_pauses_but_not_resumes(cluster, shop, tmp_path):
    for line in ("pause pay", "pause pack", "resume pack --rate 1/s"):
        run(cluster, f"task {line}")
    file = tmp_path / "definitions.json"
    run(cluster, f"definitions export {file}")
    exported = json.loads(file.read_text())["paused_tasks"]
    assert exported == [{"vhost": "/", "name": "shop.orders.pay"}]
    run(cluster, "task resume pay")
    assert "created 1 paused task" in run(cluster, f"definitions import {file}")
    assert waiting(cluster) == {("shop.orders.pay", "paused"): 0}
    assert "created" not in run(cluster, f"definitions import {file}")
