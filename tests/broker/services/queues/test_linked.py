"""Tests for finding queued tasks by the IDs that they name."""

import json
import pickle
import random
import zlib
from uuid import uuid4

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.services.queues import link_index, linked, state_view
from broker.services.queues.named_ids import SEARCHED_BYTES, named_ids
from broker.services.queues.service import QueueService
from broker.tasks.model.links import link_summary
from broker.wire.linked import IDS_MAX, UNREADABLE, Cursor, LinkedPage
from broker.wire.pressure import MEMORY, Gauge
from broker.wire.task_ends import sanitize_name
from raftlog.store_errors import CorruptRecord, RecordLocation
from tests.broker.services.queues.clusters import ALONE, RemovalCluster, message_id
from tests.broker.three_nodes import service_of

LAST = str(uuid4())
PICKLE = {"content_type": "application/x-python-serialize"}
UNLOCK = {"task": "celery.chord_unlock"}
GZIP = {"compression": "application/x-gzip"}


def links(*ids, **options):
    chain = [{"task": "next", "options": {"task_id": id, **options}} for id in ids]
    return {"callbacks": None, "errbacks": None, "chain": chain or None, "chord": None}


def body(*ids, args=(), **options):
    return json.dumps([args, {}, links(*ids, **options)]).encode()


LARGE = ["x" * SEARCHED_BYTES]
NAMED = {
    "alone": ({}, {"root_id": "own", "parent_id": None}, ALONE, set()),
    "headers": ({}, {"root_id": "r", "parent_id": 7, "group": "g"}, ALONE, {"r", "7", "g"}),
    "invalid headers": ({}, {"root_id": ["r"], "group": {"a": 1}}, ALONE, set()),
    "chain": ({}, {}, body("a", "b", group_id="g"), {"a", "b", "g"}),
    "arguments": ({}, {}, body("a", args=[{"task_id": "argument"}]), {"a"}),
    "unusual IDs": ({}, {}, body('é"', "x" * 999), {'é"', sanitize_name("x" * 999)}),
    "large arguments": ({}, {}, body("a", args=LARGE), {"a"}),
    "large links": ({}, {}, body("b", note=LARGE), {UNREADABLE}),
    "large and alone": ({}, {}, body(args=LARGE), set()),
    "unlock": (
        {},
        UNLOCK,
        body(args=["g", {"options": {"task_id": "b"}}]),
        {"g", "b"},
    ),
    "pickled unlock": (PICKLE, UNLOCK, pickle.dumps((("g", links(LAST)), {}, links())), {LAST}),
    "compressed unlock": (
        link_summary({}, links()),
        GZIP | UNLOCK | {"argsrepr": f"('{LAST}', ...)"},
        zlib.compress(body(args=[LAST, {}])),
        {LAST, UNREADABLE},
    ),
    "pickle": (PICKLE, {}, pickle.dumps(((), {}, links(LAST))), {LAST}),
    "pickle alone": (PICKLE, {}, pickle.dumps(((LAST,), {}, links())), set()),
    "old compressed": ({}, GZIP | {"group": "g"}, zlib.compress(body("a")), {"g", UNREADABLE}),
    "compressed": (link_summary({}, links("a")), GZIP, zlib.compress(body("a")), {"a"}),
    "compressed long chain": (
        link_summary({}, links(*"abcdefg")),
        GZIP,
        zlib.compress(body(*"abcdefg")),
        {*"abcefg", UNREADABLE},
    ),
    "compressed alone": (link_summary({}, links()), GZIP, zlib.compress(ALONE), set()),
}


@pytest.mark.parametrize("name", NAMED)
def test_message_names_root_parent_group_and_later_steps(name):
    properties, headers, data, expected = NAMED[name]
    content = p.Content(properties, {"task": "t", "id": "own", **headers}, data)
    assert named_ids(p.encode_content(content)) == expected


def step(shop, *ids, party=None, **more):
    reply = (party or shop.ann).call(lambda seq: p.FindLinked(seq, ids, **more))
    return msgspec.convert(reply, list[LinkedPage])


def search(shop, *ids, limit=1000, party=None, cursors=()):
    """Return the task IDs that a whole search finds."""
    found = []
    while True:
        pages = step(shop, *ids, party=party, cursors=cursors, limit=limit)
        found += [p.headers_of(each.payload)["id"] for page in pages for each in page.messages]
        if not (cursors := tuple(page.next for page in pages if page.next)):
            return found


def index_of(shop):
    engine = shop.cluster.engines[shop.cluster.leader_of(1)]
    return service_of(engine, QueueService)._links._led[1].index


def indexed(shop):
    return sum(len(block.ids) for block in index_of(shop).blocks)


def wait_s(shop, seconds):
    ends = shop.cluster.engines["n1"]._cluster.now_ms + 1000 * seconds
    while shop.cluster.engines["n1"]._cluster.now_ms < ends:
        shop.cluster.run(1)


def names(count, prefix=""):
    return [f"{prefix}{number}" for number in range(count)]


@pytest.fixture
def shop(monkeypatch):
    for module in (linked, link_index):
        monkeypatch.setattr(module, "STEP", 16)
    monkeypatch.setattr(link_index, "BLOCK_MAX", 64)
    monkeypatch.setattr(linked, "BACKLOG_MIN", 0)
    return RemovalCluster()


@pytest.mark.parametrize("seed", range(3))
def test_search_matches_model_while_messages_come_and_go(shop, seed):
    rng, model = random.Random(seed), {}
    for turn in range(12):
        group, ids = rng.choice("abc"), names(rng.randrange(1, 40), f"{turn}-")
        shop.send(*ids, body=body(f"after-{group}"), group=group)
        model |= dict.fromkeys(ids, group)
        gone = rng.sample(list(model), int(len(model) * rng.choice([0, 0.2, 0.7])))
        shop.ask(p.DismissTasks, tuple(map(p.task_key, gone)))
        model = {id: group for id, group in model.items() if id not in gone}
        wait_s(shop, rng.choice([0, 2]))
        expected = [id for id, group in model.items() if group in "ab"]
        assert search(shop, "a", "after-a", "after-b", limit=rng.choice([1, 7, 999])) == expected


def test_backlog_is_indexed_without_search_and_pruned(shop):
    shop.send(*names(100, "alone"))
    shop.send(*names(100), group="g")
    wait_s(shop, 8)
    (page,) = step(shop, "g")
    assert (len(page.messages), page.next, page.unindexed, indexed(shop)) == (100, None, 0, 100)
    assert len(index_of(shop).blocks) <= 4
    shop.ask(p.DismissTasks, tuple(p.task_key(id) for id in names(100) if int(id) % 10))
    wait_s(shop, 6)
    assert indexed(shop) == 10 and search(shop, "g") == names(100)[::10]
    shop.ask(p.DismissTasks, tuple(map(p.task_key, names(100))))
    wait_s(shop, 2)
    assert index_of(shop).blocks == []


def test_task_that_is_consumed_quickly_is_never_read(shop, monkeypatch):
    read, worker = [], shop.consumer()
    monkeypatch.setattr(link_index, "named_ids", lambda payload: read.append(payload) or set())
    for turn in range(5):
        shop.send(*names(20, f"{turn}-"), group="g")
        wait_s(shop, 1)
        assert len(shop.got(worker)) == 20
    wait_s(shop, 6)
    assert read == [] and index_of(shop).last > shop.last[-1].id


def test_search_reports_unindexed_messages_and_ignores_later_ones(shop):
    shop.send(*names(50), group="g")
    (page,) = step(shop, "g")
    assert len(page.messages) + page.unindexed == 50 > len(page.messages)
    shop.send(*names(50, "later"))
    (following,) = step(shop, "g", cursors=(page.next,))
    assert following.unindexed == page.unindexed - len(following.messages)


def test_search_continues_on_new_leader(shop):
    shop.send(*names(100), group="g")
    assert search(shop, "g") == names(100)
    (page,), before = step(shop, "g", limit=60), index_of(shop)
    move_leader(shop)
    assert index_of(shop) is not before
    assert search(shop, "g", cursors=(page.next,)) == names(100)[60:]
    assert search(shop, "g") == names(100)


def move_leader(shop):
    leader = shop.cluster.leader_replica(1)
    other = next(e.shards[1] for e in shop.cluster.engines.values() if e.shards[1] is not leader)
    leader.raft.transfer_leader(other.raft.status().id)
    shop.cluster.run_until(lambda: other.in_service)


def test_index_gives_way_before_memory_limit_rejects_messages(shop):
    def set_free(free):
        gauge = Gauge(resource=MEMORY, capacity=4000 << 20, free=free << 20, reserve=1000 << 20)
        for engine in shop.cluster.engines.values():
            engine.note_resources([gauge])
        wait_s(shop, 6)

    shop.send(*names(40), group="g")
    set_free(2000)
    set_free(1200)
    shop.send(*names(40, "more"), group="g")
    everything = names(40) + names(40, "more")
    assert search(shop, "g") == everything and indexed(shop) == 40
    set_free(1050)
    assert search(shop, "g") == everything and indexed(shop) == 0
    set_free(2000)
    assert indexed(shop) == 80


def test_other_virtual_host_learns_nothing(shop):
    shop.send(*names(50), body=zlib.compress(body("a")), group="g", **GZIP)
    other = shop.cluster.worker(vhost="other", queues=())
    (page,) = step(shop, "g", UNREADABLE, party=other)
    assert (page.messages, page.next, page.unindexed) == ([], None, 0)
    assert search(shop, UNREADABLE) == names(50)
    assert search(shop, "g", UNREADABLE, party=other) == []
    assert step(shop, "g", party=other, limit=1)[0].next is None  # which would prove that it exists


def test_colliding_key_reveals_no_message_of_other_virtual_host(shop, monkeypatch):
    monkeypatch.setattr(link_index, "crc32", lambda data: 0)
    shop.send(*names(5), group="g")
    assert search(shop, "other") == names(5)
    assert search(shop, "g", party=shop.cluster.worker(vhost="other", queues=())) == []


@pytest.mark.parametrize("removal", [p.PurgeQueue, p.DeleteQueue])
def test_removed_tasks_are_found_beyond_the_first_step(shop, removal):
    shop.leave(shop.consumer())
    shop.send(*names(50), group="g")
    shop.ask(removal, "q")
    assert search(shop, "g") == names(50)
    assert search(shop, "g", party=shop.cluster.worker(vhost="other", queues=())) == []


def test_tasks_of_deleted_queue_are_not_sought_in_every_queue(shop, monkeypatch):
    for name in names(20):
        shop.ask(p.DeclareQueue, name)
    shop.send(*names(10), group="g")
    shop.ask(p.DeleteQueue, "q")
    asked = []
    monkeypatch.setattr(state_view, "describe_message", lambda *args: asked.append(args))
    assert search(shop, "g") == names(10) and len(asked) <= 10


def test_damaged_message_is_reported_and_does_not_stop_the_node(shop, monkeypatch):
    shop.send(*names(3), group="g")
    shard, damaged = shop.cluster.leader_replica(1), message_id(shop, "1")
    intact = type(shard).read_encoded_command

    def read(self, id, **options):
        if id == damaged:
            raise CorruptRecord("data", RecordLocation("messages", 1, id), "wrong checksum")
        return intact(self, id, **options)

    monkeypatch.setattr(type(shard), "read_encoded_command", read)
    wait_s(shop, 6)
    (page,) = step(shop, "g", UNREADABLE)
    assert (len(page.messages), page.damaged) == (2, 1)


def test_large_message_with_deeply_nested_headers_is_left_to_browse(shop):
    nested = json.loads("[" * 950 + "]" * 950)
    headers = {"task": "t", "id": "deep", "group": "g", "nested": nested}
    payload = msgspec.msgpack.encode([{}, headers, body(args=LARGE)])
    shop.ann.send(p.Publish(shop.ann.next(), "", "q", False, 0, {"key": 1}, payload))
    shop.cluster.settle()
    (page,) = step(shop, "g")
    assert [each.payload for each in page.messages] == [b""]


def test_page_truncates_large_bodies_and_ends_at_its_size(shop, monkeypatch):
    monkeypatch.setattr(linked, "PAGE_BYTES", range(10_000))
    shop.send(*names(5), body=(data := body(args=LARGE)), group="g")
    (page,) = step(shop, "g")
    assert [each.body_bytes for each in page.messages] == [len(data)] * 3
    assert search(shop, "g") == names(5)


@pytest.mark.parametrize(
    "fields",
    [
        {"ids": ("a",) * (IDS_MAX + 1)},
        {"ids": ("a" * 9999,)},
        {"ids": ("a",), "limit": 0},
        {"ids": ("a",), "cursors": (Cursor(0),)},
        {"ids": ("a",), "cursors": (Cursor(1), Cursor(1))},
    ],
)
def test_invalid_search_is_rejected(shop, fields):
    shop.ann.send(p.FindLinked(seq := shop.ann.next(), **fields))
    shop.cluster.settle()
    (answer,) = (each for each in shop.ann.heard if getattr(each, "seq", 0) == seq)
    assert answer.code == Code.INVALID_ARGUMENT
