"""Tests that searches yield to the reads and writes of applications, and still finish."""

import msgspec
import pytest

from broker import protocol as p
from broker.core.sessions.queries import RESEND_MS, WEIGHT_PER_ITERATION, View
from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.server.engine import Engine
from broker.wire.plans import Query
from tests.broker.three_nodes import CLIENT, ThreeNodes, hello


class OneNode(ThreeNodes):
    """A node with a cheap query, `read`, and a `search` that takes `search_ms`."""

    def __init__(self, search_ms: int = 0, **settings: int) -> None:
        self.search_ms, self.served, self.answers = search_ms, [], {}
        super().__init__(nodes=("n1",), **settings)
        self.send(hello())
        self.send(p.DeclareQueue(1, "q"))
        self.dispatcher = self.engines["n1"]._clients.questions

    def start(self, name: str) -> Engine:
        def read(view: View, text: str) -> str:
            self.served.append(text)
            return text

        def search(view: View, text: str) -> str:
            self.now_ms += self.search_ms
            return read(view, text)

        engine = super().start(name)
        engine._clients.questions.register("read", str, read)
        engine._clients.questions.register("search", str, search, WEIGHT_PER_ITERATION)
        return engine

    def ask(self, kind: str, text: str) -> int:
        number = len(self.answers) + 1
        self.answers[number] = None

        def on_response(answer: msgspec.Raw | Refusal) -> None:
            is_refused = isinstance(answer, Refusal)
            self.answers[number] = answer.code if is_refused else msgspec.msgpack.decode(answer)

        query = Query(1, kind, msgspec.msgpack.encode(text))
        self.dispatcher.send_query(0, number, query, on_response)
        return number

    def iterate(self, count: int = 1) -> None:
        for _ in range(count):
            self._turn("n1")

    def start_searches(self, count: int) -> None:
        for number in range(count):
            self.ask("search", f"search {number}")
        while not self.served:
            self.iterate()


def test_read_overtakes_waiting_searches() -> None:
    node = OneNode(search_ms=5)
    node.start_searches(100)
    read = node.ask("read", "result")
    node.iterate(2)
    assert node.answers[read] == "result" and node.served.index("result") <= 2


def test_searches_follow_each_other_on_idle_node() -> None:
    node = OneNode(search_ms=5)
    node.start_searches(20)
    node.iterate(19)
    assert len(node.served) == 20


@pytest.mark.parametrize("clock_jump_ms", [0, -1000, 1000])
def test_searches_get_quarter_of_time_beside_constant_reads(clock_jump_ms: int) -> None:
    node = OneNode(search_ms=5)
    node.start_searches(100)
    for _ in range(150):
        node.ask("read", "result")
        node.now_ms += 1
        node.clocks["n1"] = node.clocks.get("n1", 0) + clock_jump_ms
        node.iterate()
    assert 8 <= sum(text != "result" for text in node.served) <= 11


def test_write_is_confirmed_without_waiting_for_next_search() -> None:
    node = OneNode(search_ms=5)
    node.start_searches(100)
    node.send_as("n1", CLIENT, p.Publish(2, "", "q", False, 0, None, b"body"))
    while p.Confirmed((2,)) not in node.told:
        node.iterate()
    assert len(node.served) == 1
    node.run(1)
    assert len(node.served) == 100


def test_identical_searches_are_served_once() -> None:
    node = OneNode()
    for text in "aabab":
        node.ask("search", text)
    node.run(1)
    assert node.served == ["a", "b"] and list(node.answers.values()) == list("aabab")


def test_query_that_is_resent_while_it_waits_is_queued_once() -> None:
    node = OneNode(questions_max=2)
    node.ask("read", "result")
    for _ in range(3):
        node.engines["n1"]._cluster.now_ms += RESEND_MS
        node.dispatcher.retry_requests()
    node.iterate(5)
    assert node.served == ["result"] and node.answers == {1: "result"}


def test_searches_at_limit_do_not_cause_reads_to_be_rejected() -> None:
    node = OneNode(questions_max=2)
    for text in "abc":
        node.ask("search", text)
    node.ask("read", "result")
    node.run(1)
    assert list(node.answers.values()) == ["a", "b", Code.RESOURCE_EXHAUSTED, "result"]
