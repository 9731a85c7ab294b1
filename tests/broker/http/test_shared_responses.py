"""Tests that identical requests share one expensive response."""

import json
from itertools import count
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from broker.actions.tasks.history import ShowTaskStats
from broker.client.tasks.stats import aggregate_stats
from broker.http.action_endpoints import endpoint
from broker.http.shared_responses import ANSWERS_MAX, SharedResponses


def test_response_is_cached_until_expiry_but_error_is_not() -> None:
    now = [0.0]
    shared, make = SharedResponses(1.0, lambda: now[0]), count().__next__
    assert [shared.get(question, make) for question in "aab"] == [0, 0, 1]
    now[0] = 1.0
    with pytest.raises(ZeroDivisionError):
        shared.get("a", lambda: 1 / 0)
    assert shared.get("a", make) == 2
    for number in range(ANSWERS_MAX):
        shared.get(number, lambda: None)
    assert shared.get("a", make) == 3


def test_responses_are_not_shared_across_vhosts_roles_or_filters() -> None:
    made, numbers = endpoint(ShowTaskStats, lambda change: change), count()
    empty = aggregate_stats([], since_ms=0, until_ms=0, now_ms=0, step_ms=1, task="")
    tasks = SimpleNamespace(numbers=lambda *_, **how: replace(empty, now_ms=next(numbers)))
    shop, other, monitor = (
        SimpleNamespace(
            tasks=tasks, address=SimpleNamespace(vhost=vhost), asker=SimpleNamespace(reader=reader)
        )
        for vhost, reader in (("shop", "app"), ("other", "app"), ("shop", "monitor"))
    )
    asked = [(shop, ""), (shop, ""), (other, ""), (shop, "pay"), (monitor, "")]
    answers = [json.loads(made.answer(client, task=task)) for client, task in asked]
    assert [each["now_ms"] for each in answers] == [0, 0, 1, 2, 3]
