"""Tests for the second deduplication ID and the released IDs, with which a relay resends safely."""

from typing import Any

import pytest

from broker import protocol as p
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.errors import Code
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.wire.deduplication import (
    RELAY_LOGGED,
    RELEASED_IDS,
    RELEASED_MAX,
    RELEASED_WINDOW_MS,
    SECOND_ID,
    SECOND_WINDOW_MS,
    with_relay_ids,
)
from tests.broker.services.queues.fairness.key_cluster import TaskQueue
from tests.broker.services.queues.unique import harness
from tests.broker.services.queues.unique.harness import UniqueShard


def is_queued(shard: UniqueShard, id: str, window_ms: int, **options: Any) -> bool:
    """Publish a message to a shard and its checkpoint twin, and return whether it is delivered."""
    shard.call(None, dedup_id=id, dedup_ms=window_ms, **with_relay_ids(options))
    if not shard.out:
        return False
    shard.settle()
    return True


def consumed_shard() -> UniqueShard:
    shard = UniqueShard()
    shard.subscribe(1)
    return shard


def test_second_id_outlasts_first_until_its_window_ends() -> None:
    shard, row = consumed_shard(), {SECOND_ID: "row"}
    assert is_queued(shard, "user", 10, **row)
    shard.wait(SECOND_WINDOW_MS - 1)
    assert not is_queued(shard, "user", 10, **row)
    shard.wait(1)
    assert is_queued(shard, "user", 10, **row)  # so the resend did not record the first ID


def test_duplicate_by_first_id_records_its_second_id() -> None:
    shard = consumed_shard()
    assert is_queued(shard, "user", 10, **{SECOND_ID: "row 1"})
    assert not is_queued(shard, "user", 10, **{SECOND_ID: "row 2"})
    shard.wait(10)
    assert not is_queued(shard, "user", 10, **{SECOND_ID: "row 2"})
    assert is_queued(shard, "user", 10, **{SECOND_ID: "row 3"})


def test_released_ids_are_forgotten_after_short_window() -> None:
    shard, day = consumed_shard(), SECOND_WINDOW_MS
    assert is_queued(shard, "first", day) and is_queued(shard, "kept", day)
    assert is_queued(shard, "user", 1, **{SECOND_ID: "second"})
    assert is_queued(shard, "next", day, **{RELEASED_IDS: ["first", "second", "unknown"]})
    assert is_queued(shard, "unknown", day)
    shard.wait(RELEASED_WINDOW_MS - 1)
    assert not is_queued(shard, "first", day, **{RELEASED_IDS: ["first"]})  # does not extend it
    assert not is_queued(shard, "user", 1, **{SECOND_ID: "second"})
    shard.wait(1)
    assert is_queued(shard, "first", day) and is_queued(shard, "user", 1, **{SECOND_ID: "second"})
    assert not is_queued(shard, "kept", day)


def test_second_ids_respect_limit_and_rejection_records_none(monkeypatch) -> None:
    def machine() -> ShardMachine:
        limits = Limits(dedup_ids_per_queue_max=3)
        return ShardMachine(MACHINES, shard=1, shards=2, limits=limits, place=lambda *_: 1)

    monkeypatch.setattr(harness, "machine", machine)
    shard = consumed_shard()
    for row in range(5):
        assert is_queued(shard, "user", 10, **{SECOND_ID: str(row)}) == (row == 0)
    assert not is_queued(shard, "another", 10, **{SECOND_ID: "rejected"})
    assert shard.shard[QueueMachine].bodiless_count() == 3
    shard.wait(10)
    assert is_queued(shard, "another", 10, **{SECOND_ID: "rejected"})


@pytest.mark.parametrize("value", [None, 5, [b"short"], [None, ["text"]], {"second": 1}])
def test_invalid_option_in_log_is_ignored(value: Any) -> None:
    shard = consumed_shard()
    assert is_queued(shard, "a", 10, **{RELAY_LOGGED: value})
    assert not is_queued(shard, "a", 10, **{RELAY_LOGGED: value})


def publish(queue: TaskQueue, id: str, options: dict[str, Any]) -> Any:
    payload = p.encode_content(p.Content({}, {}, b""))
    return queue.ask(p.Publish, "", "q", True, 0, {"dedup_id": id, **options}, payload)


def test_invalid_options_are_rejected() -> None:
    queue = TaskQueue()
    for options in (
        *({SECOND_ID: value} for value in (5, "", "a" * 256)),
        *({RELEASED_IDS: value} for value in ("a", [5], ["a"] * (RELEASED_MAX + 1))),
        {RELAY_LOGGED: [None, []]},
    ):
        assert publish(queue, "a", options)[0] == Code.INVALID_ARGUMENT
    assert publish(queue, "a", {SECOND_ID: "a" * 255, RELEASED_IDS: ["b"] * RELEASED_MAX}) is None
    assert len(queue.messages("ready")) == 1


def test_node_deduplicates_by_second_id() -> None:
    queue = TaskQueue()
    for id in "ab":
        assert publish(queue, id, {SECOND_ID: "row"}) is None
    assert len(queue.messages("ready")) == 1
