"""Tests for detecting policy settings that have no effect."""

from itertools import product
from typing import Any

import pytest

from broker.core.metadata.pattern import Pattern
from broker.core.metadata.policies import settings_under
from broker.core.metadata.policy_conflicts import PolicyResolver, Resource
from broker.core.metadata.records import PolicyRecord
from broker.wire.base import convert_struct
from broker.wire.settings import POLICY_SETTINGS, settings_as_arguments
from broker.wire.status import PolicyStatus

RESOURCES = [
    Resource("/", "queue", "mail"),
    Resource("/", "queue", "mail.bulk"),
    Resource("/", "queue", "orders"),
    Resource("/", "exchange", "mail"),
    Resource("shop", "queue", "mail"),
]
LIMIT, RATE = {"delivery-limit": 20}, {"rate": "5/s"}


def policy(
    name: str, pattern: str, settings: dict[str, Any], priority: int = 0, apply_to: str = "queues"
) -> PolicyStatus:
    return PolicyStatus(
        vhost="/",
        name=name,
        pattern=pattern,
        settings=settings,
        priority=priority,
        apply_to=apply_to,
    )


CASES = {
    "catch-all wins by name": (
        [policy("a", "", LIMIT), policy("b", "^mail", RATE)],
        ["'b' is shadowed by policy 'a' on queues 'mail', 'mail.bulk': its rate has"],
    ),
    "specific policy displaces the catch-all": (
        [policy("a", "", LIMIT), policy("b", "^mail$", RATE, 1)],
        ["'a' is shadowed by policy 'b' on queue 'mail': its delivery-limit has"],
    ),
    "settings are repeated": ([policy("a", "", LIMIT, -1), policy("b", "^mail", RATE | LIMIT)], []),
    "priority replaces a value": (
        [policy("a", "", LIMIT), policy("b", "^orders", {"delivery-limit": 3}, 1)],
        ["'a' is overridden by policy 'b' on queue 'orders': its delivery-limit has"],
    ),
    "name replaces a value": (
        [policy("a", "", LIMIT), policy("b", "^orders", {"delivery-limit": 3})],
        ["'b' is shadowed by policy 'a' on queue 'orders': its delivery-limit has"],
    ),
    "disjoint patterns": ([policy("a", "^orders", LIMIT), policy("b", "^mail", RATE)], []),
    "queue is not declared yet": (
        [policy("a", "", LIMIT), policy("b", "^(sms|fax)$", RATE | {"running": 1})],
        ["'b' is shadowed by policy 'a' on queue 'sms' (not declared yet): its rate, running have"],
    ),
    "queue policy hides an exchange policy": (
        [
            policy("a", "", LIMIT, 0, "all"),
            policy("b", "^m", {"alternate-exchange": "x"}, 0, "all"),
        ],
        ["'b' is shadowed by policy 'a' on exchange 'mail': its alternate-exchange has"],
    ),
    "different kinds": (
        [policy("a", "", LIMIT), policy("b", "", {"alternate-exchange": "x"}, 0, "exchanges")],
        [],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_conflicts_name_policies_resources_and_settings(case: str) -> None:
    policies, expected = CASES[case]
    found = PolicyResolver(reversed(policies), RESOURCES).conflicts()
    assert list(map(str, found)) == [f"Policy {text} no effect." for text in expected]


def test_conflict_names_every_queue_without_control_characters() -> None:
    queues = [Resource("/", "queue", f"q{number:03}\x1b") for number in range(200)]
    (found,) = PolicyResolver([policy("a", "", LIMIT), policy("b", "", RATE)], queues).conflicts()
    assert found.names == [each.name for each in queues]
    assert str(found).isprintable() and "q199" in str(found)


VALUES: dict[str, tuple[object, object]] = {
    "overflow": ("reject-publish", "reject-publish-dlx"),
    "dead-letter-exchange": ("a", "b"),
    "dead-letter-routing-key": ("a", "b"),
    "rate": ("1/s", "2/s"),
    "rate-per-key": ("1/s", "2/s"),
}


@pytest.mark.parametrize("name", [name for name in POLICY_SETTINGS if name != "paused"])
def test_argument_conflict_agrees_with_effective_settings(name: str) -> None:
    for declared, wanted in product(VALUES.get(name, (1000, 2000)), repeat=2):
        arguments = {"x-dead-letter-exchange": "dlx", f"x-{name}": declared}
        own = policy("p", "", {name: wanted})
        effective = settings_under(arguments, convert_struct(PolicyRecord, own), has_limits=True)
        found = PolicyResolver([own], [Resource("/", "queue", "q", arguments)]).conflicts()
        expected = (
            [] if settings_as_arguments(effective)[name] == wanted else [("", {name: wanted})]
        )
        assert [(each.shadowed_by, each.settings) for each in found] == expected


@pytest.mark.parametrize(
    ("pattern", "example"),
    [
        (r"^celery\.failed$", "celery.failed"),
        (r"^tenant-\d+\.(mail|sms)$", "tenant-0.sms"),
        ("^[^x].*y", "0y"),
        ("|a", "a"),
        ("", ""),
    ],
)
def test_pattern_example_is_shortest_match(pattern: str, example: str) -> None:
    assert Pattern(pattern).example() == example
