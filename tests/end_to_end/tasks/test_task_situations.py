"""Tests that all interfaces agree on a task's status. The browser tests cover the dashboard."""

import json

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.tasks.repair.revocable import preview_revocation
from broker.tasks.task_list.views import LIVE_STATES
from kombu_transport import task_state
from kombu_transport.results.removed_tasks import find_removed_tasks
from raftmq import TaskFilter, erase_runs
from tests.end_to_end.http_calls import done
from tests.support.cluster import Cluster
from tests.support.task_situations import ETA, SITUATIONS, column, staged

pytestmark = pytest.mark.slow

JOINED = column("is_joined").keys()
LISTED = {id: listed for id, listed in column("listed").items() if id not in JOINED}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    with staged(cluster.url, tmp_path_factory.mktemp("shop")) as shop:
        yield shop


@pytest.fixture
def get(cluster, shop):
    return lambda path: done(cluster.nodes[0], "GET", path)


def shown_as(*states):
    return {id for id, row in SITUATIONS.items() if row.shown in states}


def listed_in(pages):
    """Return each task's state and detail. Later pages win, so a retry hides its earlier run."""
    rows = (row for page in pages for row in page["tasks"] if row["task_id"] in SITUATIONS)
    return {row["task_id"]: f"{row['state']} {row['detail']}".strip() for row in rows}


def task_command(shop, *words):
    return json.loads(CliRunner().invoke(cli, ["task", *words, "--json", "--url", shop.url]).stdout)


def test_task_state_matches_table(shop):
    assert {id: task_state(shop.app, id).state for id in SITUATIONS} == column("shown")


def test_task_state_gives_reason_for_tasks_that_will_not_run(shop):
    reasons = {id: task_state(shop.app, id).reason for id in shown_as("REVOKED", "DEAD")}
    assert {id: reason.partition(" by ")[0] for id, reason in reasons.items()} == column("reason")


def test_due_time_is_the_eta(shop, get):
    (listed,) = get("/tasks?state=scheduled&task_id=scheduled")["tasks"]
    views = listed, get("/tasks/scheduled"), task_command(shop, "show", "scheduled")
    assert {each["due_ms"] for each in views} == {ETA.timestamp() * 1000}
    assert task_state(shop.app, "scheduled").due == ETA


@pytest.mark.parametrize("id", JOINED)
def test_task_list_finds_joined_call_by_id(shop, id):
    state = SITUATIONS[id].listed
    assert listed_in([task_command(shop, "list", "--state", state, "--task-id", id)]) == {id: state}


def test_task_list_selects_reserved_tasks(shop):
    reserved = dict.fromkeys(shown_as("CHECKED_OUT"), "queued reserved")
    assert listed_in([task_command(shop, "list", "--state", "reserved")]) == reserved


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("task list parked", "task show parked"),
        ("task list --task-id unroutable", "task show unroutable"),
        ("task show prefetched", " reserved\n"),
        ("task list --state queued --task-id prefetched", "  reserved  "),
        ("task show revoked", "succeed was revoked by"),
        ("schedule list", "debounced-newer"),
    ],
)
def test_text_output_describes_situation(shop, command, text):
    assert text in CliRunner().invoke(cli, [*command.split(), "--url", shop.url]).output


def test_task_show_prints_time_of_stored_result_in_utc(shop):
    stored = {"status": "REVOKED", "date_done": "2026-01-02T12:00:00.123456+09:00"}
    shop.app.backend.set(shop.app.backend.get_key_for_task("stored"), json.dumps(stored))
    assert (
        "03:00:00" in CliRunner().invoke(cli, ["task", "show", "stored", "--url", shop.url]).output
    )


def test_get_gives_up_only_on_revoked_tasks(shop):
    removed = shown_as("REVOKED") - {"revoked-prefetched"}  # its worker stores the result
    assert find_removed_tasks(shop.client, list(SITUATIONS)).keys() == removed


def test_only_unfinished_tasks_can_be_revoked(shop):
    unfinished = shown_as("QUEUED", "SCHEDULED", "CHECKED_OUT", "STARTED") - {"revoked-running"}
    assert set(preview_revocation(shop.client, SITUATIONS).unfinished) == unfinished


def test_task_show_matches_table(shop):
    assert {id: task_command(shop, "show", id)["state"] for id in SITUATIONS} == column("shown")


def test_task_list_matches_table(shop):
    filters = [(), *(("--state", state) for state in LIVE_STATES)]
    pages = [task_command(shop, "list", "--limit", "200", *each) for each in filters]
    assert listed_in(pages) == LISTED


def test_http_task_matches_table(get):
    assert {id: get(f"/tasks/{id}")["state"] for id in SITUATIONS} == column("shown")


def test_http_task_list_matches_table(get):
    filters = ["", *(f"&state={state}" for state in LIVE_STATES)]
    assert listed_in(get(f"/tasks?limit=200{each}") for each in filters) == LISTED


def test_http_dead_letters_match_table(get):
    counts = {group["queue"]: group["count"] for group in get("/dead")["groups"]}
    assert counts == dict.fromkeys(column("dead_in").values(), 1)


def test_http_scheduled_messages_match_table(get):
    due = {each["task_id"]: each["due_ms"] for each in get("/scheduled")["messages"]}
    assert due.keys() == shown_as("SCHEDULED") - JOINED
    assert due["scheduled"] == ETA.timestamp() * 1000


def test_scheduled_counts_exclude_tasks_that_are_set_aside(get):
    sums = get("/overview")["sums"]
    assert (sums["scheduled"] - sums["scheduled_for_later"], sums["set_aside"]) == (2, 2)
    assert (
        sum(each["scheduled_for_later"] for each in get("/queues")) == sums["scheduled_for_later"]
    )


@pytest.mark.parametrize(
    ("id", "count"), [("archived", 1), ("unroutable", 0), ("redriven-elsewhere", 0)]
)
def test_erasure_spares_tasks_that_have_yet_to_run(shop, id, count):
    assert erase_runs(shop.client, TaskFilter(text=id), dry_run=True).dead_letters == count
