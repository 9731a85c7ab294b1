"""Tests of operations on messages that are selected by ID and do not fit on one page."""

from collections.abc import Iterator

import pytest

from broker.client import Client, Content
from broker.tasks.repair.failed_runs import FailedRun
from broker.tasks.repair.retry import find_dead_letters
from broker.tasks.repair.revocable import preview_revocation
from broker.tasks.selection import Selection, apply_action, remove
from broker.wire.queues import task_key
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

QUEUE = "large.dead"
TASK_IDS = [f"large-{number}" for number in range(40)]


@pytest.fixture
def client(single: Cluster) -> Iterator[Client]:
    """Yield a client after filling `QUEUE` with 8 MB of dead letters."""
    with Client(single.url) as client:
        client.declare_queue(QUEUE)
        for id in TASK_IDS:
            death = {"queue": "work", "reason": "rejected", "count": 1}
            headers = {"task": "report", "id": id, "x-death": [death], "note": "x" * 10_000}
            content = Content({}, headers, bytes(200_000))
            client.publish(content, routing_key=QUEUE, options={"key": task_key(id)})
        yield client
        client.delete_queue(QUEUE)


def test_action_applies_to_every_id(client: Client) -> None:
    ids = tuple(place.id for (place,) in client.find_tasks(TASK_IDS).values())
    assert client.browse(QUEUE, ids=ids).looked < len(ids)
    outcome = apply_action(client, Selection(QUEUE, ids=ids), remove(client, QUEUE), looks=1)
    assert (outcome.matched, outcome.done) == (40, 40)


def test_retry_and_erasure_find_every_dead_letter(client: Client) -> None:
    runs = [FailedRun(id, "report", "work", 1, "", False, True) for id in TASK_IDS]
    assert len(find_dead_letters(client, runs, client.find_tasks(TASK_IDS))) == 40


def test_revocation_preview_recognizes_every_dead_letter(client: Client) -> None:
    assert preview_revocation(client, TASK_IDS) == (40, 0, [])
