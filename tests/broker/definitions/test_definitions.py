"""Tests for `raftmq definitions`: reading RabbitMQ and RaftMQ files and planning imports."""

import json
from pathlib import Path

import msgspec
import pytest

from broker.cli.commands.definitions import (
    kept_arguments,
    plan_changes,
    with_vhost,
    without_auto_delete,
)
from broker.client import parse_url
from broker.definitions.file_format import (
    BindingDefinition,
    Definitions,
    ExchangeDefinition,
    InvalidDefinitions,
    PolicyDefinition,
    QueueDefinition,
    UserDefinition,
    dump_definitions,
    read,
)

RABBITMQ = Path(__file__).with_name("definitions-rabbitmq.json").read_text(encoding="utf-8")
ORDERS = QueueDefinition("/shop", "orders", arguments={"x-queue-type": "quorum"})
OWN = Definitions(
    limits={"queues_max": 500},
    exchanges=[ExchangeDefinition("/shop", "events", "topic")],
    queues=[ORDERS, QueueDefinition("/", "held", paused=True)],
    bindings=[BindingDefinition("/shop", "events", "orders", routing_key="order.#")],
    policies=[PolicyDefinition("/", "ttl", "^a", {"message-ttl": 5}, "queues", 2)],
    users=[UserDefinition("jürgen", {"*": "admin"})],
)


def test_rabbitmq_file_is_read_and_unsupported_entries_are_reported() -> None:
    found, left_out, *_ = read(RABBITMQ, "/")
    assert found == Definitions(
        exchanges=[
            ExchangeDefinition("/shop", "events", "topic"),
            ExchangeDefinition("/shop", "dlx", "fanout"),
        ],
        queues=[QueueDefinition("/", "celery"), ORDERS],
        bindings=[
            BindingDefinition("/shop", "events", "orders", routing_key="order.#"),
            BindingDefinition("/shop", "events", "dlx", "exchange", "lost"),
        ],
        policies=[
            PolicyDefinition(
                "/shop", "dead", "^orders", {"dead-letter-exchange": "dlx"}, "queues", 1
            )
        ],
        users=[
            UserDefinition("boss", {"/": "app", "*": "admin"}, "Zürich 1291"),
            UserDefinition("watcher", {"*": "monitor"}),
            UserDefinition("shop"),
        ],
    )
    assert [text.split(": ")[0] for text in left_out] == [
        "exchange 'later' in '/shop'",
        "queue 'log' in '/shop'",
        "binding 'events -> log' in '/shop'",
        "ha-mode of policy 'ha-all' in '/'",
        "ha-mode of policy 'dead' in '/shop'",
        "limits of user 'watcher'",
        "permissions of user 'shop' in '/shop' (configure '^shop', write '.*', read '.*')",
        "shovel 'to-paris'",
        "limits of virtual host '/shop'",
    ]


def test_rabbitmq_4_defaults_and_patterns_are_translated() -> None:
    queue = {"name": "a", "arguments": {"x-delivery-limit": -1, "x-max-priority": 0, "x": 1}}
    policy = {"name": "all", "pattern": r"^(?!amq\.).*", "definition": {"max-length": 5}}
    found, (left_out,), *_ = read(json.dumps({"queues": [queue], "policies": [policy]}), "/")
    assert found.queues == [QueueDefinition("/", "a", arguments={"x": 1})]
    assert found.policies[0].pattern == "^([^a]|a[^m]|am[^q]|amq[^.])|^(a|am|amq)$"
    assert "rewritten as '^([^a]|" in left_out


def test_policy_for_one_queue_type_applies_to_all_with_warning() -> None:
    policy = {"vhost": "/", "name": "old", "pattern": "^a", "apply-to": "classic_queues"}
    policy |= {"definition": {"message-ttl": 5}, "priority": 0}
    found, left_out, *_ = read(json.dumps({"rabbit_version": "4.2.0", "policies": [policy]}), "/")
    assert found.policies == [PolicyDefinition("/", "old", "^a", {"message-ttl": 5}, "queues")]
    reason = "RaftMQ has no queue types, so the policy applies to all matching queues"
    assert left_out == [f"classic_queues of policy 'old' in '/': {reason}"]


def test_reimporting_exported_file_changes_nothing() -> None:
    text = dump_definitions(OWN)
    assert read(text, "/")[:2] == (OWN, [])
    assert '    {"vhost": "/", "name": "held", "paused": true}\n' in text
    assert plan_changes(OWN, OWN) == ([], 7)


def test_import_compares_rates_in_normalized_form() -> None:
    def with_rate(rate: str) -> Definitions:
        return Definitions(
            queues=[QueueDefinition("/", "mail", arguments={"x-rate": rate})],
            policies=[PolicyDefinition("/", "slow", "^a", {"rate-per-key": rate})],
        )

    assert plan_changes(with_rate("0.5/s"), with_rate("1/2s")) == ([], 2)
    changes, _ = plan_changes(with_rate("0.25/s"), with_rate("1/2s"))
    assert [str(each) for each in changes] == ["policy 'slow' in '/'"]
    assert not list(kept_arguments(with_rate("0.5/s"), with_rate("1/2s")))


@pytest.mark.parametrize("given", [{}, {"x-rate": "9/s"}])
def test_import_only_warns_of_arguments_that_a_deploy_changes(given):
    def having(arguments, alternate, **more):
        return Definitions(
            exchanges=[ExchangeDefinition("/", "e", "direct", arguments=alternate)],
            queues=[QueueDefinition("/", "mail", arguments=arguments, **more)],
        )

    wanted, there = having(given, {}), having({"x-rate": "5/s"}, {"alternate-exchange": "rest"})
    assert plan_changes(wanted, there) == ([], 2)
    exchange, queue = kept_arguments(wanted, there)
    assert "alternate-exchange" in exchange and "'mail'" in queue and "x-rate" in queue
    for more, action in [({"paused": True}, "change"), ({"auto_delete": True}, "conflict")]:
        (change,), _ = plan_changes(having(given, {}, **more), there)
        assert change.action == action


def test_arguments_not_representable_in_json_are_packed() -> None:
    odd = {"binary": b"\0\xff", "numbers": {1: "a"}, "long": "n" * 300}
    plain = {"long": "n" * 300, "deep": [[[[[[1]]]]]]}
    own = Definitions(
        queues=[
            QueueDefinition("/", name, arguments=each)
            for name, each in (("odd", odd), ("plain", plain))
        ]
    )
    text = dump_definitions(own)
    assert read(text, "/")[:2] == (own, [])
    entries = json.loads(text)["queues"]
    assert entries[0]["arguments"]["binary"] == "(bytes)"
    assert entries[1]["arguments"] == plain
    with pytest.raises(InvalidDefinitions, match="queues, entry 1: invalid packed_arguments"):
        read(text.replace('"packed_arguments": "', '"packed_arguments": "!'), "/")


def test_entries_without_vhost_default_to_vhost_of_url() -> None:
    """RabbitMQ uses this format to export a single virtual host with its limits."""
    exported = {
        "rabbitmq_version": "4.1.0",
        "original_vhost_name": "/",
        "limits": {"max-queues": 5},
        "queues": [{"name": "a"}],
    }
    found, left_out, *_ = read(json.dumps(exported), "shop")
    assert found == Definitions(queues=[QueueDefinition("shop", "a")])
    assert left_out == ["limits of the virtual host: limits apply to the whole cluster"]
    assert read('{"limits": {"queues_max": 5}}', "/")[0].limits == {"queues_max": 5}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('{"queues": [\n  {"name": "a",}\n]}', "line 2"),
        (" \n", "the file is empty"),
        ('{"queues": [\n  {"name": "\udcfc"}]}', "invalid UTF-8 on line 2"),
        ("[]", "expected an object with any of exchanges, queues"),
        ('{"queue": [{"name": "a"}]}', "expected an object with"),
        ('{"queues": {"a": 1}}', "queues must be a list"),
        ('{"queues": [{"name": "a"}, {"vhost": "/"}]}', "queues, entry 2: .*`name`"),
        ('{"queues": [{"name": "a", "durable": "yes"}]}', "entry 1 .'a'.: .*`durable`"),
        ('{"users": [{"name": "a", "grants": {"/": "root"}}]}', "'root' is unknown; use monitor"),
        ('{"bindings": [{"source": "a", "destination": "b", "destination_type": "c"}]}', "entry 1"),
    ],
)
def test_invalid_file_error_includes_location(text: str, words: str) -> None:
    with pytest.raises(InvalidDefinitions, match=words):
        read(text, "/")


def test_import_deletes_nothing_and_reports_conflicts() -> None:
    replace = msgspec.structs.replace
    there = replace(
        OWN,
        limits={"queues_max": 9},
        exchanges=[ExchangeDefinition("/shop", "events", "fanout")],
        queues=[replace(ORDERS, paused=True), QueueDefinition("/", "held")],
        policies=[],
        users=[UserDefinition("jürgen", {"*": "admin", "/": "app"})],
    )
    changes, same = plan_changes(OWN, there)
    assert [(each.action, str(each)) for each in changes] == [
        ("change", "limit 'queues_max'"),
        ("conflict", "exchange 'events' in '/shop'"),
        ("change", "queue 'held' in '/'"),
        ("create", "policy 'ttl' in '/'"),
    ]
    assert same == 3


def test_export_omits_auto_delete_entities_and_their_bindings() -> None:
    queue, events = QueueDefinition("/", "celery"), ExchangeDefinition("/", "ev")
    stays = [BindingDefinition("/", "amq.topic", "celery"), BindingDefinition("/", "ev", "celery")]
    goes = [BindingDefinition("/", "ev", "own"), BindingDefinition("/", "brief", "celery")]
    seen = Definitions(
        exchanges=[events, ExchangeDefinition("/", "brief", auto_delete=True)],
        queues=[queue, QueueDefinition("/", "own", auto_delete=True)],
        bindings=stays + goes,
    )
    assert without_auto_delete(seen) == Definitions(
        exchanges=[events], queues=[queue], bindings=stays
    )


@pytest.mark.parametrize("vhost", ["/", "shop", "/shop", "shop/", "a b?c#d%2F@é"])
def test_any_vhost_name_can_be_encoded_in_url(vhost: str) -> None:
    address = parse_url(with_vhost("raftmqs://u:p@h1:1,h2:2/old?ca=/x/y", vhost))
    assert (address.vhost, address.nodes, address.ca) == (vhost, ("h1:1", "h2:2"), "/x/y")


def test_whole_floats_become_integers_and_nan_is_rejected() -> None:
    (queue,) = read('{"queues": [{"name": "a", "arguments": {"x": 8.64e+07}}]}', "/")[0].queues
    assert json.dumps(queue.arguments) == '{"x": 86400000}'
    with pytest.raises(InvalidDefinitions, match="NaN"):
        read('{"queues": [{"name": "a", "arguments": {"x": NaN}}]}', "/")


@pytest.mark.parametrize(
    ("fields", "is_kept"),
    [
        ({}, True),
        ({"definition": {"delivery-limit": -1}, "apply-to": "quorum_queues"}, True),
        ({"priority": 0}, False),
        ({"vhost": "other"}, False),
        ({"apply-to": "classic_queues"}, False),
        ({"apply-to": "streams"}, False),
    ],
)
def test_policy_without_supported_settings_still_overrides_others(fields, is_kept):
    mirrored = {
        "name": "ha",
        "pattern": "^orders$",
        "definition": {"ha-mode": "all"},
        "priority": 9,
    }
    short = {"name": "short", "pattern": ".*", "definition": {"max-length": 1}}
    policies = [short | {"apply-to": "quorum_queues"}, mirrored | fields]
    _, *kept = read(json.dumps({"policies": policies}), "/").definitions.policies
    assert [each.definition for each in kept] == [{"paused": False}] * is_kept


def test_import_does_not_resume_queues_that_a_policy_paused():
    def policy(settings, pattern="^a"):
        return Definitions(policies=[PolicyDefinition("/", "p", pattern, settings)])

    paused = policy({"max-length": 5, "paused": True})
    assert plan_changes(policy({"max-length": 5}), paused) == ([], 1)
    (change,), _ = plan_changes(policy({"max-length": 6}), paused)
    assert change.entry.definition == {"max-length": 6, "paused": True}
    (change,), _ = plan_changes(policy({"max-length": 5}, "^a|^b"), paused)
    assert change.action == "conflict"


def test_misspelled_names_are_reported():
    table = {
        "polices": [],
        "queues": [{"name": "a", "argument": {}}],
        "permissions": [{"user": "x"}],
    }
    assert read(json.dumps(table), "/").left_out == [
        "'argument' in queues, entry 1: unknown field",
        "'polices': unknown section",
        "permissions of user 'x': the file does not define this user",
    ]
