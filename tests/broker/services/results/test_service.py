"""Tests for storing, reading and watching results on a three-node cluster."""

import random
from typing import Any

import pytest

from broker import protocol as p
from broker.client.core import ClientCore
from broker.client.session.calls import Call
from broker.errors import RaftMQError, ResourceExhausted
from broker.server.engine import Engine
from broker.services.results.machine import ResultMachine
from broker.services.results.routes import group_digest, key_digest, result_shard
from broker.services.results.service import ANSWER_BYTES, ResultService
from broker.services.results.watchers import DROPPED_PER_STEP, Watchers, WatchingSession
from broker.wire import commands as c
from broker.wire.peers import Relay, decode_peer_frame
from tests.broker.three_nodes import ThreeNodes, service_of

KEYS = tuple(f"key {n}" for n in range(12))


class RecordingWatcher:
    """Watcher that records the values and errors it receives."""

    def __init__(self) -> None:
        self.events: list[tuple[str, bytes]] = []
        self.errors: list[RaftMQError] = []

    def on_value(self, key: str, value: bytes) -> None:
        self.events.append((key, value))

    def on_rejected(self, error: RaftMQError) -> None:
        self.errors.append(error)

    def last(self) -> dict[str, bytes]:
        return dict(self.events)


class Client:
    """Real client core, connected to n1 of an in-process cluster."""

    def __init__(self, three_nodes: ThreeNodes) -> None:
        self.three_nodes = three_nodes
        self.core = ClientCore(token=b"a secret token!!", repeat_ms=200)
        self.mail = RecordingWatcher()
        self.core.receive(three_nodes.send(self.core.hello()))
        assert self.core.in_service

    def exchange(self, ticks: int = 0) -> None:
        """Exchange operations and responses until idle, advancing the cluster by `ticks`."""
        for _ in range(ticks + 1):
            while True:
                self.core.finish_turn()
                operations = self.core.take(self.three_nodes.now_ms)
                if not operations and not self.three_nodes.told:
                    break
                told, self.three_nodes.told = self.three_nodes.told, []
                if operations:
                    # Deliver earlier responses first, as a single connection would.
                    told += self.three_nodes.send(*operations)
                    self.three_nodes.told = []
                self.core.receive(told)
            if ticks:
                self.three_nodes.told = []
                self.three_nodes.run(1)

    def until(self, call: Call) -> Any:
        for _ in range(400):
            self.exchange(1)
            if call.done:
                if call.error is not None:
                    raise call.error
                return call.value
        raise AssertionError(f"no answer: {self.three_nodes.logs[-10:]}")

    def ask(self, build: Any) -> Any:
        call = Call()
        self.core.request(call, build)
        return self.until(call)

    def put(self, key: str, value: bytes, **more: Any) -> Any:
        return self.ask(lambda seq: p.PutResult(seq, key, value, **more))

    def get(self, *keys: str) -> Any:
        return self.ask(lambda seq: p.GetResults(seq, keys))

    def watch(self, *keys: str) -> None:
        self.core.watches.add(self.mail, keys)
        self.exchange(2)


def shard_of(three_nodes: ThreeNodes, key: str) -> int:
    return result_shard("/", key, three_nodes.configs["n1"])


def watchers_of(engine: Engine) -> Watchers:
    return service_of(engine, ResultService).watchers


def lead(three_nodes: ThreeNodes, shard: int, name: str) -> None:
    """Transfer the leadership of `shard` to the node `name`."""
    leader = three_nodes.leader_replica(shard).raft
    target = three_nodes.engines[name].shards[shard].raft.id
    if leader.id != target:
        leader.transfer_leader(target)
        three_nodes.run_until(lambda: three_nodes.engines[name].shards[shard].in_service)


@pytest.fixture
def three_nodes() -> ThreeNodes:
    return ThreeNodes(shards=4)


@pytest.fixture
def client(three_nodes: ThreeNodes) -> Client:
    return Client(three_nodes)


def test_results_are_read_from_all_shards_without_log_entries(client: Client) -> None:
    for n, key in enumerate(KEYS):
        assert client.put(key, b"%d" % n) is True
    shards = {shard_of(client.three_nodes, key) for key in KEYS}
    assert shards == {1, 2, 3}, "the keys are not spread: choose others"
    client.exchange(20)  # Followers learn the commit index from the next heartbeat.
    before = {n: shard.applied for n, shard in client.three_nodes.engines["n1"].shards.items()}
    assert client.get(*KEYS, "no key") == [b"%d" % n for n in range(len(KEYS))] + [None]
    client.exchange(3)
    assert before == {
        n: shard.applied for n, shard in client.three_nodes.engines["n1"].shards.items()
    }


def test_final_value_is_overwritten_only_on_request(client: Client) -> None:
    assert client.put("a", b"done", final=True) is True
    assert client.put("a", b"other") is False
    assert client.put("a", b"other", final=True) is False
    assert client.get("a") == [b"done"]
    assert client.put("a", b"other", unless_final=False) is True
    assert client.get("a") == [b"other"]


def test_values_exceeding_response_size_arrive_in_later_responses(client: Client) -> None:
    large = bytes(ANSWER_BYTES // 2 + 1)
    for key in KEYS:
        client.put(key, large)
    missing, rounds = list(KEYS), 0
    while missing:
        values = client.get(*missing)
        assert values[0] == large, "the first always fits"
        missing = [key for key, value in zip(missing, values, strict=True) if value == 0]
        rounds += 1
    assert rounds > 1
    client.watch(*KEYS)
    client.exchange(3)
    assert client.mail.last() == dict.fromkeys(KEYS, large)


def test_watcher_receives_current_and_new_values_until_unwatched(client: Client) -> None:
    client.put("a", b"1")
    client.watch("a", "b")
    assert client.mail.events == [("a", b"1")]
    client.put("b", b"2")
    client.put("a", b"3")
    client.put("c", b"4")
    client.ask(lambda seq: p.IncrementResult(seq, "n"))
    assert client.mail.events == [("a", b"1"), ("b", b"2"), ("a", b"3")]
    client.core.watches.discard(client.mail, ("a",))
    client.put("a", b"5")
    client.put("b", b"6")
    assert client.mail.events[3:] == [("b", b"6")]
    client.core.watches.discard(client.mail, ("b",))
    client.exchange(3)
    assert not any(len(watchers_of(engine)) for engine in client.three_nodes.engines.values())


def test_read_needs_heartbeat_round_but_watch_does_not(
    three_nodes: ThreeNodes, client: Client
) -> None:
    shard = shard_of(three_nodes, "a")
    lead(three_nodes, shard, "n2")
    questions = three_nodes.engines["n2"]._clients.questions
    client.watch("a")
    client.core.watches.discard(client.mail, ("a",))
    client.exchange(2)
    client.watch("a")
    assert questions._rounds == 0
    assert client.get("a") == [None]
    assert questions._rounds == 1


def test_counters_are_watched_and_read_as_decimal_strings(client: Client) -> None:
    client.watch("n")
    for _ in range(3):
        client.ask(lambda seq: p.IncrementResult(seq, "n", -2))
    assert client.mail.events == [("n", b"-2"), ("n", b"-4"), ("n", b"-6")]
    assert client.get("n") == [b"-6"]


def test_stale_unwatch_does_not_cancel_later_watch(client: Client) -> None:
    client.watch("a")
    old = client.core.sender.seq  # reserved for a delayed unwatch
    client.core.sender.seq += 1
    client.core.watches.discard(client.mail, ("a",))
    client.core.watches.add(client.mail, ("a",))
    client.exchange(2)
    late = p.UnwatchResults(old, ("a",))
    client.three_nodes.send(late)
    client.put("a", b"1")
    assert ("a", b"1") in client.mail.events


@pytest.mark.parametrize("when", ["before", "after"])
def test_watcher_receives_value_across_leader_change(
    three_nodes: ThreeNodes, client: Client, when: str
) -> None:
    key = "a"
    shard = shard_of(three_nodes, key)
    lead(three_nodes, shard, "n2")
    client.watch(key)
    if when == "before":
        lead(three_nodes, shard, "n3")
        assert client.put(key, b"1")
    else:
        # n2 receives the write and stops before it can notify the watcher.
        three_nodes.on_frame = lambda source, target, frame: b"" if source == "n2" else frame
        client.core.request(Call(), lambda seq: p.PutResult(seq, key, b"1"))
        client.exchange(1)
        three_nodes.on_frame = lambda source, target, frame: frame
        del three_nodes.engines["n2"]
    client.exchange(100)
    assert client.mail.last() == {key: b"1"}
    assert client.put(key, b"2", unless_final=False)
    client.exchange(1)
    assert client.mail.last() == {key: b"2"}


def test_watcher_receives_value_after_notification_is_lost(
    three_nodes: ThreeNodes, client: Client
) -> None:
    key = "a"
    shard = shard_of(three_nodes, key)
    lead(three_nodes, shard, "n2")
    client.watch(key)
    lost = 0

    def lose(source: str, target: str, frame: bytes) -> bytes:
        nonlocal lost
        records = decode_peer_frame(frame).records
        if target == "n1" and any(isinstance(each, Relay) for each in records) and not lost:
            lost += 1
            return b""
        return frame

    # The write bypasses n1, whose replica receives it in a frame before the notification.
    session = client.core.session
    put = c.ResultPut(session, 1 << 30, 1, key_digest("/", key), 0, True, True, b"told once")
    three_nodes.engines["n2"].shards[shard].inbox.add(session, c.encode(put), 0)
    three_nodes.on_frame = lose
    client.exchange(40)
    assert lost
    assert client.mail.events == [(key, b"told once")]


def test_watches_are_removed_with_their_session(three_nodes: ThreeNodes, client: Client) -> None:
    client.watch(*KEYS)
    assert sum(len(watchers_of(engine)) for engine in three_nodes.engines.values()) == len(KEYS)
    three_nodes.send(p.Goodbye())
    three_nodes.run(5)
    assert not any(len(watchers_of(engine)) for engine in three_nodes.engines.values())


def test_many_watches_of_ended_session_are_dropped_in_steps(
    three_nodes: ThreeNodes, client: Client
) -> None:
    watchers = watchers_of(three_nodes.engines["n2"])
    me = WatchingSession(client.core.session, 1, "n1", 1)
    keys = [(str(n), b"%d" % n) for n in range(2 * DROPPED_PER_STEP + 1)]
    assert watchers.watch(1, 4, me, keys) is None
    watchers.drop_session(me.session)
    assert len(watchers) == DROPPED_PER_STEP + 1
    three_nodes.run_until(lambda: not len(watchers))


def test_many_watches_are_split_across_frames(client: Client) -> None:
    keys = [str(n) for n in range(7000)]
    for change in (client.core.watches.add, client.core.watches.discard):
        change(client.mail, keys)
        client.core.finish_turn()
        frames = iter(lambda: client.core.take(client.three_nodes.now_ms), [])
        assert [sum(len(op.keys) for op in frame) for frame in frames] == [2000, 2000, 2000, 1000]


def test_watch_over_query_limit_is_retried() -> None:
    client = Client(ThreeNodes(shards=4, questions_max=2))
    for key in KEYS:
        client.put(key, b"1")
    client.watch(*KEYS)  # spans three shards
    assert client.mail.last() == {} and not client.mail.errors
    config = client.three_nodes.engines["n1"]._cluster.config
    object.__setattr__(config, "questions_max", 10)
    client.exchange(20)
    assert client.mail.last() == dict.fromkeys(KEYS, b"1")


def test_watches_end_with_leader_term(three_nodes: ThreeNodes, client: Client) -> None:
    watchers = watchers_of(three_nodes.engines["n2"])
    me = WatchingSession(client.core.session, 1, "n1", 1)
    assert watchers.watch(1, 4, me, [("a", b"a"), ("b", b"b")]) is None
    assert watchers.watch(2, 4, me, [("a", b"a")]) is None
    assert watchers.is_watched(1, 4, b"a") and not watchers.is_watched(1, 5, b"a")
    assert watchers.watch(1, 5, me, [("a", b"a")]) is None
    assert watchers.is_watched(1, 5, b"a") and not watchers.is_watched(1, 5, b"b")
    assert len(watchers) == 2
    watchers.drop(1)
    assert len(watchers) == 1
    watchers.drop_session(me.session)
    assert len(watchers) == 0


def test_watch_over_limit_is_rejected_and_existing_watches_remain() -> None:
    client = Client(ThreeNodes(shards=2, watched_per_session_max=3))
    client.watch("a", "b", "c")
    client.watch("d")
    (error,) = client.mail.errors
    assert isinstance(error, ResourceExhausted) and "watched_per_session_max" in str(error)
    client.put("a", b"1")
    assert client.mail.events == [("a", b"1")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_watchers_receive_all_final_values_despite_loss_and_failover(seed: int) -> None:
    chance = random.Random(seed)
    three_nodes = ThreeNodes(shards=4)
    client = Client(three_nodes)
    keys = [f"task {n}" for n in range(40)]
    calls = []
    lossy = False

    def lose(source: str, target: str, frame: bytes) -> bytes:
        return b"" if lossy and chance.random() < 0.15 else frame

    three_nodes.on_frame = lose
    for key in keys:
        lossy = chance.random() < 0.5
        client.core.watches.add(client.mail, (key,))
        call = Call()
        client.core.request(
            call, lambda seq, key=key: p.PutResult(seq, key, key.encode(), final=True)
        )
        calls.append(call)
        client.exchange(chance.randrange(4))
        if chance.random() < 0.2:
            shard = chance.randrange(1, 4)
            leading = [e for e in three_nodes.engines.values() if e.shards[shard].in_service]
            others = [e for e in three_nodes.engines.values() if e not in leading]
            for engine in leading:
                target = chance.choice(others).shards[shard].raft.id
                engine.shards[shard].raft.transfer_leader(target)
    lossy = False
    for _ in range(400):
        client.exchange(1)
        if all(call.done for call in calls) and len(client.mail.last()) == len(keys):
            break
    assert [call.value for call in calls] == [True] * len(keys)
    assert client.mail.last() == {key: key.encode() for key in keys}


def test_chord_values_are_paged_in_order_after_last_part_arrives(
    three_nodes: ThreeNodes, client: Client
) -> None:
    values = [n.to_bytes(2, "big") * 500 for n in range(600)]
    progress = client.ask(lambda seq: p.StartChord(seq, "g", len(values)))
    assert progress == [0, len(values), False, False]
    order = list(range(len(values)))
    random.Random(1).shuffle(order)
    calls = []
    for n in order:
        calls.append(Call())
        client.core.request(
            calls[-1],
            lambda seq, n=n: p.AddChordPart(seq, "g", f"part {n}", values[n], n),
        )
    client.exchange(5)
    assert [call.value[2] for call in calls] == [False] * (len(values) - 1) + [True]
    start: int | None = 0
    got: list[bytes] = []
    pages = 0
    while start is not None:
        some, start = client.ask(lambda seq, start=start: p.GetChordValues(seq, "g", start))
        got += some
        pages += 1
    assert got == values and pages > 1
    assert client.ask(lambda seq: p.EndChord(seq, "g")) is None
    again = client.ask(lambda seq: p.AddChordPart(seq, "g", "part 3", b"", 3))
    assert again == [len(values), len(values), False, True]
    shard = three_nodes.engines["n1"].shards[result_shard("/", "g", three_nodes.configs["n1"])]
    assert shard.machine[ResultMachine].part_ids(group_digest("/", "g")) == []
