"""Tests of purging one fairness key, in a queue's state machine and in a three-node cluster."""

import random

import pytest

from broker import protocol as p
from broker.core.sessions.purge_records import COMBINED_MS, PurgeRecords
from broker.errors import Code, Refused
from broker.services.queues.fairness import purge
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.access import AuditRecord
from broker.wire.keys import KEY, KEY_LOGGED, PurgeQuestion, PurgeStep
from broker.wire.queues import Ending, MessageState
from broker.wire.set_aside import TASK_LOGGED
from tests.broker.services.history.task_cluster import TaskCluster
from tests.broker.services.queues.set_aside.harness import NEW, AsideShard
from tests.broker.services.queues.unique.harness import PUBLISHER, QUEUE

ACME, OTHER = {KEY_LOGGED: "acme"}, {KEY_LOGGED: "other"}
LATER, MAIL = {"not_before_ms": 10**9}, {TASK_LOGGED: "mail"}
PURGED = (Ending.PURGED, "ann")


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(purge, "SCANNED_MAX", 5)
    monkeypatch.setattr(purge, "SELECTED_MAX", 3)


class PurgedShard(AsideShard):
    def step(self, after=None) -> PurgeStep:
        self.apply(c.KeyPurge(*self.head(PUBLISHER), QUEUE, "acme", after, "ann"))
        (reply,) = [each for each in self.effects if isinstance(each, e.Reply)]
        return PurgeStep(*reply.value)

    def preview(self, after=None) -> PurgeStep:
        return self.queues.preview_key_purge(PurgeQuestion(QUEUE, "acme", after))

    @property
    def messages(self) -> set[int]:
        return set(self.queues.messages(QUEUE))


def totals(step, after=None) -> tuple[int, ...]:
    """Run the remaining steps, and return the sums of (ready, scheduled, set aside)."""
    steps = [step(after)]
    while steps[-1].next is not None:
        steps.append(step(steps[-1].next))
    return tuple(sum(each[at] for each in steps) for at in range(3))


def test_purge_removes_only_the_waiting_messages_of_its_key():
    queue = PurgedShard(delivery_limit=0)
    queue.worker(NEW)
    queue.pause()
    (parked,) = queue.send(**ACME)
    queue.settle(c.Outcome.REQUEUE)
    queue.settle()
    assert queue.queues.message_state(QUEUE, parked).state is MessageState.PARKED
    kept, purged = [parked, *queue.send(**ACME)], []
    for count, options in ((4, {"priority": 3}), (3, {}), (2, LATER), (1, MAIL)):
        kept += queue.send(2, **OTHER, **options) + queue.send(**options)
        purged += queue.send(count, **ACME, **options)
    assert totals(queue.preview) == (7, 2, 1)
    assert totals(queue.step) == (7, 2, 1)
    assert (queue.messages, queue.waiting) == (set(kept), {"paused": 3})
    assert {queue.fate(id) for id in purged} == {PURGED}


def test_step_is_bounded_in_removed_and_examined_messages():
    queue = PurgedShard()
    first, others, last = queue.send(4, **ACME), queue.send(9, **OTHER), queue.send(**ACME)
    step = queue.step()
    assert step == (3, 0, 0, (first[2], last[0]))
    step = queue.step(step.next)
    assert step == (1, 0, 0, (others[3], last[0]))
    assert totals(queue.step, step.next) == (1, 0, 0)


def test_purge_finds_messages_that_become_due_and_keeps_later_ones():
    queue = PurgedShard()
    queue.send(4, **ACME)
    queue.send(not_before_ms=2000, **ACME)
    step = queue.step()
    later = queue.send(2, **ACME)
    queue.wait(5000)
    assert totals(queue.step, step.next) == (2, 0, 0)
    assert queue.messages == set(later)


def test_preview_of_only_ready_messages_takes_one_step():
    queue = PurgedShard()
    queue.worker(NEW)
    queue.send(20, **ACME)
    assert queue.preview() == (19, 0, 0, None)


@pytest.mark.parametrize("keys", ["ao", "oa", "aoa", "oao"])
def test_unique_task_still_runs_for_calls_of_other_keys(keys):
    queue = PurgedShard()
    calls = {queue.call(**(ACME if key == "a" else OTHER)): key for key in keys}
    assert totals(queue.step) == (keys.count("a"), 0, 0)
    assert {queue.fate(id) for id, key in calls.items() if key == "a"} == {PURGED}
    queue.subscribe(5)
    assert queue.running == [max(id for id, key in calls.items() if key == "o")]


def test_purged_unique_task_can_be_called_again():
    queue = PurgedShard()
    queue.call_many([1, 1], **ACME)
    assert totals(queue.step) == (2, 0, 0)
    assert totals(queue.step) == totals(queue.preview) == (0, 0, 0)
    again = queue.call(**ACME)
    queue.subscribe(5)
    assert queue.running == [again]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_purge_of_random_queue_keeps_all_other_messages(seed):
    queue, rng = PurgedShard(bytes_max=10**6), random.Random(seed)
    queue.worker(NEW, 2)
    queue.pause()
    for _ in range(30):
        key = rng.choice([ACME, ACME, OTHER, {}])
        options = rng.choice([{}, {}, LATER, MAIL, {"ttl_ms": 50}, {"debounce": (10, 50)}])
        queue.call(rng.choice([None, 1, 2, 3]), priority=rng.randrange(2), **key, **options)
        if queue.out and rng.random() < 0.2:
            queue.settle(rng.choice([c.Outcome.ACK, c.Outcome.REQUEUE]))
    queue.configure(paused=True)
    before, counted = queue.messages, totals(queue.preview)
    # A unique task that was delivered and requeued has the key of its first call.
    scheduler = queue.queues.scheduler_of(QUEUE)
    own = {id for id, number in scheduler.key_of if scheduler.by_number[number].name == "acme"}
    assert sum(totals(queue.step)) == sum(counted) == len(before - queue.messages)
    assert before - queue.messages == own - set(queue.running)


# --- in a cluster -------------------------------------------------------------------------


def filled_cluster(counts: dict[str, int]):
    cluster = TaskCluster()
    client = cluster.worker(cluster.followers()[0], queues=())
    client.call(lambda seq: p.DeclareQueue(seq, "q"))
    for key, count in counts.items():
        payload = p.encode_content(p.Content({}, {KEY: key}, b""))
        for _ in range(count):
            client.call(lambda seq, data=payload: p.Publish(seq, "", "q", True, 0, None, data))
    return cluster, client


def ready_by_key(client) -> dict[str, int]:
    listed = client.call(lambda seq: p.ListKeys(seq, "q"))["keys"]
    return {each["key"]: each["ready"] for each in listed}


def test_purge_continues_and_counts_once_after_its_leader_is_lost():
    cluster, client = filled_cluster({"acme": 8, "other": 2})
    first = p.PurgeKey(client.next(), "q", "acme")
    client.send(first)
    cluster.settle()
    answered = client.answers.pop(first.seq).value
    del cluster.engines[leader := cluster.leader_of(1)]
    cluster.run_until(lambda: cluster.has_other_leader(leader))
    step = PurgeStep(*client.call(lambda _: first))  # as if the response had been lost
    assert list(step) == answered and step.ready == 3

    def proceed(after):
        return PurgeStep(*client.call(lambda seq: p.PurgeKey(seq, "q", "acme", tuple(after))))

    assert totals(proceed, step.next) == (5, 0, 0)
    assert ready_by_key(client) == {"other": 2}


def test_purge_is_rejected_for_empty_key():
    _, client = filled_cluster({"acme": 2, "": 1})
    with pytest.raises(Refused, match="must not be empty") as refusal:
        client.call(lambda seq: p.PurgeKey(seq, "q", ""))
    assert refusal.value.code == Code.INVALID_ARGUMENT
    assert ready_by_key(client) == {"acme": 2, "": 1}


def test_steps_of_abandoned_purge_are_audited():
    def record(key):
        return AuditRecord(at="", node="", user="", address="", did="purge key", what={"key": key})

    records, step = PurgeRecords(), PurgeStep(2, 1, 1, (5, 9))
    assert records.add(1, record("a"), step, 0) == records.add(1, record("a"), step, 0) == []
    (replaced,) = records.add(1, record("b"), step, 10)
    assert records.pop_due(COMBINED_MS) == []
    (late,) = records.pop_due(10 + COMBINED_MS)
    assert [(each.record.what["key"], each.removed) for each in (replaced, late)] == [
        ("a", 8),
        ("b", 4),
    ]
