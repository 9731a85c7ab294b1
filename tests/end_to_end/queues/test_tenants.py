"""Tests of `raftmq key stats` and of purging a fairness key, by CLI and HTTP."""

import json
import shlex
from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from broker.actions import key_purge, key_stats, shared_searches
from broker.cli import cli
from broker.client import Client, Content, TaskFilter, erase_runs
from broker.protocol import task_key
from broker.wire.queues import ENDS_TASKS
from broker.wire.task_ends import EndState
from tests.end_to_end.http_calls import call, done
from tests.end_to_end.operations import audit_log, run
from tests.end_to_end.queues.tenants import LATER, fill, ready_by_key, record_runs
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def client(single: Cluster) -> Iterator[Client]:
    with Client(single.url) as client:
        yield client


def test_cli_purges_one_key_with_one_audit_record(single: Cluster, client: Client) -> None:
    fill(client, "cli", {17: 1200, "other": 3, None: 2})
    client.publish(Content({}, {"x-key": 17}, b""), routing_key="cli", options=LATER)
    amounts = "1,201 messages of key '17' in queue 'cli' (1,200 ready, 1 scheduled)"
    before = audit_log(single)
    assert f"would remove {amounts}" in run(single, "queue purge cli --key 17 --dry-run")
    for words in ("--key ''", "--key 17 --state ready", "--key 17 --task pay", "--key 17 --id 1"):
        line = ["queue", "purge", "cli", "--yes", *shlex.split(words), "--url", single.url]
        assert CliRunner().invoke(cli, line).exit_code == 2, words
    assert ready_by_key(client, "cli") == {"17": 1200, "other": 3, "": 2}
    assert run(single, "queue purge cli --key 17 --yes") == f"removed {amounts}\n"
    assert ready_by_key(client, "cli") == {"other": 3, "": 2}
    new = [(r["did"], r["what"], r["outcome"]) for r in audit_log(single) if r not in before]
    assert new == [("purge key", {"vhost": "/", "queue": "cli", "key": "17"}, "done: 1201")]
    assert "nothing to remove" in run(single, "queue purge cli --key 17 --yes")
    assert json.loads(run(single, "key purge cli other --yes --json")) == {
        "matched": 3,
        "done": 3,
        "ready": 3,
        "scheduled": 0,
        "set_aside": 0,
        "next": None,
        "dry_run": False,
        "unfinalized": 0,
        "incomplete": False,
    }


def test_http_purges_one_key(single: Cluster, client: Client) -> None:
    node, path = single.nodes[0], "/queues/%2F/http/keys/purge"
    fill(client, "http", {"acme": 4, "other": 1})
    for body in ({}, {"key": ""}, {"key": "acme", "task": "pay"}, {"key": "a", "after": [-1, 2]}):
        assert call(node, "POST", path, body)[0] == 400, body
    assert call(node, "POST", "/queues/%2F/missing/keys/purge", {"key": "acme"})[0] == 404
    seen = done(node, "POST", path, {"key": "acme", "dry_run": True})
    assert (seen["matched"], seen["done"]) == (4, 0)
    assert done(node, "POST", path, {"key": "acme"})["done"] == 4
    assert ready_by_key(client, "http") == {"other": 1}
    record = audit_log(single)[0]
    assert (record["did"], record["what"]["key"], record["outcome"]) == (
        "purge key",
        "acme",
        "done: 4",
    )


def test_long_purge_request_returns_cursor(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_purge, "REQUEST_S", 0)
    fill(client, "long", {"acme": 300})
    first = key_purge.PurgeKey(name="long", key="acme").act(client)
    fill(client, "long", {"acme": 1})
    rest = key_purge.PurgeKey(name="long", key="acme", after=first.next).act(client)
    assert (first.done, rest.done, rest.next) == (250, 50, None)


def test_stats_combine_backlog_and_history(single: Cluster, client: Client) -> None:
    def rows(query: str, *names: str) -> list[tuple[object, ...]]:
        keys = done(single.nodes[0], "GET", f"/keys?{query}")["keys"]
        return [tuple(each[name] for name in ("key", *names)) for each in keys]

    states = (EndState.SUCCESS, EndState.FAILURE, EndState.LOST, EndState.RETRY, EndState.REVOKED)
    runs = [("ann", state, 1) for state in states] + [("bob", EndState.SUCCESS, 60)]
    record_runs(client, "mail", runs)
    record_runs(client, "sms", [("ann", EndState.SUCCESS, 2)])
    record_runs(client, "unkeyed", [("", EndState.SUCCESS, 99)])
    fill(client, "mail", {"flood": 9, "ann": 3, "bob": 2})
    assert rows("queue=mail", "ready", "runs", "failed", "revoked", "ran_total_s") == [
        ("flood", 9, 0, 0, 0, 0),
        ("ann", 3, 5, 2, 1, 5),
        ("bob", 2, 1, 0, 0, 60),
    ]
    fill(client, "celery.failed", {"ann": 4})
    assert rows("queue=celery.failed", "ready") == [("ann", 4)]
    assert rows("sort=busy&limit=1", "ready") == [("bob", 2)]
    assert rows("key=ann", "queue", "runs") == [("ann", "mail", 5), ("ann", "sms", 1)]
    assert rows("key=ann&until=1h", "runs") == [("ann", 0)]
    assert rows("vhost=elsewhere") == []
    for query, status in (("sort=name", 400), ("limit=201", 400), ("queue=missing", 404)):
        assert call(single.nodes[0], "GET", f"/keys?{query}")[0] == status
    text = run(single, "key stats --queue mail --sort failed --limit 1")
    assert text.splitlines()[1].split()[:3] == ["ann", "mail", "3"] and "more keys" in text
    told = json.loads(run(single, "key stats --queue mail --json"))
    assert (told["ran_total_s"], told["has_more"], told["notes"]) == (65, False, [])
    erase_runs(client, TaskFilter(key="ann"))
    within_s = shared_searches.KEPT_MAX_S + 20  # the result of a slow search is reused
    eventually(lambda: rows("key=ann", "runs") == [("ann", 0)], within_s, "the erasure")


def test_purged_tasks_are_not_runs(single: Cluster, client: Client) -> None:
    record_runs(client, "purged", [("acme", EndState.SUCCESS, 1), ("acme", EndState.REVOKED, 1)])
    worker = client.channel()
    worker.cancel(worker.consume("purged", arguments={ENDS_TASKS: True}))
    for number in range(3):
        headers = {"task": "pay", "id": f"waiting-{number}", "x-key": "acme"}
        options = {"key": task_key(f"waiting-{number}")}
        client.publish(Content({}, headers, b"[]"), routing_key="purged", options=options)
    client.purge_key("purged", "acme")
    stats = lambda: key_stats.ShowKeyStats(queue="purged").act_for_cli(client).keys[0]  # noqa: E731
    eventually(lambda: stats().revoked == 4, 10, "the purged tasks to be recorded")
    assert stats().runs == 2
    assert "Key 'acm' has no messages and no runs" in run(single, "key stats --key acm")


def test_slow_search_is_shared_but_backlog_is_current(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_searches, "SLOW_S", 0)
    monkeypatch.setattr(shared_searches, "KEPT_FACTOR", 1e12)
    fill(client, "polled", {"acme": 1})
    first = key_stats.ShowKeyStats(queue="polled").act(client)
    client.purge_key("polled", "acme")
    record_runs(client, "polled", [("acme", EndState.SUCCESS, 1)])
    fill(client, "polled", {"acme": 2})
    second = key_stats.ShowKeyStats(queue="polled", sort="runs").act(client)
    assert (second.keys[0].ready, second.keys[0].runs, second.until_ms) == (2, 0, first.until_ms)
    assert key_stats.ShowKeyStats(queue="polled", since="2h").act(client).keys[0].runs == 1


def test_stats_state_their_limits(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    record_runs(client, "many", [(f"k{n % 3}", EndState.SUCCESS, 1) for n in range(1600)])
    action = key_stats.ShowKeyStats(queue="many")
    monkeypatch.setattr(key_stats, "REQUEST_S", 0)
    whole, cut = action.act_for_cli(client), action.act(client)
    assert (whole.ran_total_s, whole.notes) == (1600, [])
    assert 0 < cut.ran_total_s < 1600 and "lower bounds" in cut.notes[0]
    monkeypatch.setattr(key_stats, "COUNTED_KEYS_MAX", 2)
    capped = action.act_for_cli(client)
    assert [each.runs for each in capped.keys] == [534, 533] and "only for the 2" in capped.notes[0]
    monkeypatch.setattr(key_stats, "QUEUES_MAX", 0)
    fill(client, "many", {"k0": 1})
    unlisted = action.act_for_cli(client)
    assert unlisted.keys[0].ready == 1 and "0 longest queues" in unlisted.notes[1]
