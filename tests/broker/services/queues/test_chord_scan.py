"""Tests the scan for the chords that unfinished tasks lead to."""

import json

import msgspec
import pytest

from broker import protocol as p
from broker.services.queues.task_list import chords
from broker.tasks.model.chord_keys import LEADS_TO
from broker.tasks.model.links import REPAIRS_PART
from broker.wire.live_tasks import ScannedChords
from broker.wire.queues import FAILED_TASKS, LOST_TASKS
from tests.broker.services.queues.clusters import RemovalCluster


def steps_of(party):
    steps = []
    for shard in range(1, party.call(p.ListChords)[2] + 1):
        step = ScannedChords([], 0, 0, False)
        while not step.is_complete:
            answer = party.call(lambda seq: p.ScanChords(seq, shard, step.after, step.span))  # noqa: B023
            steps.append(step := msgspec.convert(answer, ScannedChords))
    return steps


def groups_of(party):
    return sorted(group for step in steps_of(party) for group in step.groups)


def publish(shop, queue, payload):
    shop.ann.send(p.Publish(shop.ann.next(), "", queue, False, 0, None, payload))
    shop.cluster.settle()


def test_scan_covers_unfinished_tasks_in_any_state():
    shop = RemovalCluster()
    shop.send("a", group="purged")
    shop.ask(p.PurgeQueue, "q")
    shop.send("b", group="in flight")
    shop.consumer({}, window=1)
    shop.send("c", group="paused")
    shop.send("d", group="delayed", options={"not_before_ms": 1 << 50})
    shop.ask(p.PauseQueue, "q", True)
    for queue in (FAILED_TASKS, LOST_TASKS):
        shop.ask(p.DeclareQueue, queue)
        publish(shop, queue, p.encode_content(p.Content({}, {"group": "failed"}, b"")))
    for later in (["later"], 5):
        publish(shop, "q", p.encode_content(p.Content({LEADS_TO: later}, {"group": [1]}, b"")))
    publish(shop, "q", b"\xc1")
    shop.send("e", **{REPAIRS_PART: ["retried", "a"]})
    assert groups_of(shop.ann) == ["delayed", "in flight", "later", "paused", "retried"]
    assert groups_of(shop.cluster.worker(queues=(), vhost="other")) == []


def test_step_that_an_older_worker_has_sent_leads_to_its_chord():
    shop = RemovalCluster()
    links = {"chain": [{"task": "last", "options": {"group_id": "g", "chord": {"task": "body"}}}]}
    publish(shop, "q", p.encode_content(p.Content({}, {}, json.dumps([[], {}, links]).encode())))
    assert groups_of(shop.ann) == ["g"]


@pytest.mark.parametrize(("limit", "value"), [("STEP_MESSAGES", 4), ("STEP_BYTES", 400)])
def test_each_step_reads_a_limited_batch(monkeypatch, limit, value):
    monkeypatch.setattr(chords, limit, value)
    shop, names = RemovalCluster(), [f"g{number:02}" for number in range(20)]
    for name in names:
        shop.send(name, group=name)
    steps = steps_of(shop.ann)
    assert sorted(group for step in steps for group in step.groups) == names
    assert max(len(step.groups) for step in steps) <= 4 and len(steps) < 30
