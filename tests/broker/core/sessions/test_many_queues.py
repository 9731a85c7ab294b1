"""Tests that work on all queues is done in short steps, and only when the answer needs it."""

from collections.abc import Callable
from types import SimpleNamespace

import msgspec
import pytest

from broker import protocol as p
from broker.actions.queues import DeleteQueue
from broker.core.sessions import combined_status, inspector, queue_counter
from broker.core.shard import maintenance
from broker.errors import Code, Unavailable
from broker.health import run_health_checks
from broker.services.queues.queue import Queue
from broker.services.queues.reconciler import QueueReconciler
from broker.services.queues.service import QueueService
from broker.tasks.model.dead_letters import queue_use
from broker.tasks.selection import Selection, count_in_state
from broker.wire.peers import PeerRequest, PeerResponse
from broker.wire.status import NodeStatus, QueueStatus
from tests.broker.three_nodes import CLIENT, ThreeNodes, drop_records, hello

QUEUES = 120
STEP = 10
NAMES = [f"q{number}" for number in range(QUEUES)]


class ManyQueues(ThreeNodes):
    """A cluster with one message in each queue, which counts calls by node and loop iteration."""

    def __init__(self, **settings: int) -> None:
        self.calls: list[int] = [0]
        super().__init__(shards=5, **settings)
        self.seq = 2 * QUEUES
        self.send(hello())
        self.send(*(p.DeclareQueue(seq, name) for seq, name in enumerate(NAMES, 1)))
        seqs = enumerate(NAMES, QUEUES + 1)
        self.send(*(p.Publish(seq, "", name, True, 0, None, b"task") for seq, name in seqs))

    def _do(self, name, act):
        self.calls.append(0)
        return super()._do(name, act)

    def count(self, monkeypatch, kind: object, method: str) -> None:
        original = getattr(kind, method)

        def counting(*args):
            self.calls[-1] += 1
            return original(*args)

        monkeypatch.setattr(kind, method, counting)

    def request(self, what: str, **arguments) -> p.Inspect:
        self.seq += 1
        return p.Inspect(self.seq, what, arguments or None)

    def inspect(self, what: str, **arguments):
        (answer,) = self.send(self.request(what, **arguments))
        return answer.value


@pytest.fixture
def cluster(monkeypatch) -> ManyQueues:
    monkeypatch.setattr(queue_counter, "STEP_WEIGHT", STEP)
    cluster = ManyQueues()
    cluster.count(monkeypatch, QueueService, "_counts")
    return cluster


def _ready(rows) -> dict[str, int]:
    return {row["name"]: row["ready"] for row in rows}


@pytest.mark.parametrize("what", ["queues", "status"])
def test_listing_counts_queues_in_steps(cluster, what) -> None:
    value = cluster.inspect(what)
    assert _ready(value["queues"] if what == "status" else value) == dict.fromkeys(NAMES, 1)
    assert max(cluster.calls) == STEP
    assert sum(cluster.calls) < 2 * QUEUES  # once here, and once on another leader


@pytest.mark.parametrize("is_gathered", [False, True])
def test_status_for_http_counts_queues_in_steps(cluster, is_gathered) -> None:
    engine, builders = cluster.engines["n2"], list[Callable[[], NodeStatus]]()
    if is_gathered:
        engine.gather("status", lambda gathered: builders.append(gathered.status))
    else:
        engine.capture_status(builders.append)
    cluster.run_until(lambda: bool(builders))
    assert [each.name for each in builders[0]().queues] == NAMES
    assert max(cluster.calls) == STEP


def test_listing_has_counts_of_shards_without_local_replica(monkeypatch) -> None:
    monkeypatch.setattr(queue_counter, "STEP_WEIGHT", STEP)
    cluster = ManyQueues(replication_factor=1)
    assert len(cluster.engines["n1"].shards) < 5
    assert _ready(cluster.inspect("queues")) == dict.fromkeys(NAMES, 1)
    for name in NAMES[:10]:
        assert _ready(cluster.inspect("queues", vhost="/", name=name)) == {name: 1}


@pytest.mark.parametrize("what", ["sessions", "caches", "security"])
def test_other_inspections_count_no_queue(cluster, what) -> None:
    cluster.inspect(what)
    assert sum(cluster.calls) == 0


def test_status_of_one_queue_counts_only_that_queue(cluster) -> None:
    assert _ready(cluster.inspect("queues", vhost="/", name="q7")) == {"q7": 1}
    assert sum(cluster.calls) <= 2
    assert cluster.inspect("queues", vhost="/", name="missing") == []


def test_gathered_status_of_one_queue_counts_only_that_queue(cluster) -> None:
    gathered: list[inspector.GatheredStatus] = []
    cluster.engines["n1"].gather("queues", gathered.append, ("/", "q7"))
    cluster.run_until(lambda: bool(gathered))
    assert [(each.name, each.ready) for each in gathered[0].status().queues] == [("q7", 1)]
    assert sum(cluster.calls) <= 2


def test_each_queue_filter_applies_or_is_rejected(cluster) -> None:
    assert _ready(cluster.inspect("queues", name="q7")) == {"q7": 1}
    assert len(cluster.inspect("queues", vhost="/")) == QUEUES
    assert cluster.inspect("queues", vhost="other") == []
    for arguments in (
        {"exchange": "x"},
        {"vhost": "/", "name": 7},
        {"having": "x"},
        {"having": []},
    ):
        (answer,) = cluster.send(cluster.request("queues", **arguments))
        assert answer.code == Code.INVALID_ARGUMENT


def test_concurrent_listings_share_passes(cluster) -> None:
    answers = cluster.send(*(cluster.request("queues") for _ in range(20)))
    assert [len(answer.value) for answer in answers] == [QUEUES] * 20
    assert sum(cluster.calls) < 4 * QUEUES


def test_listings_beyond_limit_are_rejected_until_others_finish(cluster, monkeypatch) -> None:
    monkeypatch.setattr(inspector, "LISTINGS_MAX", 3)
    for _ in range(2):
        refused, *answers = cluster.send(*(cluster.request("queues") for _ in range(4)))
        assert refused.code == Code.RESOURCE_EXHAUSTED
        assert [len(answer.value) for answer in answers] == [QUEUES] * 3


def test_queue_deleted_during_listing_is_omitted(cluster, monkeypatch) -> None:
    monkeypatch.setattr(queue_counter, "STEP_WEIGHT", 1)
    builders: list[Callable[[], NodeStatus]] = []
    cluster.engines["n1"].capture_status(builders.append)
    cluster.send_as("n1", CLIENT, p.DeleteQueue(cluster.seq + 1, NAMES[-1]))
    cluster.run_until(lambda: bool(builders))
    assert [each.name for each in builders[0]().queues] == NAMES[:-1]


def test_garbage_check_visits_one_large_shard_per_tick(monkeypatch) -> None:
    monkeypatch.setattr(maintenance, "QUEUES_PER_TICK", STEP)
    cluster = ManyQueues(nodes=("n1",))
    cluster.count(monkeypatch, Queue, "count_between")
    cluster.run(30)
    largest = max(shard.machine.queue_count for shard in cluster.engines["n1"].shards.values())
    assert max(cluster.calls) == largest < QUEUES <= sum(cluster.calls)


def test_reconciliation_spreads_large_shards_over_iterations(monkeypatch) -> None:
    monkeypatch.setattr("broker.services.queues.reconciler.QUEUES_PER_STEP", STEP)
    cluster = ManyQueues(nodes=("n1",))
    cluster.count(monkeypatch, QueueReconciler, "reconcile")
    cluster.run(20)
    assert sum(cluster.calls) == 6 and max(cluster.calls) <= 2  # five shards and the memory queues


def _withhold_replies(cluster: ManyQueues, node: str) -> list[PeerResponse]:
    withheld: list[PeerResponse] = []

    def withhold(record) -> bool:
        if isinstance(record, PeerResponse):
            withheld.append(record)
        return isinstance(record, PeerResponse)

    cluster.on_frame = lambda source, target, frame: (
        drop_records(frame, withhold) if (source, target) == (node, "n1") else frame
    )
    return withheld


def _await_answer(cluster: ManyQueues):
    def answers() -> list[p.Replied]:
        return [each for each in cluster.told if isinstance(each, p.Replied)]

    cluster.run_until(lambda: bool(answers()))
    return answers()[0].value


def _led_by(cluster: ManyQueues, node: str) -> set[str]:
    led = {number for number, shard in cluster.engines[node].shards.items() if shard.in_service}
    return {row["name"] for row in cluster.inspect("queues") if row["shard"] in led}


def test_listing_waits_for_peer_that_counts_many_queues(monkeypatch) -> None:
    monkeypatch.setattr(inspector, "MS_PER_QUEUE", 5000 / QUEUES)
    cluster = ManyQueues(replication_factor=1)
    withheld = _withhold_replies(cluster, "n2")
    cluster.send(cluster.request("queues"))
    cluster.run(2500 // cluster.configs["n1"].tick_ms)
    cluster.on_frame = lambda source, target, frame: frame
    cluster.engines["n2"]._cluster.peers["n1"].records.extend(withheld)
    rows = _await_answer(cluster)
    assert _ready(rows) == dict.fromkeys(NAMES, 1)
    assert not any(row["is_partial"] for row in rows)


@pytest.mark.parametrize("replicas", [1, 3])
def test_status_without_reply_of_peer_is_marked_partial(replicas) -> None:
    cluster = ManyQueues(replication_factor=replicas)
    assert cluster.inspect("status")["missing_nodes"] == []
    affected = _led_by(cluster, "n2")
    _withhold_replies(cluster, "n2")
    cluster.send(cluster.request("status"))
    status = _await_answer(cluster)
    assert status["missing_nodes"] == ["n2"]
    warnings = run_health_checks(msgspec.convert(status, NodeStatus))
    assert any("node n2 did not report" in each.text for each in warnings)
    assert {row["name"] for row in status["queues"] if row["is_partial"]} == affected != set()


def _schedule_in(cluster: ManyQueues, names: list[str]) -> None:
    for name in names:
        cluster.seq += 1
        cluster.send(p.Publish(cluster.seq, "", name, True, 0, {"not_before_ms": 10**9}, b"task"))


@pytest.mark.parametrize("replicas", [1, 3])
def test_listing_by_content_counts_only_matching_queues(monkeypatch, replicas) -> None:
    cluster = ManyQueues(replication_factor=replicas)
    _schedule_in(cluster, NAMES[:10])
    cluster.count(monkeypatch, QueueService, "_counts")
    for having in ("set_aside", "keys", "checked_out"):
        assert cluster.inspect("queues", having=having) == []
    assert sum(cluster.calls) == 0
    rows = cluster.inspect("queues", vhost="/", having="scheduled")
    assert sum(cluster.calls) <= 20
    assert rows == cluster.inspect("queues")[:10]
    assert cluster.inspect("queues", having="messages") == cluster.inspect("queues")


def test_listing_by_content_is_complete_with_older_peers(monkeypatch) -> None:
    reply, on_reply = inspector.Inspector.reply, inspector.Inspector.on_reply
    known_fields = inspector.NodeReport.__struct_fields__.index("led")
    monkeypatch.setattr(
        inspector.Inspector,
        "reply",
        lambda self, node, request: reply(self, node, PeerRequest(request.number, request.what)),
    )
    monkeypatch.setattr(
        inspector.Inspector,
        "on_reply",
        lambda self, number, node, value: on_reply(self, number, node, value[:known_fields]),
    )
    cluster = ManyQueues(replication_factor=1)
    _schedule_in(cluster, NAMES[:10])
    rows = cluster.inspect("queues", having="scheduled")
    assert {row["name"]: row["is_partial"] for row in rows} == dict.fromkeys(NAMES[:10], False)


@pytest.mark.parametrize("replicas", [1, 3])
def test_listing_by_content_includes_unreported_queues(replicas) -> None:
    cluster = ManyQueues(replication_factor=replicas)
    affected = _led_by(cluster, "n2")
    _withhold_replies(cluster, "n2")
    cluster.send(cluster.request("queues", having="set_aside"))
    rows = _await_answer(cluster)
    assert {row["name"]: row["is_partial"] for row in rows} == dict.fromkeys(affected, True)


def test_gathered_status_builds_its_rows_in_steps(monkeypatch) -> None:
    monkeypatch.setattr(queue_counter, "STEP_WEIGHT", STEP)
    cluster, gathered = ManyQueues(), list[inspector.GatheredStatus]()
    cluster.count(monkeypatch, combined_status, "settings_as_arguments")
    cluster.engines["n1"].gather("status", gathered.append)
    cluster.run_until(lambda: bool(gathered))
    assert len(gathered[0].status().queues) == QUEUES
    assert max(cluster.calls) == STEP


def test_uncounted_queue_is_not_taken_for_empty_or_unused() -> None:
    cluster = ManyQueues(replication_factor=1)
    _withhold_replies(cluster, "n2")
    cluster.send(cluster.request("queues"))
    rows = _await_answer(cluster)
    queue = next(each for each in msgspec.convert(rows, list[QueueStatus]) if each.is_uncounted)
    client = SimpleNamespace(address=SimpleNamespace(vhost="/"), inspect=lambda *_, **__: rows)
    assert queue_use(queue).has_consumers
    with pytest.raises(Unavailable):
        DeleteQueue(name=queue.name).plan(client)
    with pytest.raises(Unavailable):
        count_in_state(client, Selection(queue=queue.name))
