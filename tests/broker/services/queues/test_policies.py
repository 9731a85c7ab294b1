"""Tests for policies, from the client's operation to the queue settings on each shard."""

from typing import Any

import pytest

from broker import protocol as p
from broker.errors import Code
from broker.protocol import MEMORY_SHARD
from broker.server.engine import Engine
from broker.services.queues.machine import QueueMachine
from broker.services.queues.reconciler import QueueReconciler
from broker.services.queues.service import QueueService
from broker.wire.settings import QueueSettings
from tests.broker.services.queues.clusters import ClusterClient
from tests.broker.three_nodes import NODES, service_of


def policies_of(engine: Engine) -> QueueReconciler:
    return service_of(engine, QueueService).queues


@pytest.fixture
def asked() -> ClusterClient:
    return ClusterClient()


def test_policy_applies_to_existing_and_new_queues(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "old", False, True, False, False, {"x-max-length": 5})
    assert asked.settings("old") == [QueueSettings(length_max=5)] * 3
    assert asked.policy("ttl", "^(old|new)$", {"message-ttl": 1000, "max-length": 9}) is None
    asked.ask(p.DeclareQueue, "new")
    asked.ask(p.DeclareQueue, "newer")
    asked.three_nodes.run(5)
    assert asked.settings("old") == [QueueSettings(ttl_ms=1000, length_max=5)] * 3
    assert asked.settings("new") == [QueueSettings(ttl_ms=1000, length_max=9)] * 3
    assert asked.settings("newer") == [QueueSettings()] * 3
    assert asked.ask(p.DeletePolicy, "ttl") is None
    asked.three_nodes.run(5)
    assert asked.settings("old") == [QueueSettings(length_max=5)] * 3
    assert asked.settings("new") == [QueueSettings()] * 3


def test_queue_listing_shows_arguments_policy_and_effective_settings(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "q", False, True, False, False, {"x-max-length": 5, "x-mine": b"x"})
    asked.policy("low", "q", {"expires": 10**9})
    asked.policy("high", "q", {"message-ttl": 1000, "overflow": "reject-publish"}, rank=1)
    asked.three_nodes.run(5)
    row = asked.show("q")
    assert row["arguments"] == {"x-max-length": 5, "x-mine": "(bytes)"}
    assert row["policy"] == "high"
    assert row["settings"] == {"message-ttl": 1000, "max-length": 5, "overflow": "reject-publish"}


def test_policies_apply_to_memory_queues(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "mine", False, False, True)
    n1 = asked.three_nodes.engines["n1"]
    record = n1._cluster.topology.queue_named("/", "mine")
    assert record is not None and record.shard == MEMORY_SHARD
    machine = n1._cluster.memory.machine
    assert machine[QueueMachine].view.settings(record.id) == (QueueSettings(), 0)
    asked.policy("all", "", {"max-length": 3})
    asked.three_nodes.run(2)
    assert machine[QueueMachine].view.settings(record.id)[0] == QueueSettings(length_max=3)


@pytest.mark.parametrize("lost", ["n2", "n3"])
def test_new_leader_applies_policy_that_old_leader_had_not_applied(lost: str) -> None:
    """No leader reconfigures the queues until one node has been stopped."""
    asked = ClusterClient(shards=3)
    queues = [f"q{number}" for number in range(6)]
    for name in queues:
        asked.ask(p.DeclareQueue, name)
    engines = asked.three_nodes.engines
    for engine in engines.values():
        policies_of(engine).configure = lambda shard: None
    assert asked.policy("ttl", "q", {"message-ttl": 1000}) is None
    assert {each.ttl_ms for name in queues for each in asked.settings(name)} == {None}
    for engine in engines.values():
        del policies_of(engine).configure
    del engines[lost]
    asked.three_nodes.run(200)
    assert {each.ttl_ms for name in queues for each in asked.settings(name)} == {1000}


def test_settings_from_stale_topology_are_not_applied(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "q")
    asked.policy("ttl", "q", {"message-ttl": 1000})
    asked.three_nodes.run(5)
    engine = asked.three_nodes.engines[asked.three_nodes.leader_of(1)]
    topology = engine._cluster.topology
    newest = topology.policies_index
    topology._vhosts["/"].remove_policy("ttl")  # simulate a stale replica of shard 0
    topology.policies_index = newest - 1
    policies_of(engine).configure(engine.shards[1])
    assert not engine.shards[1].inbox.size
    asked.three_nodes.run(2)
    assert {each.ttl_ms for each in asked.settings("q")} == {1000}


def test_policies_survive_restart(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "q")
    asked.policy("ttl", "q", {"message-ttl": 1000})
    asked.three_nodes.run(5)
    for name in NODES:
        asked.three_nodes.start(name)
    asked.three_nodes.run_until(
        lambda: all(e.readiness()[0] for e in asked.three_nodes.engines.values())
    )
    asked.three_nodes.run(40)
    assert asked.settings("q") == [QueueSettings(ttl_ms=1000)] * 3
    assert [
        e._cluster.topology.policies("/")[0].name for e in asked.three_nodes.engines.values()
    ] == ["ttl"] * 3


@pytest.mark.parametrize(
    ("name", "pattern", "to", "settings", "because"),
    [
        ("", "", "queues", {"expires": 1}, "the name must not be empty"),
        ("p", "(", "queues", {"expires": 1}, "pattern is invalid: missing ')'"),
        ("p", "x" * 256, "queues", {"expires": 1}, "pattern has 256 bytes"),
        ("p", "", "invalid", {"expires": 1}, "apply_to 'invalid' must be one of queues, exchanges"),
        ("p", "", "queues", {}, "at least one setting is required"),
        ("p", "", "queues", {"message-ttl": -1}, "setting 'message-ttl' must be at least 0"),
        ("p", "", "queues", {"max-length": "5"}, "'max-length' must be a whole number, not a str"),
        ("p", "", "queues", {"max-priority": 5}, "'max-priority' is not a policy"),
        ("p", "", "queues", {"alternate-exchange": "a"}, "'alternate-exchange' is not a policy"),
        ("p", "", "exchanges", {"message-ttl": 5}, "'message-ttl' is not a policy"),
        ("p", "", "all", {"runing": 1}, "paused, "),  # lists the newer settings too
        ("p", "", "all", {"alternate-exchange": 5}, "'alternate-exchange' must be a string"),
        ("p", "", "q" * 256, {"expires": 1}, "apply_to has 256 bytes"),
        ("p", "", "queues", {"n" * 999: 1}, f"'{'n' * 64}' is not a policy"),
        ("p", "", "exchanges", {"n" * 999: 1}, f"'{'n' * 64}' is not a policy"),
        ("n" * 256, "", "queues", {"expires": 1}, "name has 256 bytes"),
        ("p", "", "queues", {"expires": 1, "x": "y" * (1 << 20)}, "settings are"),
    ],
)
def test_invalid_policy_error_names_field(
    asked: ClusterClient, name: str, pattern: str, to: str, settings: dict[str, Any], because: str
) -> None:
    code, text = asked.policy(name, pattern, settings, to)
    assert code == Code.INVALID_ARGUMENT
    assert because in text
    assert asked.ask(p.Inspect, "policies") == []


def test_deleting_missing_policy_returns_not_found(asked: ClusterClient) -> None:
    code, text = asked.ask(p.DeletePolicy, "nix")
    assert (code, "'nix'" in text) == (Code.NOT_FOUND, True)


def test_listings_include_just_declared_resources(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "q")
    asked.ask(p.DeclareExchange, "e", "headers")
    asked.ask(p.DeclareExchange, "inner", "topic", True, False, True)
    asked.ask(p.BindQueue, "q", "inner", "a.#", {"x": 1})
    asked.ask(p.BindExchange, "inner", "e", "", {"x-match": "any", "h": 1})
    asked.policy("alt", "^e$", {"alternate-exchange": "inner"}, "exchanges", 7)
    exchanges = {row["name"]: row for row in asked.ask(p.Inspect, "exchanges")}
    assert list(exchanges) == [
        "",
        "amq.direct",
        "amq.fanout",
        "amq.topic",
        "amq.headers",
        "amq.match",
        "e",
        "inner",
    ]
    assert exchanges["e"]["policy"] == "alt" and exchanges["e"]["kind"] == "headers"
    assert exchanges["inner"]["internal"] and exchanges["inner"]["policy"] == ""
    to_queue = {
        "vhost": "/",
        "exchange": "inner",
        "routing_key": "a.#",
        "queue": "q",
        "destination": "",
        "arguments": {"x": 1},
    }
    to_exchange = {
        "vhost": "/",
        "exchange": "e",
        "routing_key": "",
        "queue": "",
        "destination": "inner",
        "arguments": {"x-match": "any", "h": 1},
    }
    assert asked.ask(p.Inspect, "bindings") == [to_exchange, to_queue]
    assert asked.ask(p.Inspect, "bindings", {"queue": "q"}) == [to_queue]
    assert asked.ask(p.Inspect, "bindings", {"exchange": "e"}) == [to_exchange]
    assert asked.ask(p.Inspect, "bindings", {"vhost": "other"}) == []
    assert asked.ask(p.Inspect, "policies") == [
        {
            "vhost": "/",
            "name": "alt",
            "pattern": "^e$",
            "apply_to": "exchanges",
            "priority": 7,
            "settings": {"alternate-exchange": "inner"},
        }
    ]


@pytest.mark.parametrize(
    ("what", "arguments", "because"),
    [
        ("policies", {"queue": "q"}, "unknown argument 'queue'; valid arguments are vhost"),
        ("bindings", {"queue": 1}, "argument 'queue' must be a string"),
        ("nothing", None, "choose one of queues, sessions, caches, status, exchanges, bindings"),
    ],
)
def test_invalid_inspect_request_is_rejected_with_reason(
    asked: ClusterClient, what: str, arguments: dict[str, Any] | None, because: str
) -> None:
    code, text = asked.ask(p.Inspect, what, arguments)
    assert code == Code.INVALID_ARGUMENT and because in text


def publish(seq: int, exchange: str, mandatory: bool, headers: dict[str, Any]) -> p.Publish:
    payload = p.encode_content(p.Content({}, headers, b"body"))
    return p.Publish(seq, exchange, "key", mandatory, 0, None, payload)


def test_message_is_routed_by_headers(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "q")
    asked.ask(p.BindExchange, "amq.match", "amq.fanout", "")
    asked.ask(p.BindQueue, "q", "amq.match", "", {"kind": "a", "size": 1})
    for exchange in ("amq.match", "amq.fanout"):
        assert asked.ask(publish, exchange, True, {"kind": "a", "size": 1, "more": None}) is None
        code, _ = asked.ask(publish, exchange, True, {"kind": "a", "size": 1.0})
        assert code == Code.NO_ROUTE
    assert asked.ask(p.Publish, "amq.match", "key", False, 0, None, b"no content") is None
    assert asked.show("q")["ready"] == 2


def test_internal_exchange_receives_messages_only_from_other_exchanges(
    asked: ClusterClient,
) -> None:
    asked.ask(p.DeclareQueue, "q")
    asked.ask(p.DeclareExchange, "inner", "fanout", True, False, True)
    asked.ask(p.BindQueue, "q", "inner", "")
    code, text = asked.ask(publish, "inner", False, {})
    assert code == Code.ACCESS_REFUSED and "'inner' is internal" in text
    asked.ask(p.BindExchange, "inner", "amq.fanout", "")
    assert asked.ask(publish, "amq.fanout", True, {}) is None
    asked.ask(
        p.DeclareExchange,
        "outer",
        "direct",
        True,
        False,
        False,
        False,
        {"alternate-exchange": "inner"},
    )
    assert asked.ask(publish, "outer", True, {}) is None
    assert asked.show("q")["ready"] == 2


@pytest.mark.parametrize(
    ("options", "because"),
    [
        ({"ttl_ms": -1}, "option 'ttl_ms' -1 is not between 0"),
        ({"ttl_ms": "5"}, "option 'ttl_ms' must be a whole number, not a string"),
        ({"ttl_ms": True}, "option 'ttl_ms' must be a whole number, not true or false"),
        ({"ttl_ms": 1 << 60}, "option 'ttl_ms'"),
        ({"not_before_ms": 1.5}, "option 'not_before_ms' must be a whole number"),
        ({"dedup_ms": None}, "option 'dedup_ms' must be a whole number, not nothing"),
        ({"dedup_id": 5}, "option 'dedup_id' must be a string, not a whole number"),
        ({"dedup_id": ""}, "option 'dedup_id' has 0 bytes; 1 to 255"),
        ({"dedup_id": "ü" * 128}, "option 'dedup_id' has 256 bytes"),
        ({"key": -1}, "option 'key' -1 is not between"),
        ({"key": "task"}, "option 'key' must be a whole number"),
    ],
)
def test_invalid_publish_option_is_named_in_error(
    asked: ClusterClient, options: dict[str, Any], because: str
) -> None:
    asked.ask(p.DeclareQueue, "q")
    code, text = asked.ask(p.Publish, "", "q", False, 0, options, b"")
    assert code == Code.INVALID_ARGUMENT and because in text
    assert asked.show("q")["ready"] == 0


def test_valid_and_unknown_publish_options_are_accepted(asked: ClusterClient) -> None:
    asked.ask(p.DeclareQueue, "q")
    options = {"dedup_id": "a", "dedup_ms": 0, "key": (1 << 64) - 1, "own": {"a": [1]}}
    assert asked.ask(p.Publish, "", "q", True, 0, options, b"") is None
    assert asked.show("q")["ready"] == 1


@pytest.mark.parametrize(
    ("properties", "headers", "size", "because"),
    [
        (1, 5000, 1, "headers of the message have 5"),
        (5000, 1, 1, "properties of the message have 5"),
        (
            1,
            1,
            5000,
            "the body of the message has 5000 bytes; the limit is 4096 (--body-bytes-max)",
        ),
    ],
)
def test_oversized_message_part_is_named_in_error(
    properties: int, headers: int, size: int, because: str
) -> None:
    asked = ClusterClient(body_bytes_max=4096, header_bytes_max=4096)
    asked.ask(p.DeclareQueue, "q")

    def publish(properties: int, headers: int, size: int) -> Any:
        content = p.Content({"p": "x" * properties}, {"h": "x" * headers}, bytes(size))
        return asked.ask(p.Publish, "", "q", False, 0, None, p.encode_content(content))

    code, text = publish(properties, headers, size)
    assert code == Code.CONTENT_TOO_LARGE and because in text
    assert asked.show("q")["ready"] == 0
    assert publish(2000, 2000, 4096) is None


def test_paused_queue_accepts_messages_but_delivers_none(asked: ClusterClient) -> None:
    """A queue can be paused by name or by policy. Messages in flight stay with the consumer."""
    asked.ask(p.DeclareQueue, "held")
    asked.ask(p.Consume, 1, "held", 10)
    publish = (p.Publish, "", "held", True, 0, None, b"")
    assert asked.ask(*publish) is None
    assert asked.ask(p.PauseQueue, "held") is None
    assert asked.settings("held") == [QueueSettings(paused=True)] * 3
    assert asked.ask(*publish) is None
    assert asked.ask(p.FetchMessage, "held") is None
    seen = asked.show("held")
    assert (seen["ready"], seen["checked_out"], seen["settings"]) == (1, 1, {"paused": True})
    assert asked.policy("hold", "^held$", {"paused": True}) is None
    assert asked.ask(p.PauseQueue, "held", False) is None
    assert asked.settings("held") == [QueueSettings(paused=True)] * 3
    assert asked.policy("hold", "^held$", {"paused": False}) is None
    assert asked.settings("held") == [QueueSettings()] * 3
    seen = asked.show("held")
    assert (seen["ready"], seen["checked_out"], seen["settings"]) == (0, 2, {})


def test_pause_survives_checkpoint_but_not_queue_deletion(asked: ClusterClient) -> None:
    for name in ("a", "b"):
        asked.ask(p.DeclareQueue, name)
        assert asked.ask(p.PauseQueue, name) is None
    assert asked.ask(p.DeleteQueue, "a") is not None
    asked.ask(p.DeclareQueue, "a")
    assert asked.settings("a") == [QueueSettings()] * 3
    topology = asked.three_nodes.engines[NODES[0]]._cluster.topology
    state = topology.state()
    assert len(state.paused) == 1
    topology.load(state, [])
    assert asked.show("b")["settings"] == {"paused": True}
    assert topology.state() == state
    assert asked.ask(p.PauseQueue, "c")[0] == Code.NOT_FOUND


def test_misspelled_pause_setting_is_rejected(asked: ClusterClient) -> None:
    assert "deduplication-window, paused" in asked.policy("ttl", "^q$", {"pausd": True})[1]
