"""Tests that queries reach their shard's leader despite failures and never read stale state."""

import msgspec
import pytest

from broker import protocol as p
from broker.core.sessions.queries import RESEND_MS, View
from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.server.engine import Engine
from broker.services.queues.machine import QueueMachine
from broker.wire.peers import Answered, AnyRecord, Question
from broker.wire.plans import Query
from tests.broker.three_nodes import NODES, ThreeNodes, drop_records, hello

SHARD = 1
WAITS = Query(SHARD, "waits", msgspec.msgpack.encode("q"))


class QueryCluster(ThreeNodes):
    """Three-node cluster with a query that counts the ready messages on shard 1."""

    def __init__(self, **settings: int) -> None:
        self.served: list[str] = []
        super().__init__(**settings)
        self.answers: list[object] = []
        self.send(hello())
        self.send(p.DeclareQueue(1, "q"))

    def start(self, name: str) -> Engine:
        engine = super().start(name)

        def count(view: View, asked: str) -> object:
            self.served.append(name)
            assert asked == "q"
            return sum(
                view.machine[QueueMachine].view.counts(queue)[0]
                for queue in view.machine[QueueMachine].view.queues()
            )

        engine._clients.questions.register("waits", str, count)
        return engine

    def publish(self, seq: int) -> None:
        self.send(p.Publish(seq, "", "q", False, 0, None, b"body"))

    def ask(self, name: str, seq: int = 1, query: Query = WAITS) -> None:
        def on_response(answer: msgspec.Raw | Refusal) -> None:
            plain = answer if isinstance(answer, Refusal) else msgspec.msgpack.decode(answer)
            self.answers.append(plain)

        self.engines[name]._clients.questions.send_query(0, seq, query, on_response)
        self._run_until_idle()

    def leader(self) -> str:
        return next(n for n, e in self.engines.items() if e.shards[SHARD].in_service)

    def follower(self) -> str:
        return next(n for n in NODES if n != self.leader())

    def lose(self, kind: type, count: int) -> list[int]:
        """Drop the next `count` records of type `kind`; return a list of the drop times."""
        lost: list[int] = []

        def is_lost(record: AnyRecord) -> bool:
            if not isinstance(record, kind) or len(lost) >= count:
                return False
            lost.append(self.now_ms)
            return True

        self.on_frame = lambda source, target, frame: drop_records(frame, is_lost)
        return lost


@pytest.mark.parametrize("name", NODES)
def test_query_from_any_node_is_served_by_leader_immediately(name: str) -> None:
    three_nodes = QueryCluster()
    three_nodes.publish(2)
    three_nodes.ask(name)
    assert three_nodes.answers == [1]
    assert three_nodes.served == [three_nodes.leader()]


@pytest.mark.parametrize("kind", [Question, Answered])
def test_lost_query_or_response_is_retried_after_timeout(kind: type) -> None:
    three_nodes = QueryCluster()
    lost = three_nodes.lose(kind, 2)
    three_nodes.ask(three_nodes.follower())
    assert three_nodes.answers == []
    start = three_nodes.now_ms
    three_nodes.run_until(lambda: bool(three_nodes.answers))
    assert three_nodes.answers == [0]
    assert len(lost) == 2
    assert 2 * RESEND_MS <= three_nodes.now_ms - start <= 4 * RESEND_MS


def test_pending_query_is_not_sent_twice() -> None:
    three_nodes = QueryCluster()
    lost = three_nodes.lose(Answered, 1)
    follower = three_nodes.follower()
    three_nodes.ask(follower)
    three_nodes.ask(follower)
    three_nodes.ask(follower)
    assert len(lost) == 1
    assert len(three_nodes.served) == 1
    three_nodes.run_until(lambda: bool(three_nodes.answers))
    assert three_nodes.answers == [0]


def test_query_is_resent_to_new_leader_after_failover() -> None:
    three_nodes = QueryCluster()
    old, asker = three_nodes.leader(), three_nodes.follower()
    three_nodes.lose(Answered, 1)
    three_nodes.ask(asker)
    assert three_nodes.answers == []
    del three_nodes.engines[old]
    for engine in three_nodes.engines.values():
        engine.peer_reset(old)
    start = three_nodes.now_ms
    three_nodes.run_until(lambda: bool(three_nodes.answers))
    assert three_nodes.answers == [0]
    assert three_nodes.served[-1] != old
    assert three_nodes.now_ms - start < RESEND_MS  # without waiting for the timeout


def test_partitioned_leader_serves_no_stale_reads() -> None:
    three_nodes = QueryCluster()
    old = three_nodes.leader()
    assert old != "n1"  # The client is connected to n1, which must stay with the majority.
    three_nodes.on_frame = lambda source, target, frame: b"" if old in (source, target) else frame
    three_nodes.ask(old)
    assert three_nodes.answers == []
    others = [engine for name, engine in three_nodes.engines.items() if name != old]
    three_nodes.run_until(lambda: any(e.shards[SHARD].in_service for e in others))
    three_nodes.publish(2)
    assert p.Confirmed((2,)) in three_nodes.told
    assert three_nodes.answers == []
    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run_until(lambda: bool(three_nodes.answers))
    assert three_nodes.answers == [1]


def test_leader_responds_only_after_applying_read_index() -> None:
    three_nodes = QueryCluster()
    leader = three_nodes.leader()
    shard, questions = (
        three_nodes.engines[leader].shards[SHARD],
        three_nodes.engines[leader]._clients.questions,
    )
    three_nodes.on_frame = lambda source, target, frame: (
        b""
    )  # keep the majority from confirming the read
    three_nodes.ask(leader)
    (context,) = questions._reading
    questions.grant(context, shard.applied + 1)
    questions.serve()
    assert three_nodes.answers == []
    shard.applied += 1
    questions.serve()
    assert three_nodes.answers == [0]


def test_queries_in_one_loop_iteration_share_one_read_round() -> None:
    three_nodes = QueryCluster()
    engine = three_nodes.engines[three_nodes.leader()]
    for seq in range(500):
        engine._clients.questions.send_query(
            0, seq, WAITS, lambda answer: three_nodes.answers.append(answer)
        )
    three_nodes._run_until_idle()
    assert len(three_nodes.answers) == 500
    assert engine._clients.questions._rounds == 1


def test_pending_queries_are_limited_in_count_and_size() -> None:
    three_nodes = QueryCluster(questions_max=3, questions_bytes_max=100)
    three_nodes.lose(Question, 100)
    follower = three_nodes.follower()
    three_nodes.ask(follower, 1, Query(SHARD, "waits", b"x" * 101))
    for seq in range(2, 6):
        three_nodes.ask(follower, seq)
    codes = [answer.code for answer in three_nodes.answers if isinstance(answer, Refusal)]
    assert codes == [Code.RESOURCE_EXHAUSTED] * 2
    three_nodes.answers.clear()
    three_nodes.lose(Question, 0)
    three_nodes.run_until(lambda: len(three_nodes.answers) == 3)
    three_nodes.ask(follower, 9)
    assert three_nodes.answers == [0] * 4


def test_unknown_or_malformed_query_is_rejected() -> None:
    three_nodes = QueryCluster()
    three_nodes.ask(three_nodes.follower(), 1, Query(SHARD, "whence", b""))
    three_nodes.ask(three_nodes.follower(), 2, Query(SHARD, "waits", b"\xc1"))
    three_nodes.ask(three_nodes.follower(), 3, Query(SHARD, "waits", msgspec.msgpack.encode(7)))
    codes = [answer.code for answer in three_nodes.answers if isinstance(answer, Refusal)]
    assert codes == [Code.NOT_IMPLEMENTED, Code.INVALID_ARGUMENT, Code.INVALID_ARGUMENT]


OTHERS: list[p.AnyOperation] = [
    p.GetResults(3, ("a", "b", "c")),
    p.WatchResults(3, ("a", "b", "c")),
    p.UnwatchResults(3, ("c", "b")),
    p.GetChordValues(3, "a"),
    p.FindTasks(3, tuple("abcdefghi")),
    p.FindTasks(3, ("a",)),
    p.Browse(3, "q"),
]


@pytest.mark.parametrize("second", OTHERS)
@pytest.mark.parametrize("first", OTHERS)
def test_operation_that_reuses_sequence_number_gets_its_own_response(
    first: p.AnyOperation, second: p.AnyOperation
) -> None:
    alone = _answers_to(second)
    assert [answer for answer in _answers_to(first, second) if answer == alone[0]]


def _answers_to(*operations: p.AnyOperation) -> list[p.AnyAnswer]:
    three_nodes = QueryCluster(shards=4)
    three_nodes.publish(2)
    told = list(three_nodes.send(*operations))
    three_nodes.run(2)
    return [answer for answer in three_nodes.told + told if not isinstance(answer, p.Beat)]


def test_memory_queue_query_is_served_by_owning_node() -> None:
    three_nodes = QueryCluster()
    three_nodes.send(p.DeclareQueue(2, "mine", exclusive=True))
    three_nodes.publish(3)
    three_nodes.send(p.Publish(4, "", "mine", False, 0, None, b"body"))
    three_nodes.send(p.Publish(5, "", "mine", False, 0, None, b"body"))
    for name in NODES:
        three_nodes.ask(name, 1, WAITS._replace(place="n1"))
    assert three_nodes.answers == [2, 2, 2]
    assert three_nodes.served == ["n1"] * 3


def test_memory_queue_query_to_unreachable_node_is_rejected() -> None:
    three_nodes = QueryCluster()
    del three_nodes.engines["n3"]
    three_nodes.run(100)
    three_nodes.ask("n2", 1, WAITS._replace(place="n3"))
    (answer,) = three_nodes.answers
    assert isinstance(answer, Refusal)
    assert "n3" in answer.text
