"""Tests for routing by headers, exchange bindings, alternate exchanges and policies."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.metadata.machine import MetadataMachine
from broker.core.metadata.topics import words_of
from broker.errors import Code
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.settings import QueueSettings
from tests.broker.core.metadata.support import Client, by_definition, shard0


@pytest.fixture
def client() -> Client:
    return Client(shard0())


def link(client: Client, destination: str, source: str, key: str = "", **arguments: Any) -> Any:
    return client.answer(
        c.ExchangeBind(*client.head(), destination, source, key, arguments or None)
    )


def unlink(client: Client, destination: str, source: str, key: str = "", **arguments: Any) -> Any:
    return client.answer(
        c.ExchangeUnbind(*client.head(), destination, source, key, arguments or None)
    )


def policy(client: Client, name: str, settings: dict[str, Any], **other: Any) -> Any:
    fields = {"pattern": "", "apply_to": "queues", "priority": 0, **other}
    return client.answer(c.PolicySet(*client.head(), name, settings=settings, **fields))


def unset(client: Client, name: str) -> Any:
    return client.answer(c.PolicyDelete(*client.head(), name))


def routed(client: Client, exchange: str, key: str = "", **headers: Any) -> list[str] | None:
    """Return the names of the destination queues, or None if the exchange does not exist."""
    topology = client.machine[MetadataMachine].topology
    targets = topology.route(client.vhost, exchange, key, lambda: headers)
    if targets is None:
        return None
    assert len(set(targets)) == len(targets), "each queue once"
    records = [topology.queue_by_id(queue) for _, queue in targets]
    return [record.name for record in records if record is not None]


def governed(client: Client, queue: str) -> tuple[str, QueueSettings]:
    record = client.machine[MetadataMachine].topology.queue_named(client.vhost, queue)
    assert record is not None
    return client.machine[MetadataMachine].topology.effective_settings(record)[:2]


# --- headers ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("binding", "matching", "others"),
    [
        ({}, [{}, {"a": 1}], []),
        ({"a": 1, "b": "x"}, [{"a": 1, "b": "x", "c": 0}], [{}, {"a": 1}, {"a": 1, "b": "y"}]),
        ({"x-match": "any"}, [], [{}, {"a": 1}]),
        ({"x-match": "any", "a": 1, "b": 2}, [{"a": 1}, {"b": 2, "a": 0}], [{}, {"a": 2}]),
        ({"a": None}, [{"a": 1}, {"a": None}, {"a": []}], [{}, {"b": 1}]),
        ({"a": 1}, [{"a": 1}], [{"a": 1.0}, {"a": True}, {"a": "1"}, {"a": None}]),
        ({"a": True}, [{"a": True}], [{"a": 1}, {"a": "True"}]),
        ({"a": "s"}, [{"a": "s"}], [{"a": b"s"}]),
        ({"a": 2.5}, [{"a": 2.5}], [{"a": 2}]),
        ({"a": [1, {"b": 2}]}, [{"a": [1, {"b": 2}]}], [{"a": [1, {"b": 2.0}]}, {"a": [1]}]),
        ({"x-a": 1}, [{}], []),
        ({"x-match": "all-with-x", "x-a": 1}, [{"x-a": 1}], [{}, {"x-a": 2}]),
        ({"x-match": "any", "x-a": 1, "b": 1}, [{"b": 1}], [{"x-a": 1}]),
        ({"x-match": "any-with-x", "x-a": 1, "b": 1}, [{"x-a": 1}, {"b": 1}], [{}]),
    ],
)
@pytest.mark.parametrize("exchange", ["amq.headers", "amq.match", "mine"])
def test_headers_binding_matches_expected_headers(
    client: Client,
    exchange: str,
    binding: dict[str, Any],
    matching: list[dict[str, Any]],
    others: list[dict[str, Any]],
) -> None:
    client.exchange("mine", "headers")
    client.queue("q")
    assert client.bind("q", exchange, "no matter", **binding) is None
    for headers in matching:
        assert routed(client, exchange, "k", **headers) == ["q"], headers
    for headers in others:
        assert routed(client, exchange, "k", **headers) == [], headers


@pytest.mark.parametrize("match", ["some", "", 1, None, True])
def test_invalid_x_match_is_rejected(client: Client, match: Any) -> None:
    client.queue("q")
    client.exchange("e", "headers")
    (refusal,) = client.apply(c.Bind(*client.head(), "q", "e", "", {"x-match": match, "a": 1}))
    assert isinstance(refusal, e.Refuse)
    assert refusal.code == Code.PRECONDITION_FAILED
    assert "argument 'x-match'" in refusal.text
    assert client.bind("q", "amq.direct", "k", **{"x-match": match}) is None, "only for headers"


def test_headers_bindings_are_distinguished_by_arguments(client: Client) -> None:
    client.queue("q")
    client.exchange("e", "headers", auto_delete=True)
    client.bind("q", "e", "", a=1)
    client.bind("q", "e", "", a=2)
    client.unbind("q", "e", "", a=1)
    assert routed(client, "e", a=1) == [] and routed(client, "e", a=2) == ["q"]
    client.unbind("q", "e", "", a=2)
    assert routed(client, "e", a=2) is None


def test_headers_are_read_only_when_binding_needs_them(client: Client) -> None:
    client.queue("q")
    client.bind("q", "amq.topic", "a.#")
    link(client, "amq.headers", "amq.topic", "b.#")

    def unread() -> dict[str, object]:
        raise AssertionError("read")

    route = client.machine[MetadataMachine].topology.route
    assert len(route("/", "amq.topic", "a.b", unread) or ()) == 1
    assert route("/", "", "q", unread)
    assert route("/", "amq.headers", "b", unread) == ()
    client.bind("q", "amq.headers", "", x=1)
    with pytest.raises(AssertionError, match="read"):
        route("/", "amq.topic", "b.c", unread)


# --- exchange-to-exchange bindings --------------------------------------------------------


def test_exchange_bindings_route_by_key_and_headers(client: Client) -> None:
    for name in ("p", "q", "r"):
        client.queue(name)
    client.exchange("t", "topic")
    client.exchange("h", "headers")
    client.bind("p", "amq.direct", "a.b")
    assert link(client, "t", "amq.direct", "a.b") is None
    assert link(client, "h", "t", "a.*") is None
    client.bind("q", "t", "#.b")
    client.bind("r", "h", "", kind=1)
    assert routed(client, "amq.direct", "a.b", kind=1) == ["p", "q", "r"]
    assert routed(client, "amq.direct", "a.b", kind=2) == ["p", "q"]
    assert routed(client, "t", "c.b", kind=1) == ["q"]
    assert unlink(client, "t", "amq.direct", "a.b") is None
    assert routed(client, "amq.direct", "a.b", kind=1) == ["p"]


def test_binding_cycle_terminates_and_routes_to_each_queue_once(client: Client) -> None:
    client.queue("q")
    for name in ("a", "b", "c"):
        client.exchange(name, "fanout")
    for source, destination in (("a", "b"), ("b", "c"), ("c", "a"), ("a", "a"), ("c", "b")):
        assert link(client, destination, source) is None
    client.bind("q", "b", "")
    client.bind("q", "c", "")
    client.bind("q", "a", "x")
    for name in ("a", "b", "c"):
        assert routed(client, name, "k") == ["q"]


def test_binding_to_or_from_missing_or_default_exchange_is_rejected(client: Client) -> None:
    assert link(client, "nix", "amq.direct") == Code.NOT_FOUND
    assert link(client, "amq.direct", "nix") == Code.NOT_FOUND
    assert link(client, "", "amq.direct") == Code.ACCESS_REFUSED
    assert link(client, "amq.direct", "") == Code.ACCESS_REFUSED
    assert link(client, "amq.topic", "amq.direct", "k" * 256) == Code.INVALID_ARGUMENT
    assert unlink(client, "nix", "amq.direct") is None
    assert unlink(client, "amq.topic", "amq.direct") is None
    assert unlink(client, "", "amq.direct") == Code.ACCESS_REFUSED
    assert client.machine[MetadataMachine].topology.vhosts() == [], "none of this declared anything"


def test_predeclared_exchanges_can_be_bound_in_empty_vhost(client: Client) -> None:
    assert link(client, "amq.topic", "amq.direct", "k") is None
    assert client.machine[MetadataMachine].topology.vhosts() == ["/"]
    restored = shard0()
    restored.restore(client.machine.snapshot())
    assert len(list(restored[MetadataMachine].topology.bindings("/"))) == 1
    assert unlink(client, "amq.topic", "amq.direct", "k") is None
    assert client.machine[MetadataMachine].topology.vhosts() == []


def test_deleting_source_or_destination_removes_binding(client: Client) -> None:
    client.queue("q")
    for name in ("a", "b"):
        client.exchange(name, "fanout")
        client.bind("q", name, "")
    link(client, "b", "a")
    assert client.delete_exchange("b", if_unused=True) == Code.PRECONDITION_FAILED
    client.unbind("q", "b", "")
    assert client.delete_exchange("b", if_unused=True) is None, "b is the source of no binding"
    client.unbind("q", "a", "")
    assert client.delete_exchange("a", if_unused=True) is None, "and the binding to it is gone"
    client.exchange("a", "fanout")
    client.exchange("b", "fanout")
    client.bind("q", "b", "")
    assert routed(client, "a") == []
    link(client, "b", "a")
    assert client.delete_exchange("a", if_unused=True) == Code.PRECONDITION_FAILED
    assert client.delete_exchange("a") is None
    client.exchange("a", "fanout")
    assert routed(client, "a") == [] and routed(client, "b") == ["q"]


def test_auto_delete_cascades_through_long_exchange_chain(client: Client) -> None:
    client.queue("q")
    count = 1500  # exceeds Python's recursion limit
    for number in range(count):
        client.exchange(f"e{number}", "fanout", auto_delete=True)
    client.exchange("stays", "fanout", auto_delete=True)
    link(client, "stays", "e5")
    for number in range(count - 1):
        link(client, f"e{number + 1}", f"e{number}")
    client.bind("q", f"e{count - 1}", "")
    assert routed(client, "e0") == ["q"]
    client.unbind("q", f"e{count - 1}", "")
    names = [record.name for record in client.machine[MetadataMachine].topology.exchanges("/")]
    assert names[6:] == ["e0", "e1", "e2", "e3", "e4", "e5", "stays"], "e5 has another binding"
    client.delete_exchange("stays")
    assert len(client.machine[MetadataMachine].topology.exchanges("/")) == 6


def test_exchange_bindings_count_toward_binding_limit(client: Client) -> None:
    client = Client(shard0(bindings_max=2, exchanges_max=2))
    client.exchange("a", "fanout", auto_delete=True)
    client.exchange("b", "fanout", auto_delete=True)
    assert link(client, "b", "a") is None
    assert link(client, "a", "b") is None
    assert link(client, "a", "b", "k") == Code.RESOURCE_EXHAUSTED
    assert client.exchange("c") == Code.RESOURCE_EXHAUSTED
    assert client.delete_exchange("a") is None
    assert client.machine[MetadataMachine].topology.vhosts() == [], "b had nothing left"
    client.exchange("a")
    client.exchange("b")
    assert link(client, "b", "a") is None
    assert link(client, "a", "b") is None


# --- alternate exchanges ------------------------------------------------------------------


def alternate(client: Client, name: str, to: Any, kind: str = "direct", **named: Any) -> Any:
    return client.exchange(name, kind, arguments={"alternate-exchange": to}, **named)


def test_unmatched_message_goes_to_alternate_exchange(client: Client) -> None:
    for name in ("q", "lost", "k"):
        client.queue(name)
    alternate(client, "e", "f")
    assert routed(client, "e", "k") == [], "there is no such exchange yet"
    client.exchange("f", "fanout")
    client.bind("lost", "f", "")
    client.bind("q", "e", "a")
    assert routed(client, "e", "k") == ["lost"]
    assert routed(client, "e", "a") == ["q"]
    alternate(client, "d", "")
    assert routed(client, "d", "k") == ["k"], "the default exchange"


def test_unmatched_message_follows_chain_of_alternate_exchanges(client: Client) -> None:
    for name in ("q", "lost"):
        client.queue(name)
    client.exchange("first", "fanout")
    alternate(client, "second", "third")
    alternate(client, "third", "last", kind="topic")
    client.exchange("last", "fanout")
    link(client, "second", "first")
    client.bind("q", "first", "")
    client.bind("lost", "last", "")
    assert routed(client, "first", "k") == ["q", "lost"]
    client.bind("q", "third", "#")
    assert routed(client, "first", "k") == ["q"]


def test_alternate_exchange_cycle_terminates(client: Client) -> None:
    client.queue("q")
    alternate(client, "a", "b")
    alternate(client, "b", "a")
    alternate(client, "c", "c")
    assert routed(client, "a", "k") == routed(client, "c", "k") == []
    client.bind("q", "a", "k")
    assert routed(client, "b", "k") == ["q"]


def test_recreated_exchange_does_not_inherit_alternate(client: Client) -> None:
    client.queue("k")
    alternate(client, "e", "")
    assert routed(client, "e", "k") == ["k"]
    client.delete_exchange("e")
    client.exchange("e")
    assert routed(client, "e", "k") == []


def test_invalid_alternate_exchange_is_rejected(client: Client) -> None:
    for wrong in (1, None, ["e"], b"e"):
        (refusal,) = client.apply(
            c.ExchangeDeclare(
                *client.head(),
                "e",
                "direct",
                True,
                False,
                False,
                False,
                {"alternate-exchange": wrong},
            )
        )
        assert isinstance(refusal, e.Refuse) and refusal.code == Code.PRECONDITION_FAILED
        assert "exchange 'e': argument 'alternate-exchange' must be a string" in refusal.text
    assert client.exchange("e", passive=True) == Code.NOT_FOUND
    alternate(client, "e", "f")
    assert alternate(client, "e", "g") == Code.PRECONDITION_FAILED
    assert alternate(client, "e", "f") is None


# --- arguments ----------------------------------------------------------------------------


def test_queue_with_invalid_arguments_is_not_declared(client: Client) -> None:
    (refusal,) = client.apply(c.QueueDeclare(*client.head(), "q", 0, False, {"x-message-ttl": -1}))
    assert isinstance(refusal, e.Refuse) and refusal.code == Code.PRECONDITION_FAILED
    assert refusal.text == "queue 'q': argument 'x-message-ttl' must be at least 0, not -1"
    assert client.queue("q", passive=True) == Code.NOT_FOUND
    assert client.machine[MetadataMachine].topology.vhosts() == []
    assert client.queue("q", **{"x-message-ttl": 0, "x-own": {"any": "thing"}})[4] == {
        "x-message-ttl": 0,
        "x-own": {"any": "thing"},
    }


def test_argument_comparison_ignores_numeric_type_and_key_order(client: Client) -> None:
    first = client.queue("q", **{"x-a": 1, "x-b": {"c": 2, "d": [3, 4.5]}})
    assert client.queue("q", **{"x-b": {"d": [3.0, 4.5], "c": 2.0}, "x-a": 1.0}) == first
    for other in (
        {"x-a": True, "x-b": {"c": 2, "d": [3, 4.5]}},
        {"x-a": "1", "x-b": {"c": 2, "d": [3, 4.5]}},
        {"x-a": 1, "x-b": {"c": 2, "d": [3]}},
        {"x-a": 1, "x-b": {"c": 2}},
        {"x-a": 1},
    ):
        assert client.queue("q", **other) == Code.PRECONDITION_FAILED


# --- policies -----------------------------------------------------------------------------


def test_only_highest_priority_matching_policy_applies(client: Client) -> None:
    client.queue("q")
    assert governed(client, "q") == ("", QueueSettings())
    assert policy(client, "b", {"max-length": 1}) is None
    assert governed(client, "q") == ("b", QueueSettings(length_max=1))
    policy(client, "a", {"message-ttl": 5}, apply_to="all")
    assert governed(client, "q") == ("a", QueueSettings(ttl_ms=5)), "the first by name"
    policy(client, "c", {"expires": 7}, priority=1)
    assert governed(client, "q") == ("c", QueueSettings(expires_ms=7)), "the highest priority"
    policy(client, "d", {"alternate-exchange": "x"}, priority=9, apply_to="exchanges")
    policy(client, "e", {"expires": 8}, priority=9, pattern="^other")
    assert governed(client, "q")[0] == "c"
    policy(client, "c", {"expires": 9}, priority=-1)
    assert governed(client, "q")[0] == "a", "the policy was replaced"
    assert unset(client, "a") is None
    assert governed(client, "q")[0] == "b"
    for name in ("b", "c", "d", "e"):
        assert unset(client, name) is None
    assert unset(client, "e") == Code.NOT_FOUND
    assert governed(client, "q") == ("", QueueSettings())


def test_recreated_queue_does_not_inherit_settings(client: Client) -> None:
    uid = client.queue("q", **{"x-max-length": 1})[0]
    assert governed(client, "q")[1] == QueueSettings(length_max=1)
    client.answer(c.QueueRemove(*client.head(), uid))
    client.queue("q", **{"x-expires": 1})
    assert governed(client, "q")[1] == QueueSettings(expires_ms=1)


def test_policies_are_scoped_to_virtual_host(client: Client) -> None:
    other = Client(client.machine, "other")
    client.queue("q")
    policy(other, "p", {"max-length": 1})
    assert governed(client, "q")[0] == ""
    assert client.machine[MetadataMachine].topology.vhosts() == ["/", "other"]
    assert unset(client, "p") == Code.NOT_FOUND
    unset(other, "p")
    assert client.machine[MetadataMachine].topology.vhosts() == ["/"]


def test_policy_sets_alternate_exchange(client: Client) -> None:
    for name in ("lost", "mine"):
        client.queue(name)
    client.exchange("e")
    client.exchange("f", "fanout")
    alternate(client, "own", "g")
    client.exchange("g", "fanout")
    client.bind("lost", "f", "")
    client.bind("mine", "g", "")
    assert routed(client, "e", "k") == []
    version = client.machine[MetadataMachine].topology.version
    policy(client, "alt", {"alternate-exchange": "f", "max-length": 5}, apply_to="all")
    assert client.machine[MetadataMachine].topology.version > version
    assert routed(client, "e", "k") == ["lost"]
    assert routed(client, "amq.direct", "k") == ["lost"], "predeclared ones too"
    assert routed(client, "own", "k") == ["mine"], "the argument takes precedence"
    assert governed(client, "mine")[1] == QueueSettings(length_max=5)
    unset(client, "alt")
    assert routed(client, "e", "k") == []


def test_index_of_last_policy_change_is_tracked(client: Client) -> None:
    topology = client.machine[MetadataMachine].topology
    client.queue("q")
    assert topology.policies_index == 0
    policy(client, "p", {"max-length": 5})
    assert topology.policies_index == client.machine.applied
    before = topology.policies_index
    policy(client, "p", {"max-length": 5})
    client.queue("r")
    policy(client, "wrong", {"max-length": -5})
    assert topology.policies_index == before, "nothing changed"
    restored = shard0()
    restored.restore(client.machine.snapshot())
    assert restored[MetadataMachine].topology.policies_index == before
    unset(client, "p")
    assert topology.policies_index == client.machine.applied


def test_policy_count_is_limited() -> None:
    client = Client(shard0(policies_max=2))
    for name in ("a", "b", "a"):
        assert policy(client, name, {"max-length": len(name)}) is None
    assert policy(client, "c", {"max-length": 5}) == Code.RESOURCE_EXHAUSTED
    unset(client, "a")
    assert policy(client, "c", {"max-length": 5}) is None


# --- comparison with a reference model ----------------------------------------------------

QUEUES = ["p", "q", "r"]
SOURCES = ["amq.direct", "amq.fanout", "amq.topic", "amq.match", "e", "f", "g"]
KEYS = st.sampled_from(["", "a", "a.b", "#", "*", "a.#", "p"])
TABLES = st.sampled_from(
    [
        {},
        {"h": 1},
        {"h": None},
        {"x-match": "any", "h": 1, "i": 2},
        {"x-match": "any"},
        {"x-match": "all-with-x", "x-h": 1},
    ]
)
ENDS = st.sampled_from(QUEUES + SOURCES)
BINDINGS = st.tuples(ENDS, st.sampled_from(SOURCES), KEYS, TABLES)
STEPS = st.one_of(
    st.tuples(st.just("bind"), BINDINGS),
    st.tuples(st.just("bind"), BINDINGS),
    st.tuples(st.just("bind"), BINDINGS),
    st.tuples(st.just("unbind"), st.integers(0, 20)),
    st.tuples(
        st.just("exchange"),
        st.sampled_from(["e", "f", "g"]),
        st.sampled_from(["direct", "fanout", "topic", "headers"]),
        st.booleans(),
        st.sampled_from([None, "", "e", "f", "g", "amq.fanout"]),
    ),
    st.tuples(st.just("delete"), st.sampled_from(["e", "f", "g"])),
    st.tuples(st.just("remove"), st.sampled_from(QUEUES)),
    st.tuples(st.just("restore")),
)


class ReferenceRouter:
    """Reference router that scans a flat list of bindings for each message."""

    def __init__(self) -> None:
        self.kinds = {
            "amq.direct": "direct",
            "amq.fanout": "fanout",
            "amq.topic": "topic",
            "amq.match": "headers",
        }
        self.auto_delete: set[str] = set()
        self.alternates: dict[str, str] = {}
        self.queues: dict[str, int] = {}
        self.bindings: list[tuple[str, str, str, dict[str, Any]]] = []

    def drop(self, end: str) -> None:
        self.queues.pop(end, None)
        self.kinds.pop(end, None)
        self.alternates.pop(end, None)
        self.auto_delete.discard(end)
        gone = [b for b in self.bindings if end in (b[0], b[1])]
        self.bindings = [b for b in self.bindings if b not in gone]
        for source in {b[1] for b in gone} - {end}:
            self.perhaps_drop(source)

    def perhaps_drop(self, source: str) -> None:
        if source in self.auto_delete and all(b[1] != source for b in self.bindings):
            self.drop(source)

    def takes(self, kind: str, key: str, table: dict[str, Any], sent: str, headers: Any) -> bool:
        if kind == "direct":
            return key == sent
        if kind == "topic":
            return by_definition(words_of(key), words_of(sent))
        if kind == "fanout":
            return True
        match = table.get("x-match", "all")
        asked = {
            name: value
            for name, value in table.items()
            if name != "x-match" and ("with-x" in match or not name.startswith("x-"))
        }
        hits = [
            n in headers and (v is None or (type(v), v) == (type(headers[n]), headers[n]))
            for n, v in asked.items()
        ]
        return all(hits) if match.startswith("all") else any(hits)

    def route(self, exchange: str, sent: str, headers: dict[str, Any]) -> set[str] | None:
        if exchange not in self.kinds:
            return None
        reached, found = {exchange}, set()
        while True:
            before = (set(reached), set(found))
            for name in list(reached):
                if name == "":
                    found |= {sent} & self.queues.keys()
                    continue
                ends = {
                    end
                    for end, source, key, table in self.bindings
                    if source == name and self.takes(self.kinds[name], key, table, sent, headers)
                }
                if not ends and name in self.alternates:
                    ends = {self.alternates[name]} & (self.kinds.keys() | {""})
                found |= ends & self.queues.keys()
                reached |= ends - self.queues.keys()
            if before == (reached, found):
                return found


@given(
    st.lists(STEPS, max_size=30),
    st.lists(
        st.tuples(
            st.sampled_from(["", "a", "a.b", "p"]),
            st.sampled_from([{}, {"h": 1}, {"i": 2, "x-h": 1}, {"h": True}]),
        ),
        min_size=1,
        max_size=3,
    ),
)
def test_routing_matches_reference_model(
    steps: list[tuple[Any, ...]], sent: list[tuple[str, dict[str, Any]]]
) -> None:
    client, naive = Client(shard0()), ReferenceRouter()
    for name in QUEUES:
        naive.queues[name] = client.queue(name)[0]
    for step in steps:
        match step:
            case ("bind", (end, source, key, table) as binding):
                bind = client.bind if end in QUEUES else lambda *a, **k: link(client, *a, **k)
                done = bind(end, source, key, **table)
                there = (end in naive.queues or end in naive.kinds) and source in naive.kinds
                assert (done is None) == there
                if there and binding not in naive.bindings:
                    naive.bindings.append(binding)
            case ("unbind", number) if naive.bindings:
                end, source, key, table = naive.bindings.pop(number % len(naive.bindings))
                if end in QUEUES:
                    assert client.unbind(end, source, key, **table) is None
                else:
                    assert unlink(client, end, source, key, **table) is None
                naive.perhaps_drop(source)
            case ("exchange", name, kind, auto_delete, other) if name not in naive.kinds:
                arguments = {} if other is None else {"alternate-exchange": other}
                client.exchange(name, kind, auto_delete=auto_delete, arguments=arguments)
                naive.kinds[name] = kind
                if auto_delete:
                    naive.auto_delete.add(name)
                if other is not None:
                    naive.alternates[name] = other
            case ("delete", name):
                assert client.delete_exchange(name) is None
                if name in naive.kinds:
                    naive.drop(name)
            case ("remove", name) if name in naive.queues:
                client.answer(c.QueueRemove(*client.head(), naive.queues[name]))
                naive.drop(name)
            case ("restore",):
                restored = shard0()
                restored.restore(client.machine.snapshot())
                assert restored.state_hash() == client.machine.state_hash()
                client.machine = restored
        for key, headers in sent:
            for exchange in SOURCES:
                found = routed(client, exchange, key, **headers)
                wanted = naive.route(exchange, key, headers)
                assert (None if found is None else set(found)) == wanted, (exchange, key, headers)
        topology = client.machine[MetadataMachine].topology
        assert topology._binding_count == len(naive.bindings)
        declared = sum(each.declared for each in topology._vhosts.values())
        assert declared == len(naive.kinds) - 4  # minus the predeclared exchanges
