"""Tests for browsing messages: ordering, paging, size limits and arbitrary content."""

from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.services.queues.views import READ_MAX
from broker.wire.commands import Outcome
from broker.wire.live_tasks import LiveFilter, ScannedTasks, Stage
from broker.wire.queues import SCANNED_MAX, MessageView, PageView
from tests.broker.services.queues.clusters import TASK, BrowsingCluster, payload
from tests.broker.three_nodes import hello


def bodies(messages: list[MessageView]) -> list[str]:
    return [message.body for message in messages]


@pytest.mark.parametrize("limit", [1, 7, 50, 51, 1000])
def test_pages_list_every_message_once_in_delivery_order(limit: int) -> None:
    shop = BrowsingCluster()
    for number in range(60):
        shop.publish(payload(body=b"%d" % number), priority=number % 3)
    pages = list(shop.pages(limit=limit))
    shown = [message for page in pages for message in page.messages]
    wanted = sorted(range(60), key=lambda number: (-(number % 3), number))
    assert [int(message.body) for message in shown] == wanted
    assert {message.priority for message in shown} == {0, 1, 2}
    assert all(len(page.messages) <= limit for page in pages)
    assert all(page.messages for page in pages)


def test_removing_and_publishing_between_pages_does_not_disturb_paging() -> None:
    shop = BrowsingCluster()
    for number in range(40):
        shop.publish(payload(body=b"%d" % number))
    first = shop.page(limit=10)
    ids = [message.id for message in first.messages]
    shop.ask(p.RemoveMessages, "q", tuple(ids[5:]))
    shop.publish(payload(body=b"late"))
    rest = shop.all(limit=10)
    assert [*bodies(first.messages)[:5], *map(str, range(10, 40)), "late"] == bodies(rest)
    assert first.next is not None
    second = shop.page(limit=1000, after=first.next)
    assert bodies(second.messages) == [*map(str, range(10, 40)), "late"]


def test_filter_without_matches_returns_empty_page_with_cursor() -> None:
    shop = BrowsingCluster()
    shop.publish_many([payload(task="other")] * SCANNED_MAX + [payload()] * 3)
    first = shop.page(task=TASK)
    assert (first.messages, first.looked) == ([], SCANNED_MAX)
    assert first.next is not None
    second = shop.page(task=TASK, after=first.next)
    assert (len(second.messages), second.looked, second.next) == (3, 3, None)


def test_messages_can_be_filtered_by_task_name_id_and_age() -> None:
    shop = BrowsingCluster()
    shop.publish(payload(task="a", id="one"))
    shop.publish(payload(task="b", id="two"))
    shop.run(200)
    shop.publish(payload(task="a", id="three"))

    def ids(**wishes: Any) -> list[str]:
        return [message.task_id for message in shop.all(**wishes)]

    assert ids(task="a") == ["one", "three"]
    assert ids(task_id="two") == ["two"]
    assert ids(task="a", task_id="two") == []
    assert ids(older_ms=2000) == ["one", "two"]
    assert ids(older_ms=2000, task="a") == ["one"]
    assert ids(older_ms=1 << 50) == []


def test_messages_published_while_clocks_were_ahead_are_listed() -> None:
    shop = BrowsingCluster()
    shop.clocks = dict.fromkeys(shop.configs, 30_000)
    shop.publish(payload(id="one"))
    shop.run(20)
    shop.clocks = {}
    shop.run(20)
    assert [message.task_id for message in shop.all()] == ["one"]
    assert shop.all(older_ms=1) == []


def test_pages_of_large_messages_have_fewer_items() -> None:
    shop = BrowsingCluster()
    count, each = 24, 512 << 10
    for number in range(count):
        shop.publish(payload(body=b"%02d" % number + bytes(each)))
    pages = list(shop.pages(preview=2))
    assert [int(m.body) for page in pages for m in page.messages] == list(range(count))
    most = READ_MAX // each + 2
    assert len(pages) >= count // most
    assert all(len(page.messages) <= most for page in pages)


def test_page_size_in_bytes_is_bounded() -> None:
    shop = BrowsingCluster()
    shop.publish_many([payload(argsrepr="a" * 5000, body=b"b" * 3000)] * 200)
    pages = list(shop.pages(limit=1000, preview=2000))
    assert sum(len(page.messages) for page in pages) == 200
    assert max(len(msgspec.msgpack.encode(page)) for page in pages) < 400_000


@pytest.mark.slow
def test_scheduled_message_shows_due_time() -> None:
    shop = BrowsingCluster()
    due = shop.now_ms + 60_000
    shop.publish(payload(body=b"later"), not_before_ms=due + 5000)
    shop.publish(payload(body=b"sooner"), not_before_ms=due)
    assert shop.all() == []
    sooner, later = shop.all(state="scheduled", limit=1)
    assert (sooner.body, sooner.state, sooner.due_ms) == ("sooner", "scheduled", due)
    assert later.due_ms == due + 5000
    assert [moment.what for moment in sooner.timeline] == ["published", "scheduled", "scheduled"]
    assert shop.ask(p.WakeMessages, "q", (sooner.id,)) == 1
    awake = shop.one()
    assert (awake.id, awake.state, awake.deliveries) == (sooner.id, "ready", 0)
    assert shop.one(state="scheduled").id == later.id
    shop.run_until(lambda: shop.now_ms > due + 10_000, ticks=20_000)
    assert bodies(shop.all()) == ["later", "sooner"]


def test_in_flight_message_shows_its_consumer() -> None:
    shop = BrowsingCluster()
    shop.publish()
    told = shop.send(p.Consume(900, 7, "q", 1))
    (delivery,) = [answer for answer in told if isinstance(answer, p.MessageDelivery)]
    assert shop.all() == []
    held = shop.one(state="checked_out")
    assert (held.id, held.deliveries, held.token) == (delivery.id, 1, delivery.token)
    assert held.holder is not None
    assert (held.holder.session, held.holder.consumer) == (shop.session, 7)
    assert (held.holder.node, abs(held.holder.since_ms - shop.now_ms) < 1500) == ("n1", True)
    assert [moment.what for moment in held.timeline] == ["published", "delivered", "checked_out"]
    requeue = p.SettleMessages(901, delivery.shard, delivery.queue, Outcome.REQUEUE, (delivery.id,))
    shop.send(p.Cancel(902, delivery.shard, 7), requeue)
    back = shop.one()
    assert (back.state, back.deliveries, back.holder, back.token) == ("ready", 1, None, 0)
    assert back.timeline[1].text == "once, then requeued"


def test_parked_message_shows_reason_and_can_be_requeued() -> None:
    shop = BrowsingCluster()
    shop.ask(p.DeclareQueue, "limited", arguments={"x-delivery-limit": 0})
    shop.publish(queue="limited")
    fetched = shop.ask(p.FetchMessage, "limited")
    shop.ask(p.SettleMessages, fetched.shard, fetched.queue, int(Outcome.REQUEUE), (fetched.id,))
    dead = shop.one(queue="limited", state="parked")
    assert (dead.state, dead.reason, dead.deliveries) == ("parked", "delivery_limit", 1)
    assert [moment.what for moment in dead.timeline][-2:] == ["died", "parked"]
    assert [moment.is_now for moment in dead.timeline][-2:] == [False, True]
    assert shop.page(queue="limited", ids=(dead.id,)).messages[0].state == "parked"
    assert shop.ask(p.WakeMessages, "limited", (dead.id,)) == 1
    assert shop.one(queue="limited").state == "ready"


def test_moved_message_appears_once_in_destination_queue() -> None:
    shop = BrowsingCluster(shards=4)
    shop.ask(p.DeclareQueue, "other")
    for number in range(3):
        shop.publish(payload(body=b"%d" % number))
    first, second, _ = shop.all()
    assert shop.ask(p.MoveMessages, "q", (first.id, second.id), "", "other") == 2
    shop.run_until(lambda: len(shop.all(queue="other")) == 2)
    assert bodies(shop.all(queue="other")) == ["0", "1"]
    assert bodies(shop.all()) == ["2"]
    assert shop.all(state="departing") == []


def test_messages_selected_by_id_are_shown_in_any_state() -> None:
    shop = BrowsingCluster()
    shop.publish(payload(body=b"ready"), priority=5)
    shop.publish(payload(body=b"scheduled"), not_before_ms=shop.now_ms + 60_000, ttl_ms=5000)
    shop.publish(payload(body=b"taken"), priority=9)
    shop.ask(p.FetchMessage, "q")
    ids = [shop.one(state=state).id for state in ("ready", "scheduled", "checked_out")]
    page = shop.page(ids=(*ids, 0, 1, 1 << 63), state="parked")
    assert [(m.body, m.state) for m in page.messages] == [
        ("ready", "ready"),
        ("scheduled", "scheduled"),
        ("taken", "checked_out"),
    ]
    assert page.next is None
    assert page.messages[1].expires_ms is not None
    assert page.messages[2].holder is not None
    assert page.messages[2].holder.consumer == -1


def test_scheduled_and_ready_messages_are_found_by_id() -> None:
    shop = BrowsingCluster()
    due = shop.now_ms + 600_000
    for number in range(6):
        shop.publish(payload(body=b"%d" % number), not_before_ms=due - number % 3, priority=number)
    shown = shop.all(state="scheduled", limit=1)
    assert sorted(bodies(shown)) == list("012345")
    for message in shown:
        (found,) = shop.page(ids=(message.id,)).messages
        assert (found.id, found.body, found.due_ms) == (message.id, message.body, message.due_ms)
    for message in shown:
        shop.ask(p.WakeMessages, "q", (message.id,))
    for message in shop.all():
        (found,) = shop.page(ids=(message.id,)).messages
        assert (found.body, found.priority) == (message.body, message.priority)


def test_memory_queues_can_be_browsed() -> None:
    shop = BrowsingCluster()
    shop.ask(p.DeclareQueue, "mine", exclusive=True)
    shop.publish(payload(body=b"a reply"), queue="mine")
    message = shop.one(queue="mine")
    assert message.body == "a reply"
    assert shop.ask(p.RemoveMessages, "mine", (message.id,)) == 1
    assert shop.all(queue="mine") == []


DEEP: Any = "bottom"
for _ in range(40):
    DEEP = [DEEP]


def test_arbitrary_message_content_is_shown_as_plain_data() -> None:
    shop = BrowsingCluster()
    odd = {
        "bytes": b"\xff\x00x",
        "time": datetime(2030, 1, 2, tzinfo=UTC),
        "deep": DEEP,
        "long": "l" * 100_000,
        "many": list(range(5000)),
        "nan": float("nan"),
        "keys": {1: "one", "two": 2, (1, (2,)): "array"},
        "ext": msgspec.msgpack.Ext(7, b"ext"),
        "none": None,
        "x-death": "not a list",
    }
    shop.publish(payload(task=7, id=None, body=b"\xffnot text", **odd))  # type: ignore[arg-type]
    message = shop.one()
    assert (message.task, message.task_id) == ("", "")
    assert message.body == "\\xffnot text"
    assert message.headers["bytes"] == "\\xff\x00x"
    assert "bottom" not in str(message.headers["deep"])
    assert len(message.headers["long"]) < 10_000
    assert len(msgspec.json.encode(message)) < 40_000
    assert message.deaths == []
    assert message.headers["time"] == "2030-01-02T00:00:00+00:00"
    alone = shop.page(ids=(message.id,)).messages[0]
    assert len(alone.headers["long"]) > 50_000


def test_undecodable_payload_is_shown_as_body() -> None:
    shop = BrowsingCluster()
    shop.publish(b"just bytes")
    message = shop.one(preview=4)
    assert (message.body, message.body_bytes, message.bytes) == ("just", 10, 10)
    assert (message.headers, message.properties) == ({}, {})


def test_preview_is_truncated_at_character_boundary() -> None:
    shop = BrowsingCluster()
    shop.publish(payload(body="aä€😀".encode() * 10))
    for length in range(12):
        assert shop.one(preview=length).body == ("aä€😀" * 10)[:length]


def test_dead_letter_timeline_lists_source_queues() -> None:
    shop = BrowsingCluster()
    deaths = [
        {"queue": "retry", "reason": "expired", "count": 3, "time": 2000, "exchange": ""},
        {"queue": "work", "reason": "rejected", "count": 1, "time": 1000},
        "odd",
        {},
    ]
    shop.publish(payload(**{"x-death": deaths}))
    message = shop.one()
    assert [death.get("queue") for death in message.deaths] == ["retry", "work", None]
    texts = [(moment.at_ms, moment.text) for moment in message.timeline if moment.what == "died"]
    assert texts == [
        (None, "in queue 'None': None"),
        (1_000_000, "in queue 'work': a consumer rejected it"),
        (2_000_000, "in queue 'retry': its TTL expired, 3 times"),
    ]
    assert "x-death" not in message.headers


@pytest.mark.parametrize(
    ("field", "wishes"),
    [
        ("state", {"state": "lost"}),
        ("limit", {"limit": 0}),
        ("limit", {"limit": 1001}),
        ("preview", {"preview": -1}),
        ("older_ms", {"older_ms": -1}),
        ("after", {"after": (1,)}),
        ("after", {"after": (1, -2)}),
        ("after", {"after": (1, 2), "state": "parked"}),
        ("ids", {"ids": (-1,)}),
        ("ids", {"ids": tuple(range(1001))}),
        ("task", {"task": "t" * 300}),
    ],
)
def test_invalid_browse_argument_is_named_in_error(field: str, wishes: dict[str, Any]) -> None:
    shop = BrowsingCluster()
    refused = shop.ask(p.Browse, "q", **wishes)
    assert isinstance(refused, p.RefusedAnswer)
    assert refused.code == Code.INVALID_ARGUMENT
    assert refused.text.startswith(field)


def test_browsing_missing_queue_returns_not_found() -> None:
    refused = BrowsingCluster().ask(p.Browse, "nowhere")
    assert refused.code == Code.NOT_FOUND
    assert "nowhere" in refused.text


@pytest.mark.parametrize(
    ("exchange", "key", "named"),
    [("nowhere", None, "exchange 'nowhere'"), ("", "nowhere", "queue 'nowhere' does not exist")],
)
def test_move_to_missing_destination_is_rejected(
    exchange: str, key: str | None, named: str
) -> None:
    shop = BrowsingCluster()
    shop.publish()
    message = shop.one()
    refused = shop.ask(p.MoveMessages, "q", (message.id,), exchange, key)
    assert refused.code == Code.NOT_FOUND
    assert named in refused.text
    assert shop.one().id == message.id


def test_tasks_are_found_and_revoked_across_shards() -> None:
    shop = BrowsingCluster(shards=4)
    names = [f"queue-{number}" for number in range(6)]
    for name in names:
        shop.ask(p.DeclareQueue, name)
        shop.publish(payload(id=name), queue=name, key=p.task_key(name))
    shop.publish(payload(id="later"), key=p.task_key("later"), not_before_ms=shop.now_ms + 99_000)
    held = shop.ask(p.FetchMessage, names[0])
    found = shop.ask(p.FindTasks, (*names, "later", "missing"))
    assert sorted((task, queue, state) for task, queue, _, state in found) == sorted(
        [
            *((name, name, "ready") for name in names[1:]),
            (names[0], names[0], "checked_out"),
            ("later", "q", "scheduled"),
        ]
    )
    keys = tuple(map(p.task_key, ("later", *names[:3])))
    assert tuple(shop.ask(p.RevokeTasks, keys)) == (3, 1)
    left = shop.ask(p.FindTasks, (*names, "later"))
    assert sorted(task for task, *_ in left) == [names[0], *names[3:]]
    shop.ask(p.SettleMessages, held.shard, held.queue, int(Outcome.REQUEUE), (held.id,))
    assert sorted(task for task, *_ in shop.ask(p.FindTasks, tuple(names))) == names[3:]


def test_task_in_another_virtual_host_is_not_found() -> None:
    shop = BrowsingCluster()
    shop.publish(payload(id="mine"), key=p.task_key("mine"))
    assert len(shop.ask(p.FindTasks, ("mine",))) == 1
    other = hello()
    told = shop.send(msgspec.structs.replace(other, vhost="other", token=b"another secret!!"))
    assert [a for a in told if isinstance(a, p.Welcome)]
    assert shop.ask(p.FindTasks, ("mine",)) == []


def test_task_in_another_virtual_host_is_not_revoked() -> None:
    shop = BrowsingCluster()
    key = p.task_key("mine")
    shop.publish(payload(id="mine"), key=key)
    other = hello()
    shop.send(msgspec.structs.replace(other, vhost="other", token=b"another secret!!"))
    assert tuple(shop.ask(p.RevokeTasks, (key,))) == (0, 0)
    shop.send(msgspec.structs.replace(other, token=b"a third secret!!"))
    assert tuple(shop.ask(p.RevokeTasks, (key,))) == (1, 0)


@pytest.mark.parametrize(
    ("kind", "arguments", "field"),
    [
        (p.FindTasks, (tuple(map(str, range(65))),), "task_ids"),
        (p.FindTasks, (("t" * 70_000,),), "task_ids"),
        (p.RevokeTasks, ((-1,),), "keys"),
        (p.RevokeTasks, (tuple(range(1001)),), "keys"),
        (p.RemoveMessages, ("q", (-1,)), "ids"),
        (p.WakeMessages, ("q", tuple(range(10_001))), "ids"),
    ],
)
def test_invalid_task_or_message_selection_is_named_in_error(
    kind: type[Any], arguments: tuple[Any, ...], field: str
) -> None:
    refused = BrowsingCluster().ask(kind, *arguments)
    assert refused.code == Code.INVALID_ARGUMENT
    assert refused.text.startswith(field)


def test_paging_continues_after_failover() -> None:
    shop = BrowsingCluster()
    for number in range(30):
        shop.publish(payload(body=b"%d" % number))
    first = shop.page(limit=10)
    leader = shop.leader_of(1)
    assert leader != "n1"
    del shop.engines[leader]
    for engine in shop.engines.values():
        engine.peer_reset(leader)
    shop.seq += 1
    told = shop.send(p.Browse(shop.seq, "q", after=first.next))
    assert not told

    def answered() -> bool:
        return any(isinstance(a, p.Replied) and a.seq == shop.seq for a in shop.told)

    shop.run_until(answered)
    (answer,) = [a for a in shop.told if isinstance(a, p.Replied)]
    second = msgspec.convert(answer.value, PageView)
    assert bodies(first.messages) + bodies(second.messages) == list(map(str, range(30)))


def test_queue_status_reports_counts_age_and_rates() -> None:
    shop = BrowsingCluster()
    shop.publish()
    shop.run(300)
    for _ in range(3):
        shop.publish()
    shop.publish(not_before_ms=shop.now_ms + 99_000)
    fetched = shop.ask(p.FetchMessage, "q")
    shop.run(110)  # just over five seconds
    (queue,) = shop.ask(p.Inspect, "queues")
    assert (queue["ready"], queue["scheduled"], queue["checked_out"]) == (3, 1, 1)
    assert queue["oldest_age_s"] == pytest.approx(shop.configs["n1"].tick_ms * 110 / 1000, abs=2)
    assert fetched.count == 1
    for _ in range(50):
        shop.publish()
    shop.run(1 + 1000 // shop.configs["n1"].tick_ms)
    (queue,) = shop.ask(p.Inspect, "queues")
    assert 5 < queue["publish_rate"] < 20


def test_scan_reaches_leaders_on_other_nodes() -> None:
    shop = BrowsingCluster()
    for name in "abcdef":
        shop.ask(p.DeclareQueue, name)
        shop.publish(payload(id=name), queue=name)
    found = msgspec.convert(shop.ask(p.ScanTasks, Stage.WAITING, LiveFilter()), ScannedTasks)
    assert sorted(row.task_id for row in found.rows) == list("abcdef")
