"""Tests for unique tasks on a three-node cluster: validation, dead letters and upgrades."""

from typing import Any

import pytest

from broker import protocol as p
from broker.errors import Code
from broker.wire.unique import AT_LATEST, CALLED_AT, DELAY_MS_MAX, QUIET, UNIQUE, UNIQUE_LOGGED
from tests.broker.services.queues.fairness.key_cluster import TaskQueue
from tests.broker.three_nodes import hello


def publish(queue: TaskQueue, headers: dict[str, Any], options: Any = None) -> Any:
    payload = p.encode_content(p.Content({}, headers, b""))
    return queue.ask(p.Publish, "", "q", True, 0, options, payload)


def test_invalid_headers_and_reserved_option_are_rejected() -> None:
    queue = TaskQueue()
    for words, headers in {
        "must be a string": {UNIQUE: 5},
        "is 0 bytes long": {UNIQUE: ""},
        "is 256 bytes long": {UNIQUE: "é" * 128},
        "not -1": {UNIQUE: "a", QUIET: -1},
        f"not {DELAY_MS_MAX + 1}": {UNIQUE: "a", QUIET: DELAY_MS_MAX + 1},
        "milliseconds, not": {UNIQUE: "a", QUIET: True},
        f"requires the header {UNIQUE}": {QUIET: 5},
        f"requires the header {QUIET}": {UNIQUE: "a", AT_LATEST: 5},
        "must be a Unix time": {UNIQUE: "a", CALLED_AT: -1},
        "must not be less": {UNIQUE: "a", QUIET: 5, AT_LATEST: 4},
    }.items():
        code, text = publish(queue, headers)
        assert code == Code.PRECONDITION_FAILED and words in text
    code, text = publish(queue, {}, {UNIQUE_LOGGED: [1]})
    assert code == Code.INVALID_ARGUMENT and "reserved" in text
    assert publish(queue, {UNIQUE: "a" * 255, QUIET: DELAY_MS_MAX, AT_LATEST: DELAY_MS_MAX}) is None
    assert (len(queue.messages("ready")), len(queue.messages("scheduled"))) == (0, 1)


@pytest.mark.parametrize("header", ["x-key", "_schema_name", "raftmq_scope"])
@pytest.mark.parametrize(("id", "runs"), [("a", 3), ("*:a", 1)])
def test_calls_of_different_tenants_merge_only_on_request(header, id, runs) -> None:
    queue = TaskQueue()
    for tenant in ("north", 7, None, "north", "7", ""):
        queue.send_task(headers={UNIQUE: id, header: tenant})
    assert queue.fetch_all() == runs


def test_dead_letters_stay_apart_in_queue_without_workers() -> None:
    queue = TaskQueue()
    queue.ask(p.DeclareQueue, "dead")
    queue.policy("p", "^q$", {"dead-letter-exchange": "", "dead-letter-routing-key": "dead"})
    queue.three_nodes.run(8)
    for _ in range(2):
        queue.send_task(headers={UNIQUE: "a"}, ttl_ms=1)
        queue.three_nodes.run(15)
    assert queue.show("dead")["ready"] == 2


def test_copy_keeps_its_due_time_and_newest_call_after_leader_restart() -> None:
    queue = TaskQueue()
    nodes, headers = queue.three_nodes, {UNIQUE: "a", QUIET: 8000, AT_LATEST: 8000}
    queue.send_task("old", headers)
    (before,) = queue.messages("scheduled")
    queue.send_task("new", headers)
    shard = nodes.engines["n1"]._cluster.topology.queue_named("/", "q").shard
    nodes.start(nodes.leader_of(shard))
    nodes.run_until(lambda: all(each.readiness()[0] for each in nodes.engines.values()))
    nodes.send(hello())
    (after,) = queue.messages("scheduled")
    assert (after["due_ms"], after["calls"]) == (before["due_ms"], 2)
    nodes.run_until(lambda: queue.now_ms > before["due_ms"], 2000)
    assert queue.fetch_all() == 1
    assert [each["task"] for each in queue.messages("checked_out")] == ["new"]
