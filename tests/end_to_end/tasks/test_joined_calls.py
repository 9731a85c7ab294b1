"""Tests that operator commands include the calls that have joined a waiting unique task."""

import json
import uuid

import pytest

from broker.actions.queues import queue_status
from broker.client import Client, TaskFilter, erase_runs
from broker.protocol import Content, encode_content
from broker.services.queues.pages import CALL_IDS_MAX
from broker.wire.unique import QUIET, UNIQUE
from tests.end_to_end.operations import run, wait_until
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

ANN = "ann@example.org"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("joined"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.url) as client:
        client.declare_queue("q")
        yield client
        client.delete_queue("q")


def send(client, bodies, unique="a", task="render", *, is_delayed=False):
    for body in bodies:
        headers = {"task": task, "id": str(uuid.uuid4()), UNIQUE: unique, "argsrepr": body[:20]}
        headers |= {QUIET: 600_000} if is_delayed else {}
        content = Content(properties={}, headers=headers, body=body.encode())
        client.publish(encode_content(content), routing_key="q")


def remaining_after_erasure(client):
    remaining = erase_runs(client, TaskFilter(text=ANN)).remaining
    return remaining.messages, remaining.incomplete_queues


@pytest.mark.parametrize("padding", [0, 60_000], ids=["one page", "several pages"])
def test_erasure_searches_joined_calls(client, padding):
    send(client, ["first", *[f"{ANN} {'x' * padding}"] * 12, "last"])
    assert remaining_after_erasure(client) == ({"q": 12}, [])


def test_erasure_reports_joined_calls_that_are_not_listed(client):
    send(client, ["first", ANN, *["other"] * (CALL_IDS_MAX - 1)])
    assert remaining_after_erasure(client) == ({"q": 1}, [])
    send(client, ["last"])
    assert remaining_after_erasure(client) == ({}, ["q"])


def test_paused_and_discarded_counts_include_joined_calls(cluster, client):
    send(client, "12", unique="later", task="other", is_delayed=True)
    client.pause_task("stopped")
    send(client, "1", task="stopped")
    send(client, "1", unique="b", task="stopped")
    client.channel().consume("q")
    wait_until(cluster, {("stopped", "paused"): 2})
    send(client, "2345", task="stopped")
    wait_until(cluster, {("stopped", "paused"): 6})
    assert queue_status(client, "q").scheduled_for_later == 1
    assert "discard 6 waiting calls" in run(cluster, "task discard stopped --dry-run")
    discarded = json.loads(run(cluster, "task discard stopped --yes --json"))
    assert (discarded["calls"], discarded["remaining"]) == (6, 0)


def test_queue_delete_does_not_describe_scheduled_messages_as_ready(cluster, client):
    send(client, "1", is_delayed=True)
    assert queue_status(client, "q").scheduled == 1
    assert "with 1 message (ready, scheduled or parked)" in run(cluster, "queue delete q --yes")
