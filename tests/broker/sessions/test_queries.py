"""Questions find the leader of their shard, whatever happens to it, and never an old state."""

from __future__ import annotations

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.queues.machine import QueueMachine
from broker.server.engine import Engine
from broker.sessions.queries import SILENT_MS, View
from broker.shard.contract import Refusal
from broker.wire.peers import Answered, AnyRecord, Question
from broker.wire.plans import Query
from tests.broker.three_nodes import NODES, ThreeNodes, hello, without

SHARD = 1
WAITS = Query(SHARD, "waits", msgspec.msgpack.encode("q"))


class Wanting(ThreeNodes):
    """Three nodes that can be asked how many messages wait on shard 1."""

    def __init__(self, **settings: int) -> None:
        self.served: list[str] = []
        super().__init__(**settings)
        self.answers: list[object] = []
        self.say(hello())
        self.say(p.DeclareQueue(1, "q"))

    def start(self, name: str) -> Engine:
        engine = super().start(name)

        def count(view: View, asked: str) -> object:
            self.served.append(name)
            assert asked == "q"
            return sum(
                view.machine[QueueMachine].counts(queue)[0]
                for queue in view.machine[QueueMachine].queues()
            )

        engine._clients.questions.register("waits", str, count)
        return engine

    def publish(self, seq: int) -> None:
        self.say(p.Publish(seq, "", "q", False, 0, None, b"body"))

    def ask(self, name: str, seq: int = 1, query: Query = WAITS) -> None:
        def told(answer: msgspec.Raw | Refusal) -> None:
            plain = answer if isinstance(answer, Refusal) else msgspec.msgpack.decode(answer)
            self.answers.append(plain)

        self.engines[name]._clients.questions.ask(0, seq, query, told)
        self._rest()

    def leader(self) -> str:
        return next(n for n, e in self.engines.items() if e.shards[SHARD].in_service)

    def follower(self) -> str:
        return next(n for n in NODES if n != self.leader())

    def lose(self, kind: type, count: int) -> list[int]:
        """The next `count` records of a kind are lost on their way."""
        lost: list[int] = []

        def is_lost(record: AnyRecord) -> bool:
            if not isinstance(record, kind) or len(lost) >= count:
                return False
            lost.append(self.now_ms)
            return True

        self.on_frame = lambda source, target, frame: without(frame, is_lost)
        return lost


@pytest.mark.parametrize("name", NODES)
def test_every_node_gets_the_leaders_answer_at_once(name: str) -> None:
    three_nodes = Wanting()
    three_nodes.publish(2)
    three_nodes.ask(name)
    assert three_nodes.answers == [1]
    assert three_nodes.served == [three_nodes.leader()]


@pytest.mark.parametrize("kind", [Question, Answered])
def test_what_is_lost_is_asked_again_after_a_silence(kind: type) -> None:
    three_nodes = Wanting()
    lost = three_nodes.lose(kind, 2)
    three_nodes.ask(three_nodes.follower())
    assert three_nodes.answers == []
    start = three_nodes.now_ms
    three_nodes.run_until(lambda: bool(three_nodes.answers))
    assert three_nodes.answers == [0]
    assert len(lost) == 2
    assert 2 * SILENT_MS <= three_nodes.now_ms - start <= 4 * SILENT_MS


def test_the_same_question_is_not_sent_twice_while_it_is_under_way() -> None:
    three_nodes = Wanting()
    lost = three_nodes.lose(Answered, 1)
    follower = three_nodes.follower()
    three_nodes.ask(follower)
    three_nodes.ask(follower)
    three_nodes.ask(follower)
    assert len(lost) == 1
    assert len(three_nodes.served) == 1
    three_nodes.run_until(lambda: bool(three_nodes.answers))
    assert three_nodes.answers == [0]


def test_another_leader_is_asked_when_the_one_that_was_asked_is_gone() -> None:
    three_nodes = Wanting()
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
    assert three_nodes.now_ms - start < SILENT_MS  # it did not wait for the silence


def test_a_leader_that_is_cut_off_answers_nothing_until_it_is_told_who_leads() -> None:
    three_nodes = Wanting()
    old = three_nodes.leader()
    assert old != "n1"  # the client is connected there, and is to reach the others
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


def test_a_leader_answers_when_it_has_applied_what_was_committed_before() -> None:
    three_nodes = Wanting()
    leader = three_nodes.leader()
    shard, questions = (
        three_nodes.engines[leader].shards[SHARD],
        three_nodes.engines[leader]._clients.questions,
    )
    three_nodes.on_frame = lambda source, target, frame: (
        b""
    )  # no majority confirms the read by itself
    three_nodes.ask(leader)
    (context,) = questions._reading
    questions.grant(context, shard.applied + 1)
    questions.serve()
    assert three_nodes.answers == []
    shard.applied += 1
    questions.serve()
    assert three_nodes.answers == [0]


def test_all_questions_of_a_turn_share_one_read() -> None:
    three_nodes = Wanting()
    engine = three_nodes.engines[three_nodes.leader()]
    for seq in range(500):
        engine._clients.questions.ask(
            0, seq, WAITS, lambda answer: three_nodes.answers.append(answer)
        )
    three_nodes._rest()
    assert len(three_nodes.answers) == 500
    assert engine._clients.questions._rounds == 1


def test_no_more_wait_than_the_limits_allow() -> None:
    three_nodes = Wanting(questions_max=3, questions_bytes_max=100)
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


def test_what_nobody_knows_or_understands_is_refused() -> None:
    three_nodes = Wanting()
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
def test_another_operation_under_the_same_seq_does_not_get_the_answers_to_the_first(
    first: p.AnyOperation, second: p.AnyOperation
) -> None:
    alone = _answers_to(second)
    assert [answer for answer in _answers_to(first, second) if answer == alone[0]]


def _answers_to(*operations: p.AnyOperation) -> list[p.AnyAnswer]:
    three_nodes = Wanting(shards=4)
    three_nodes.publish(2)
    told = list(three_nodes.say(*operations))
    three_nodes.run(2)
    return [answer for answer in three_nodes.told + told if not isinstance(answer, p.Beat)]


def test_queues_in_memory_are_asked_about_where_they_are() -> None:
    three_nodes = Wanting()
    three_nodes.say(p.DeclareQueue(2, "mine", exclusive=True))
    three_nodes.publish(3)
    three_nodes.say(p.Publish(4, "", "mine", False, 0, None, b"body"))
    three_nodes.say(p.Publish(5, "", "mine", False, 0, None, b"body"))
    for name in NODES:
        three_nodes.ask(name, 1, WAITS._replace(place="n1"))
    assert three_nodes.answers == [2, 2, 2]
    assert three_nodes.served == ["n1"] * 3


def test_a_node_that_is_not_heard_refuses_what_it_had_in_memory() -> None:
    three_nodes = Wanting()
    del three_nodes.engines["n3"]
    three_nodes.run(100)
    three_nodes.ask("n2", 1, WAITS._replace(place="n3"))
    (answer,) = three_nodes.answers
    assert isinstance(answer, Refusal)
    assert "n3" in answer.text
