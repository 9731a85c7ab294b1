"""Every response and metric that can grow has a documented limit that matches the code."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from broker.actions import key_stats
from broker.actions.tasks import list_schedules, list_workflows
from broker.actions.tasks import show_timeline as stories
from broker.actions.tasks.schedule import failed_jobs, overdue
from broker.client.tasks import stats as client_numbers
from broker.core.metadata import nodes, users
from broker.health.missing_features import FEATURES_MAX
from broker.http import message_groups
from broker.services.history import machine, statistics, views, workers
from broker.services.queues import metrics
from broker.tasks.lookup import history as history_lookup
from broker.tasks.workflow import layout, status, tree
from broker.wire import failure_folding, keys, live_tasks, locks, queues, set_aside, tasks
from broker.wire.running_tasks import REGISTERED_MAX
from broker.wire.task_counts import TaskCounts, pack_page
from kombu_transport.worker.monitoring.report import REPORTED_TASKS_MAX
from tests.broker.http.fake_engine import STATUS, View, ask, scrape

DOCS = Path(__file__).parents[3] / "docs"
CONSTANT_SIZE = {"/webhooks", "/", "/cluster/limits", "/task-counts"}
"""Paths whose lists depend only on the release."""
CONSTANT_LABELS = {"shard", "state", "reason", "what", "why", "was", "is", "le", "limit"}
CONSTANT_LABELS |= {"resource", "owner"}
NODE_LABELS = {"version", "node", "cluster", "peer"}

LIMITS = {
    "feature": [FEATURES_MAX],
    "/tasks": [live_tasks.ROWS_MAX],
    "/workflows": [list_workflows.LISTED_MAX],
    "/history": [tasks.RECORDS_MAX],
    "/history/failures": [failure_folding.CAUSES_MAX, failure_folding.GROUPS_MAX],
    "/history/numbers": [statistics.NAMES_MAX, client_numbers.TASK_STEPS_MAX],
    "/paused": [set_aside.PAUSES_PER_VHOST_MAX, set_aside.SUMMARIES_MAX],
    "/deploys": [machine.DEPLOYS_MAX],
    "/workers/{name}": [REPORTED_TASKS_MAX, REGISTERED_MAX],
    "/workers/gone": [workers.GONE_MAX, views.TASKS_SHOWN_MAX],
    "/tasks/{id}": [history_lookup.RUNS_MAX],
    "/tasks/{id}/story": [stories.LISTED_MAX],
    "/tasks/{id}/status": [status.LISTED_MAX, status.LISTED_MAX],
    "/tasks/{id}/stages": [
        layout.STAGES_MAX,
        tree.TREE_ROWS_MAX,
    ],
    "/scheduled": [queues.LIMIT_MAX],
    "/schedule": [queues.LIMIT_MAX, list_schedules.LISTED_MAX],
    "/schedule/overdue": [overdue.REPORTED_MAX],
    "/schedule/warnings": [overdue.REPORTED_MAX, failed_jobs.FAILED_MAX],
    "/dead": [message_groups.SCANNED_MAX],
    "/queues/{vhost}/{name}/keys": [keys.KEYS_LISTED_MAX],
    "/keys": [key_stats.ROWS_MAX, key_stats.QUEUES_MAX],
    "/users": [users.USERS_MAX],
    "/cluster/members": [nodes.NODES_MAX],
    "/locks": [locks.LOCKS_MAX],
    "/locks/{vhost}/{name}": [locks.SHOWN_MAX],
    "/locks/waits": [locks.GRAPH_MAX],
    "/locks/deadlocks": [locks.DEADLOCKS_MAX],
    "queue": [metrics.QUEUES_MAX],
    "key": [keys.TOP_KEYS],
    "task": [statistics.NAMES_MAX, statistics.SHARD_NAMES_MAX, metrics.SET_ASIDE_MAX],
    "worker": [workers.GONE_MAX],
}


def table_rows(page: str, heading: str) -> Iterator[list[str]]:
    section = (DOCS / page).read_text().split(heading, 1)[1].partition("\n## ")[0]
    for line in section.splitlines():
        if line.startswith("| `") and not line.startswith("| `GET` |"):
            yield line.split("|")[1:]


def names_in(cell: str) -> list[str]:
    return re.findall(r"`([^`]+)`", cell)


DOCUMENTED = {
    name: row[1]
    for row in table_rows("reference/limits.md", "## Response limits")
    for name in names_in(row[0])
}


def has_collection(schema: Any, components: dict[str, Any]) -> bool:
    if isinstance(schema, list):
        return any(has_collection(each, components) for each in schema)
    if not isinstance(schema, dict):
        return False
    if "$ref" in schema:
        return has_collection(components[schema["$ref"].rpartition("/")[2]], components)
    is_collection = schema.get("type") == "array" or schema.get("additionalProperties")
    return bool(is_collection) or has_collection(list(schema.values()), components)


def test_every_endpoint_that_returns_collection_has_documented_limit() -> None:
    document = msgspec.json.decode(ask(View(), "/openapi.json")[2])
    growing = {
        path
        for path, methods in document["paths"].items()
        if has_collection(
            methods.get("get", {}).get("responses"), document["components"]["schemas"]
        )
    }
    assert growing - CONSTANT_SIZE == {name for name in DOCUMENTED if name.startswith("/")}


def test_every_metric_label_has_a_limit() -> None:
    labels = {name for row in table_rows("reference/metrics.md", "# ") for name in names_in(row[2])}
    assert labels - CONSTANT_LABELS - NODE_LABELS == {n for n in DOCUMENTED if n[0] != "/"}


@pytest.mark.parametrize("name", LIMITS)
def test_documented_limit_matches_the_code(name: str) -> None:
    assert re.findall(r"\d[\d,]*\d", DOCUMENTED[name]) == [f"{each:,}" for each in LIMITS[name]]


@pytest.mark.parametrize(
    ("flags", "is_temporary"),
    [
        ({"exclusive": True, "auto_delete": True, "durable": False}, True),  # Celery 5.7
        ({"exclusive": False, "auto_delete": True, "durable": False}, True),  # Celery 5.6
        ({"exclusive": False, "auto_delete": True, "durable": True}, False),  # worker_direct
        ({"exclusive": False, "auto_delete": False, "durable": False}, False),
    ],
)
def test_temporary_queues_add_no_series(flags: dict[str, bool], is_temporary: bool) -> None:
    (queue,) = STATUS.queues
    more = [replace(queue, name=f"celeryev.{number}", **flags) for number in range(3)]
    before, after = scrape(View()), scrape(View(shown=replace(STATUS, queues=[queue, *more])))
    assert (after.keys() == before.keys()) is is_temporary
    assert after["raftmq_temporary_queues", frozenset()] == 3 * is_temporary
    assert after["raftmq_temporary_queue_messages", frozenset()] == 3 * 17 * is_temporary


@pytest.mark.parametrize(("limit", "lengths"), [(6, [3, 3]), (5, [3, 0])])
def test_task_statistics_limit_total_number_of_time_steps(
    monkeypatch, limit: int, lengths: list[int]
) -> None:
    monkeypatch.setattr(client_numbers, "TASK_STEPS_MAX", limit)
    counts = {"rare": TaskCounts([1, *7 * [0]]), "busy": TaskCounts([9, *7 * [0]])}
    page = pack_page((at_ms, msgspec.msgpack.encode(counts)) for at_ms in (0, 10, 20))
    found = client_numbers.aggregate_stats(
        [page], since_ms=0, until_ms=0, now_ms=30, step_ms=10, task=""
    )
    assert [(each.task, each.runs) for each in found.tasks] == [("busy", 27), ("rare", 3)]
    assert [len(each.steps) for each in found.tasks] == lengths
    assert found.tasks_without_steps == lengths.count(0)
