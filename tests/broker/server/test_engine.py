"""Tests for a node's responses to clients, using a single-node cluster in virtual time."""

from functools import partial

import msgspec
import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.sessions.sessions import ATTACHES_PER_SECOND
from broker.core.shard import opening
from broker.core.shard.limits import Limits, limits_as_dict
from broker.core.shard.opening import initial_limits
from tests.broker.server.lone_node import CLIENT, LoneNode, hello


@pytest.mark.parametrize(
    ("wished", "granted"), [(0, 7000), (-1, 7000), (1, 1), (8000, 8000), (60_000, 9000)]
)
def test_requested_grace_period_is_capped_and_has_default(wished: int, granted: int) -> None:
    node = LoneNode(Config(grace_ms=7000, grace_ms_max=9000, shards=2))
    (welcome,) = [a for a in node.send(hello(wished)) if isinstance(a, p.Welcome)]
    assert welcome.grace_ms == granted


@pytest.mark.parametrize("full", [0, 1])
def test_publish_rejected_by_one_queue_is_not_confirmed(
    monkeypatch: pytest.MonkeyPatch, full: int
) -> None:
    """Whichever shard responds last, one queue's acceptance does not hide the rejection."""
    monkeypatch.setattr(opening, "Limits", partial(Limits, ready_per_queue_max=1))
    node = LoneNode(Config())
    node.send(hello(0))
    names = [f"q{number}" for number in range(8)]
    node.send(*(p.DeclareQueue(1 + n, name) for n, name in enumerate(names)))
    shards = {status.name: status.shard for status in node.engine.status().queues}
    first, second = min(names, key=shards.__getitem__), max(names, key=shards.__getitem__)
    assert shards[first] < shards[second]
    node.send(*(p.BindQueue(20 + n, q, "amq.fanout", "") for n, q in enumerate((first, second))))

    target = (first, second)[full]
    assert p.Confirmed((30,)) in node.send(p.Publish(30, "", target, True, 0, None, b"1"))
    answers = node.send(p.Publish(31, "amq.fanout", "", False, 0, None, b"2"))
    assert [a.code for a in answers if isinstance(a, p.RefusedAnswer) and a.seq == 31] == [506]
    assert not any(isinstance(a, p.Confirmed) and 31 in a.seqs for a in answers)


def test_backpressure_rejects_publishes_but_not_settlements() -> None:
    """A client does not retry a rejected settlement, so the message would stay in flight."""
    config = Config(
        unconfirmed_bytes_max=1 << 20, body_bytes_max=1 << 18, header_bytes_max=1 << 12, shards=2
    )
    node = LoneNode(config)
    node.send(hello(0))
    node.send(p.DeclareQueue(1, "q"))
    node.send(p.Consume(2, 1, "q", 1))
    (delivery,) = [
        answer
        for answer in node.send(p.Publish(3, "", "q", False, 0, None, b"a"))
        if isinstance(answer, p.MessageDelivery)
    ]
    body = b"x" * (1 << 18)
    flood = [p.Publish(10 + n, "", "q", False, 0, None, body) for n in range(7)]
    settle = p.SettleMessages(20, delivery.shard, delivery.queue, 0, (delivery.id,))
    answers = node.send(*flood, settle)
    refused = [a.seq for a in answers if isinstance(a, p.RefusedAnswer)]
    assert refused == [14, 15, 16]
    confirmed = {seq for a in answers if isinstance(a, p.Confirmed) for seq in a.seqs}
    assert {10, 11, 12, 13, 20} <= confirmed


def test_flooding_session_is_rejected_before_other_sessions() -> None:
    config = Config(session_bytes_max=1 << 20, shards=2)
    node = LoneNode(config)
    node.send(hello(0))
    node.send(p.DeclareQueue(1, "q"))
    other = p.encode_operations(1, [msgspec.structs.replace(hello(0), token=b"another secret!!")])
    node.engine.client_frame(b"calm", other)
    node.turns()
    body = b"x" * (1 << 18)
    flood = [p.Publish(10 + n, "", "q", False, 0, None, body) for n in range(7)]
    node.engine.client_frame(CLIENT, p.encode_operations(1, [*flood]))
    idle = [p.Publish(1, "", "q", False, 0, None, body)]
    node.engine.client_frame(b"calm", p.encode_operations(1, [*idle]))
    told = node.turns(b"calm")
    assert p.Confirmed((1,)) in told
    assert not any(isinstance(a, p.RefusedAnswer) for a in told)
    (shard,) = [s for s in node.engine.status().queues if s.name == "q"]
    assert shard.ready == 5  # 14, 15 and 16 arrived when the session was over its limit


def test_redeliveries_triggered_by_held_message_reports_are_rate_limited() -> None:
    node = LoneNode(Config(shards=2))
    node.send(hello(0))
    node.send(p.DeclareQueue(1, "q"))
    node.send(p.Consume(2, 1, "q", 1), p.Publish(3, "", "q", False, 0, None, b"a"))
    floods = [p.AttachSession(10 + n, 1, ()) for n in range(100)]
    again = [a for a in node.send(*floods) if isinstance(a, p.MessageDelivery)]
    assert len(again) == ATTACHES_PER_SECOND
    node.engine.tick(node.now_ms + 1000)
    assert any(isinstance(a, p.MessageDelivery) for a in node.send(p.AttachSession(200, 1, ())))


def test_held_message_report_for_unknown_shard_is_rejected_and_leaves_no_state() -> None:
    node = LoneNode(Config(shards=2))
    node.send(hello(0))
    answers = node.send(*(p.AttachSession(10 + n, 2 + n, ()) for n in range(100)))
    assert sum(isinstance(a, p.RefusedAnswer) for a in answers) == 100
    (local,) = node.engine._clients.sessions.by_session.values()
    assert not local.attach_times_ms


def test_initial_limits_apply_to_all_shards_and_can_be_changed() -> None:
    node = LoneNode(Config(queues_max=2, consumers_per_session_max=3, shards=3))
    node.send(hello(0))

    def limits() -> set[Limits]:
        assert all(shard.machine.limits_index for shard in node.engine.shards.values())
        return {shard.machine.limits for shard in node.engine.shards.values()}

    founded = initial_limits(Config(queues_max=2, consumers_per_session_max=3))
    assert limits() == {founded}
    assert node.engine.change_limits({"queues_max": 3, "consumers_per_session_max": 1}) == ""
    node.turns()
    (changed,) = limits()
    assert (changed.queues_max, changed.consumers_per_session_max) == (3, 1)
    assert node.engine.limits() == limits_as_dict(changed)
    assert "queues_min" in node.engine.change_limits({"queues_min": 3})


def test_existing_cluster_ignores_limits_in_node_config() -> None:
    first = LoneNode(Config(queues_max=2, shards=2))
    again = LoneNode(Config(queues_max=5, shards=2), first.disk)
    assert again.engine.limits()["queues_max"] == 2


def test_node_is_ready_with_few_unapplied_entries() -> None:
    engine = LoneNode(Config(shards=2)).engine
    replica = engine.shards[1]
    replica.applied -= 3  # typical under load
    assert engine.readiness() == (True, "")
    replica.applied -= 1000  # typical after a restart
    assert engine.readiness() == (False, "shard 1 is replaying its log")
