"""Tests that only `ApplyArguments` changes arguments, and that a change drops no message."""

import pytest

from broker import protocol as p
from broker.core.metadata.machine import MetadataMachine
from broker.errors import Code, Refused
from broker.wire import commands as c
from broker.wire.arguments import AppliedArguments
from broker.wire.key_limits import Rate
from broker.wire.settings import Overflow, QueueSettings
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.queues.clusters import RemovalCluster

RATE, TTL, LENGTH, BYTES = "x-rate", "x-message-ttl", "x-max-length", "x-max-length-bytes"


class Shop(RemovalCluster):
    def apply(self, arguments, application="shop", name="q", **more):
        applied = self.ask(p.ApplyArguments, name, application, arguments, **more)
        self.wait()
        return AppliedArguments(*applied)

    def wait(self, ms=1200):
        """Let the leader's periodic check run."""
        self.cluster.run(ms // self.cluster.configs["n1"].tick_ms)

    @property
    def settings(self):
        (queue,) = self.queues.queues()
        return self.queues.settings(queue)[0]

    @property
    def shown(self):
        (row,) = self.ask(p.Inspect, "queues", {"name": "q"})
        return row["arguments"], row["settings"]

    def written(self):
        return [self.cluster.leader_replica(shard).applied for shard in (0, 1)]

    def code_of(self, kind, *values, **named):
        with pytest.raises(Refused) as refused:
            self.ask(kind, *values, **named)
        return refused.value.code

    def drain(self):
        worker = self.consumer(arguments=None)
        ids = [id for id, _, _ in self.got(worker)]
        self.leave(worker)
        self.wait()
        return ids


# --- declarations -------------------------------------------------------------------------


@pytest.mark.parametrize(
    "other",
    [
        {},
        {"arguments": {RATE: "10/s", TTL: 5, LENGTH: 0}},
        {"arguments": {"x-max-priority": 3, "x-single-active-consumer": True, "x-mine": 1}},
        {"arguments": {"x-queue-type": "quorum"}, "durable": False, "auto_delete": True},
    ],
)
def test_different_declaration_is_accepted_and_changes_nothing(other):
    shop = Shop({RATE: "5/s"})
    shop.send("a")
    assert list(shop.ask(p.DeclareQueue, "q", **other)) == ["q", 1, 0]
    assert shop.shown == ({RATE: "5/s"}, {"rate": "5/s"})


def test_simultaneous_first_declarations_may_differ():
    shop = Shop()
    bob = shop.cluster.worker("n2", queues=())
    shop.ann.send(p.DeclareQueue(shop.ann.next(), "new", arguments={LENGTH: 1}))
    bob.send(p.DeclareQueue(bob.next(), "new", arguments={LENGTH: 2}))
    shop.wait()
    assert [type(each.answers[each.seq]) for each in (shop.ann, bob)] == [p.Replied] * 2


@pytest.mark.parametrize("invalid", [{RATE: "fast"}, {TTL: -1}, {"x-dead-letter-routing-key": "k"}])
def test_invalid_value_is_rejected_for_an_existing_queue(invalid):
    shop = Shop({LENGTH: 5})
    assert shop.code_of(p.DeclareQueue, "q", arguments=invalid) == Code.PRECONDITION_FAILED
    assert shop.code_of(p.ApplyArguments, "q", "shop", invalid) == Code.INVALID_ARGUMENT
    assert shop.shown[0] == {LENGTH: 5}


def test_exclusiveness_is_still_enforced():
    shop = Shop()
    assert shop.code_of(p.DeclareQueue, "q", exclusive=True) == Code.PRECONDITION_FAILED
    shop.cluster.worker(queues=()).call(lambda seq: p.DeclareQueue(seq, "own", exclusive=True))
    assert shop.code_of(p.ApplyArguments, "own", "shop", {LENGTH: 0}) == Code.RESOURCE_LOCKED


def test_unknown_queue_and_long_application_name_are_rejected():
    shop = Shop()
    assert shop.code_of(p.ApplyArguments, "none", "shop", {}) == Code.NOT_FOUND
    assert shop.code_of(p.ApplyArguments, "q", "a" * 256, {}) == Code.INVALID_ARGUMENT
    assert shop.apply({TTL: 1}, "a" * 255).after == {TTL: 1}


# --- which arguments change ---------------------------------------------------------------


def test_arguments_are_applied_and_rolled_back():
    shop = Shop({RATE: "5/s"})
    assert shop.apply({RATE: "5/s"}) == ({RATE: "5/s"}, {RATE: "5/s"}, [], False)
    old = shop.settings
    shop.apply({RATE: "0.5/s", TTL: 9000, "x-max-priority": 3, "x-single-active-consumer": True})
    new = shop.settings
    assert (new.limits.rate, new.ttl_ms) == (Rate(1, 2000), 9000)
    assert (new.priority_max, new.single_active) == (3, True)
    shop.apply({RATE: "5/s"})
    assert shop.settings == old
    shop.apply({})
    assert shop.settings == QueueSettings() and shop.shown == ({}, {})


def test_application_removes_only_the_arguments_that_it_set_last():
    shop = Shop({"x-delivery-limit": 3, "x-mine": 1})
    shop.apply({RATE: "5/s", TTL: 9000})
    assert shop.apply({}, "other").unowned == ["x-delivery-limit"]
    assert shop.shown[0] == {"x-delivery-limit": 3, "x-mine": 1, RATE: "5/s", TTL: 9000}
    shop.apply({TTL: 8000}, "other")
    shop.apply({"x-delivery-limit": -1})
    assert shop.shown[0] == {"x-mine": 1, TTL: 8000}


def test_routing_key_of_dead_letters_is_removed_with_their_exchange():
    shop = Shop({"x-dead-letter-exchange": "a", "x-dead-letter-routing-key": "k"})
    shop.apply({"x-dead-letter-exchange": "b"})
    assert (shop.settings.dead_exchange, shop.settings.dead_key) == ("b", "k")
    assert shop.apply({}).after == {}


def test_recreated_queue_has_no_owners():
    shop = Shop()
    shop.apply({TTL: 9000})
    shop.ask(p.DeleteQueue, "q")
    assert shop.cluster.leader_replica(0).machine[MetadataMachine].topology.owners_state() == []
    shop.ask(p.DeclareQueue, "q", arguments={TTL: 8000})
    assert shop.apply({}).after == {TTL: 8000}


def test_unchanged_arguments_and_waiting_limit_write_no_entry():
    shop = Shop()
    shop.send("a", "b")
    shop.apply({TTL: 90_000, LENGTH: 1})
    before = shop.written()
    shop.apply({TTL: 90_000, LENGTH: 1})
    shop.apply({}, "other")
    shop.ask(p.DeclareQueue, "q", arguments={TTL: 1})
    assert shop.written() == before


def test_repeated_operation_reports_the_change_and_does_not_repeat_it():
    shop = Shop()
    operation = p.ApplyArguments(shop.ann.next(), "q", "shop", {TTL: 9000})
    for _ in range(2):
        shop.ann.send(operation)
        shop.wait()
        assert shop.ann.answers.pop(operation.seq).value[:2] == [{}, {TTL: 9000}]


def test_stricter_policy_still_applies():
    shop = Shop()
    shop.ask(p.SetPolicy, "cap", "q", "queues", 0, {"rate": "7/s"})
    shop.apply({RATE: "100/s"})
    assert shop.settings.limits.rate == Rate(7, 1000)


# --- no message is dropped ----------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {LENGTH: 2}),
        ({LENGTH: 9}, {LENGTH: 2}),
        ({}, {LENGTH: 2, "x-overflow": "reject-publish"}),
        ({}, {BYTES: 300}),
        ({BYTES: 9000}, {BYTES: 300}),
    ],
)
def test_lower_limit_waits_until_the_queue_fits(old, new):
    shop = Shop(old)
    shop.send(*"abcd")
    shop.apply({**new, TTL: 90_000})
    shop.send(*"efgh")
    arguments, settings = shop.shown
    assert arguments == {**new, TTL: 90_000} and shop.settings.ttl_ms == 90_000
    assert [settings.get(name[2:]) for name in (LENGTH, BYTES)] == [old.get(LENGTH), old.get(BYTES)]
    assert shop.drain() == list("abcdefgh")
    assert (shop.settings.length_max, shop.settings.bytes_max) == (new.get(LENGTH), new.get(BYTES))


def test_scheduled_and_in_flight_messages_make_a_limit_wait():
    shop = Shop()
    worker = shop.consumer(arguments=None, window=1)
    shop.send("a", "b")
    shop.send("c", options={"not_before_ms": shop.cluster.leader_replica(1).machine.now_ms + 2000})
    shop.apply({LENGTH: 2})
    shop.leave(worker)
    shop.wait(2000)
    assert shop.drain() == list("abc")


def test_first_byte_limit_applies_to_a_queue_that_is_never_empty():
    shop = Shop()
    shop.send("unmeasured")
    shop.apply({BYTES: 9000})
    shop.send("measured")
    shop.ask(p.RevokeTasks, (p.task_key("unmeasured"),))
    shop.wait()
    assert (shop.settings.bytes_max, shop.tally().ready) == (9000, 1)


def test_higher_limit_applies_immediately():
    shop = Shop({LENGTH: 1})
    shop.send(*"abc", options={"not_before_ms": 1 << 50})
    shop.apply({LENGTH: 2})
    assert shop.settings.length_max == 2


def test_drop_head_waits_while_requeued_messages_exceed_the_limit():
    shop = Shop({LENGTH: 1, "x-overflow": "reject-publish"})
    worker = shop.consumer(arguments=None)
    shop.send(*"abc")
    shop.leave(worker)
    shop.apply({LENGTH: 1, "x-overflow": "drop-head"})
    assert shop.drain() == list("abc")
    assert shop.settings.overflow == Overflow.DROP_HEAD


def test_shorter_ttl_and_lower_delivery_limit_keep_queued_messages():
    shop = Shop({TTL: 90_000})
    shop.send("a")
    worker = shop.consumer(arguments=None, window=1)
    shop.got(worker, c.Outcome.REQUEUE)
    shop.leave(worker)
    shop.apply({TTL: 1, "x-delivery-limit": 0})
    assert shop.drain() == ["a"]


def test_expiry_of_queue_waits_for_a_consumer():
    shop = Shop()
    shop.send("a")
    shop.apply({"x-expires": 1})
    shop.wait()
    worker = shop.consumer(arguments=None)
    assert shop.got(worker) == [("a", 0, "")]
    shop.wait()
    assert shop.settings.expires_ms == 1


def test_policy_does_not_wait_for_an_argument():
    shop = Shop()
    shop.send(*"abcd")
    shop.apply({LENGTH: 1})
    shop.ask(p.SetPolicy, "short", "q", "queues", 0, {"max-length": 3})
    assert shop.drain() == list("bcd")
    assert shop.settings.length_max == 1


@pytest.mark.parametrize("new", [{LENGTH: 1}, {BYTES: 1}])
def test_rollback_cancels_a_waiting_limit(new):
    shop = Shop()
    shop.send(*"ab")
    shop.apply(new)
    shop.apply({})
    assert shop.drain() == list("ab") and shop.settings == QueueSettings()


def test_waiting_limit_and_owners_survive_checkpoints_and_a_backup(tmp_path):
    shop = Shop()
    shop.send(*"abc")
    shop.apply({LENGTH: 1, TTL: 90_000})
    shop.ask(p.DeclareExchange, "e", "direct")
    shop.apply({"type": "topic"}, name="e", is_exchange=True)
    for engine in shop.cluster.engines.values():
        for shard in engine.shards.values():
            shard.machine.restore(state := shard.machine.snapshot())
            assert shard.machine.snapshot() == state
    take_backup(shop.cluster, tmp_path / "backup")
    shop.cluster = restore_cluster(tmp_path / "backup")
    shop.ann = shop.cluster.worker(queues=())
    shop.wait()
    assert shop.drain() == list("abc") and shop.settings.length_max == 1
    assert shop.apply({}).after == shop.apply({}, name="e", is_exchange=True).after == {}


# --- exchanges ----------------------------------------------------------------------------


def test_exchange_gets_its_type_and_alternate_and_keeps_its_bindings():
    shop = Shop()
    shop.ask(p.DeclareExchange, "e", "direct")
    shop.ask(p.BindQueue, "q", "e", "a.*")
    shop.ask(p.DeclareExchange, "rest", "fanout")
    shop.ask(p.BindQueue, "q", "rest", "")
    other = {"durable": False, "arguments": {"alternate-exchange": "rest"}}
    shop.ask(p.DeclareExchange, "e", "direct", **other)

    def routed():
        topology = shop.cluster.leader_replica(0).machine[MetadataMachine].topology
        return [key for key in ("a.*", "a.b", "b") if topology.route("/", "e", key)]

    assert routed() == ["a.*"]
    shop.apply({"type": "topic"}, name="e", is_exchange=True)
    shop.apply({}, "other", name="e", is_exchange=True)
    assert routed() == ["a.*", "a.b"]
    shop.apply({"alternate-exchange": "rest"}, name="e", is_exchange=True)
    assert routed() == ["a.*", "a.b", "b"]
    shop.apply({}, name="e", is_exchange=True)
    assert routed() == ["a.*"]


@pytest.mark.parametrize(
    ("name", "arguments", "code"),
    [
        ("amq.topic", {}, Code.ACCESS_REFUSED),
        ("none", {}, Code.NOT_FOUND),
        ("e", {"type": ["topic"]}, Code.INVALID_ARGUMENT),
        ("e", {"type": "headers"}, Code.INVALID_ARGUMENT),
        ("e", {"alternate-exchange": 1}, Code.INVALID_ARGUMENT),
    ],
)
def test_invalid_change_of_an_exchange_is_rejected(name, arguments, code):
    shop = Shop()
    shop.ask(p.DeclareExchange, "e", "direct")
    shop.ask(p.BindQueue, "q", "e", "", {"x-match": 1})
    assert shop.code_of(p.ApplyArguments, name, "shop", arguments, True) == code
