"""Tests for bulk actions on selected messages: paging, limits, rates and dry runs."""

import time
from collections.abc import Callable
from functools import partial
from typing import cast

import msgspec
import pytest

from broker.client import Client
from broker.client.queues.messages import Page
from broker.client.session.url import Address, parse_url
from broker.errors import NotFound
from broker.tasks import selection
from broker.wire.queues import LIMIT_MAX, MessageView


def message(id: int, state: str = "ready", **fields: object) -> MessageView:
    common = {"queue": "q", "priority": 0, "deliveries": 0, "published_ms": 0, "age_ms": 0}
    place = {"exchange": "", "routing_key": "q", "bytes": 1}
    return MessageView(id=id, state=state, **common, **place, **fields)  # type: ignore[arg-type]


class FakeQueue:
    """A fake client whose queue contains the given messages."""

    def __init__(self, messages: list[MessageView], *, looks: int = 1000) -> None:
        self.messages = {each.id: each for each in messages}
        self.looks = looks  #: maximum number of messages scanned per page
        self.moved: list[tuple[str, str | None, list[int]]] = []
        self.woken: list[int] = []

    def browse(
        self,
        queue: str,
        state: str,
        after: tuple[int, ...] | None = None,
        limit: int = 100,
        *,
        task: str | None = None,
        ids: tuple[int, ...] = (),
        **others: object,
    ) -> Page:
        if ids:
            return Page([self.messages[id] for id in ids if id in self.messages], None, len(ids))
        low = -1 if after is None else after[-1]
        left = sorted(id for id in self.messages if id > low)
        shown: list[MessageView] = []
        for looked, id in enumerate(left, start=1):
            if task is None or self.messages[id].task == task:
                shown.append(self.messages[id])
            if len(shown) == limit or looked == self.looks:
                more = looked < len(left)
                return Page(shown, (0, id) if more else None, looked)
        return Page(shown, None, len(left))

    def remove_messages(self, queue: str, ids: list[int]) -> int:
        return sum(self.messages.pop(id, None) is not None for id in ids)

    def wake_messages(self, queue: str, ids: list[int]) -> int:
        self.woken += ids
        return len(ids)

    def move_messages(self, queue: str, ids: list[int], exchange: str, key: str | None) -> int:
        if key == "gone":
            raise NotFound("no queue 'gone'")
        if not ids:
            return 0
        self.moved.append((exchange, key, list(ids)))
        return self.remove_messages(queue, ids)

    def inspect(self, what: str, **filters: str) -> list[dict[str, object]]:
        assert what == "queues"
        flags = dict.fromkeys(("durable", "exclusive", "auto_delete"), False)
        counts = {"ready": len(self.messages), "checked_out": 0, "consumers": 0}
        return [{"vhost": "/", "name": name, "shard": 1, **flags, **counts} for name in ("p", "q")]

    @property
    def address(self) -> Address:
        return parse_url("raftmq://here")

    @property
    def client(self) -> Client:
        return cast("Client", self)


CHOSEN = selection.Selection("q")


def count(messages: list[MessageView]) -> selection.ActionResult:
    """Count the messages without changing them."""
    return selection.ActionResult(matched=len(messages))


def test_removal_visits_all_pages() -> None:
    fake = FakeQueue([message(id) for id in range(2500)])
    outcome = selection.apply_action(fake.client, CHOSEN, selection.remove(fake.client, "q"))
    assert (outcome.matched, outcome.done, outcome.skipped) == (2500, 2500, {})
    assert outcome.next is None
    assert fake.messages == {}


def test_limit_stops_action_and_returns_cursor() -> None:
    fake = FakeQueue([message(id) for id in range(30)])
    first = selection.apply_action(fake.client, CHOSEN, count, limit=12)
    assert (first.matched, first.next) == (12, (0, 11))
    second = selection.apply_action(fake.client, CHOSEN, count, limit=12, after=first.next)
    assert (second.matched, second.next) == (12, (0, 23))
    third = selection.apply_action(fake.client, CHOSEN, count, limit=12, after=second.next)
    assert (third.matched, third.next) == (6, None)


def test_page_budget_stops_action_and_returns_cursor() -> None:
    fake = FakeQueue([message(id, task="other") for id in range(100)], looks=10)
    outcome = selection.apply_action(fake.client, CHOSEN._replace(task="mine"), count, looks=3)
    assert (outcome.matched, outcome.next) == (0, (0, 29))


def test_empty_pages_do_not_stop_action() -> None:
    fake = FakeQueue([*(message(id, task="other") for id in range(50)), message(99, task="mine")])
    fake.looks = 10
    outcome = selection.apply_action(fake.client, CHOSEN._replace(task="mine"), count)
    assert (outcome.matched, outcome.next) == (1, None)


def test_immediately_requeued_messages_do_not_loop_forever() -> None:
    fake = FakeQueue([message(id) for id in range(2500)])
    moved = 0

    def back_again(messages: list[MessageView]) -> selection.ActionResult:
        nonlocal moved
        for each in messages:
            del fake.messages[each.id]
            fake.messages[each.id + 10_000] = message(each.id + 10_000)
        moved += len(messages)
        assert moved < 10_000
        return selection.ActionResult(len(messages), len(messages))

    standing = selection.count_in_state(fake.client, CHOSEN)
    assert standing == 2500
    outcome = selection.apply_action(fake.client, CHOSEN, back_again, most=standing)
    assert 2500 <= outcome.done < 2500 + LIMIT_MAX
    assert selection.count_in_state(fake.client, CHOSEN._replace(ids=(1, 2))) is None


def test_id_list_larger_than_page_is_fully_processed() -> None:
    fake = FakeQueue([message(id) for id in range(3000)])
    chosen = CHOSEN._replace(ids=tuple(range(500, 3500)))
    outcome = selection.apply_action(fake.client, chosen, selection.remove(fake.client, "q"))
    assert outcome.done == 2500
    assert sorted(fake.messages) == list(range(500))


@pytest.mark.slow
@pytest.mark.timing
def test_rate_limit_is_respected() -> None:
    fake = FakeQueue([message(id) for id in range(40)])
    steps: list[int] = []
    remove = selection.remove(fake.client, "q")

    def step(messages: list[MessageView]) -> selection.ActionResult:
        outcome = remove(messages)
        steps.append(outcome.done)
        return outcome

    began = time.monotonic()
    outcome = selection.apply_action(fake.client, CHOSEN, step, rate=100.0)
    assert 0.3 <= time.monotonic() - began < 2.0
    assert steps == [10, 10, 10, 10]
    assert outcome.done == 40


def test_concurrently_removed_message_is_reported_as_skipped() -> None:
    fake = FakeQueue([message(id) for id in range(5)])

    def late(messages: list[MessageView]) -> selection.ActionResult:
        del fake.messages[2]
        return selection.remove(fake.client, "q")(messages)

    outcome = selection.apply_action(fake.client, CHOSEN, late)
    assert (outcome.matched, outcome.done) == (5, 4)
    assert outcome.skipped == {"the message was delivered or removed in the meantime": 1}


@pytest.mark.parametrize(
    ("deaths", "origin"),
    [
        ([], ""),
        ([{"queue": "a"}], "a"),
        ([{"queue": "q"}, {"queue": "b"}, {"queue": "a"}], "b"),
        ([{"queue": "q"}], ""),
        ([{"queue": 7}, {}], ""),
    ],
)
def test_dead_letter_origin_is_most_recent_queue_other_than_current_one(
    deaths: list[dict[str, object]], origin: str
) -> None:
    assert selection.origin_of(message(1, deaths=deaths)) == origin


def test_redrive_returns_dead_letters_and_skips_other_messages() -> None:
    fake = FakeQueue(
        [
            message(1, deaths=[{"queue": "a"}]),
            message(2, deaths=[{"queue": "b"}]),
            message(3, deaths=[{"queue": "a"}]),
            message(4),
            message(5, deaths=[{"queue": "gone"}]),
            message(6, "parked"),
        ]
    )
    dry = selection.apply_action(
        fake.client, CHOSEN, selection.redrive(fake.client, "q", dry_run=True)
    )
    assert (dry.matched, dry.done, sum(dry.skipped.values())) == (6, 0, 2)
    assert (fake.moved, fake.woken) == ([], [])
    outcome = selection.apply_action(fake.client, CHOSEN, selection.redrive(fake.client, "q"))
    assert (outcome.matched, outcome.done) == (6, 4)
    assert fake.moved == [("", "a", [1, 3]), ("", "b", [2])]
    assert fake.woken == [6]
    assert sorted(fake.messages) == [4, 5, 6]
    assert ["no longer exists" in why for why in outcome.skipped] == [False, True]
    assert dry.skipped == outcome.skipped


def test_move_skips_and_reports_unroutable_messages() -> None:
    keys = ("here", "gone", "here", "gone", "there")
    fake = FakeQueue([])
    for id, key in enumerate(keys):
        fake.messages[id] = msgspec.structs.replace(message(id), routing_key=key)
    outcome = selection.apply_action(
        fake.client, CHOSEN, selection.move(fake.client, "q", "exchange", None)
    )
    assert (outcome.matched, outcome.done) == (5, 3)
    assert list(outcome.skipped.values()) == [2]
    assert fake.moved == [("exchange", None, [0, 2, 4])]
    assert sorted(fake.messages) == [1, 3]


@pytest.mark.parametrize(
    ("make", "count"),
    [
        (selection.remove, 3),
        (selection.wake, 2),
        (partial(selection.move, exchange="", routing_key="other"), 3),
    ],
)
def test_dry_run_skips_same_messages_as_real_run(
    make: Callable[..., selection.Action], count: int
) -> None:
    states = ("ready", "scheduled", "parked", "checked_out", "departing")
    fake = FakeQueue([message(id, state) for id, state in enumerate(states)])
    dry = selection.apply_action(fake.client, CHOSEN, make(fake.client, "q", dry_run=True))
    assert len(fake.messages) == 5
    assert (fake.moved, fake.woken) == ([], [])
    real = selection.apply_action(fake.client, CHOSEN, make(fake.client, "q"))
    assert real.done == count == dry.matched - sum(dry.skipped.values())
    assert dry.skipped == real.skipped


def test_dry_run_detects_missing_target() -> None:
    fake = FakeQueue([message(1)])
    with pytest.raises(NotFound):
        selection.apply_action(
            fake.client, CHOSEN, selection.move(fake.client, "q", "", "gone", dry_run=True)
        )
