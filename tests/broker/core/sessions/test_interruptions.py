"""Tests silent sessions and resent publishes on a virtual clock."""

import itertools

import pytest

from broker import protocol as p
from broker.backup.create import create_backup
from broker.client import Consumer
from broker.client.core import ClientCore
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.core.shard import ended_sessions
from broker.core.shard.ended_sessions import EndedSessions
from broker.core.shard.sessions import AppliedOperations
from broker.services.locks import lapses
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire.locks import Mode
from broker.wire.metadata import SILENCE_GRACE
from broker.wire.resends import RESEND, RESEND_LOGGED
from tests.broker.backup.support import SHARDS, Engines, new_cluster
from tests.broker.three_nodes import ThreeNodes, hello


class Party:
    """A client that sends raw operations."""

    def __init__(self, cluster, name, node="n1", silence="75000"):
        self.cluster, self.identity, self.node = cluster, name.encode(), node
        self.answers = cluster.answers[self.identity] = []
        self._about, self._seqs = {SILENCE_GRACE: silence} if silence else {}, itertools.count(1)
        self.session = 0
        self.connect(node)
        self.session = self.received(p.Welcome)[0].session

    def connect(self, node):
        self.node, token = node, self.identity.ljust(16)
        hello = p.Hello(p.VERSION, self.session, token, "/", "guest", {}, 5000, self._about)
        self.cluster.send_as(node, self.identity, hello)
        self.cluster.run(3)

    def send(self, kind, *args, **options):
        self.cluster.send_as(
            self.node, self.identity, kind(seq := next(self._seqs), *args, **options)
        )
        self.cluster.run(3)
        return seq

    def publish(self, options=None):
        return self.send(p.Publish, "", "tasks", False, 0, options, b"task")

    def received(self, kind):
        return [each for each in self.answers if isinstance(each, kind)]

    def close_and_restart_node(self):
        self.close()
        self.cluster.run(3)
        self.restart_node()

    def reconnect_and_lose_node(self):
        self.close()
        self.connect(self.node)
        self.lose_node()

    def go_silent(self):
        self.cluster.engines[self.node].client_unresponsive(self.identity)
        self.close()

    def close(self):
        self.cluster.lose(self.node, self.identity)

    def lose_node(self):
        del self.cluster.engines[self.node]

    def restart_node(self):
        self.cluster.start(self.node)

    def abandon_resume(self):
        self.connect(self.node)
        self.close()

    @property
    def is_open(self):
        return all(self.session in each._cluster.registry for each in self.cluster.engines.values())


def start(**options):
    cluster = ThreeNodes(**options)
    cluster.answers = {}
    cluster.on_client = lambda _, identity, answers: cluster.answers[identity].extend(answers)
    wait(cluster, 2)
    return cluster


def wait(cluster, seconds):
    cluster.run(seconds * 1000 // cluster.configs["n1"].tick_ms)


def consumer(cluster, **options):
    worker = Party(cluster, "worker", **options)
    worker.send(p.DeclareQueue, "tasks")
    worker.send(p.Consume, 1, "tasks", 5)
    return worker


def ready(cluster):
    queues = cluster.leader_replica(1).machine[QueueMachine].view
    return queues.counts(next(queues.queues()))[0]


def reload_checkpoints(cluster):
    for engine in cluster.engines.values():
        machine = engine.shards[1].machine
        machine.restore(machine.snapshot())


@pytest.mark.parametrize(
    ("fault", "silence", "seconds"),
    [
        (Party.close, "75000", 5),
        (Party.go_silent, "75000", 75),
        (Party.lose_node, "20000", 23),
        (Party.restart_node, "20000", 20),
        (Party.close_and_restart_node, "20000", 5),
        (Party.reconnect_and_lose_node, "20000", 23),
        (Party.abandon_resume, "20000", 20),
        (Party.go_silent, "", 5),
        (Party.go_silent, "soon", 5),
        (Party.go_silent, "9" * 30, 80),
    ],
)
def test_grace_period_depends_on_evidence_of_crash(fault, silence, seconds):
    cluster = start(grace_ms_max=80_000)
    worker = consumer(cluster, silence=silence)
    fault(worker)
    wait(cluster, seconds - 1)
    assert worker.is_open
    wait(cluster, 2 if fault is Party.close else 6)
    assert not worker.is_open


def test_time_without_majority_does_not_count():
    cluster = start()
    worker = consumer(cluster)
    del cluster.engines["n2"], cluster.engines["n3"]
    wait(cluster, 5)
    worker.close()
    wait(cluster, 120)
    cluster.start("n2")
    cluster.run_until(cluster.engines["n1"]._cluster.serving)
    wait(cluster, 4)
    assert worker.is_open
    wait(cluster, 3)
    assert not worker.is_open


@pytest.mark.parametrize("fault", [Party.go_silent, Party.lose_node])
def test_silent_consumer_gets_no_deliveries_until_it_attaches(fault):
    cluster = start()
    worker, producer = consumer(cluster), Party(cluster, "producer", "n2")
    fault(worker)
    wait(cluster, 6)
    for _ in range(7):
        producer.publish()
    assert ready(cluster) == 7
    producer.send(p.Inspect, "sessions")
    listed = producer.received(p.Replied)[-1].value
    assert [(each["connected"], each["unresponsive"]) for each in listed] == [
        (False, True),
        (True, False),
    ]
    reload_checkpoints(cluster)
    worker.connect("n3")
    worker.send(p.AttachSession, 1, (), (1,))
    assert (len(worker.received(p.MessageDelivery)), ready(cluster)) == (5, 2)


def test_late_suspension_asks_client_to_attach():
    cluster = start()
    worker = consumer(cluster)
    worker.answers.clear()
    cluster.engines["n2"]._cluster.submit(1, c.encode(c.ConsumersSuspend((worker.session,))))
    cluster.run(3)
    assert [each.shard for each in worker.received(p.Resync)] == [1]


@pytest.mark.parametrize(("seconds", "is_taken"), [(2, False), (7, True)])
def test_exclusive_name_is_released_after_ordinary_grace_period(seconds, is_taken):
    cluster = start()
    old, new = Party(cluster, "old"), Party(cluster, "new", "n2")
    old.send(p.DeclareQueue, "control", exclusive=True)
    old.go_silent()
    wait(cluster, seconds)
    for _ in range(2):
        new.send(p.DeclareQueue, "control", exclusive=True)
    assert bool(new.received(p.Replied)) == is_taken
    assert old.is_open


@pytest.mark.parametrize("was_applied", [True, False])
def test_resend_in_new_session_is_queued_once(was_applied):
    cluster = start()
    old, new = Party(cluster, "old"), Party(cluster, "new", "n2")
    old.send(p.DeclareQueue, "tasks")
    options = {RESEND: [[(old.session, old.publish() if was_applied else 2)]]}
    new.publish(options)
    assert not new.received(p.Confirmed)  # the old session is still open
    old.close()
    wait(cluster, 7)
    reload_checkpoints(cluster)
    new.publish(options)
    assert new.received(p.Confirmed)
    assert ready(cluster) == 1


def test_workflow_step_outlasts_its_window():
    cluster = start()
    party = Party(cluster, "party")
    party.send(p.DeclareQueue, "tasks")
    counts = []
    for window_ms, pause_s in ((1000, 0), (3000, 0), (1000, 2), (1000, 2), (1000, 0)):
        party.publish({RESEND: [[], 7, window_ms]})
        counts.append(ready(cluster))
        wait(cluster, pause_s)
    assert counts == [1] * 5


def test_recreated_queue_accepts_step_again():
    cluster = start()
    party = Party(cluster, "party")
    for _ in range(2):
        party.send(p.DeclareQueue, "tasks")
        for _ in range(2):
            party.publish({"key": 1, RESEND: [[], 7, 1000]})
        assert ready(cluster) == 1
        party.send(p.DeleteQueue, "tasks")
        wait(cluster, 1)


def test_restored_backup_keeps_steps(tmp_path):
    def publish(cluster, *steps):
        publishes = [
            p.Publish(2 + step, "", "q", False, 0, {RESEND: [[], step, 1000]}, b"")
            for step in steps
        ]
        cluster.send(hello())
        cluster.send(p.DeclareQueue(1, "q"))
        cluster.send(*publishes)
        cluster.run(3)
        return max(each.status().queues[0].ready for each in cluster.engines.values())

    old = ThreeNodes(shards=SHARDS)
    old.run(20)
    assert publish(old, 1) == 1
    create_backup(Engines(old), tmp_path / "backup", lambda text: None)
    assert publish(new_cluster(tmp_path / "backup"), 1, 2) == 2


@pytest.mark.parametrize(
    "options",
    [
        {RESEND: [[(1, -1)]]},
        {RESEND: [[(1, 1)] * 101]},
        {RESEND: [[], 7, -1]},
        {RESEND: [[], 7, 1000], "key": -1},
        {RESEND: [[], 7, 1000], RESEND_LOGGED: []},
        {RESEND_LOGGED: []},
    ],
)
def test_invalid_resend_is_rejected(options):
    party = consumer(start())
    seq = party.publish(options)
    assert [each.seq for each in party.received(p.RefusedAnswer)] == [seq]


@pytest.mark.parametrize("limit", ["SESSIONS_MAX", "OPERATIONS_MAX"])
def test_oldest_ended_session_is_forgotten_at_limit(monkeypatch, limit):
    monkeypatch.setattr(ended_sessions, limit, 2)
    ended = EndedSessions()
    for id in (1, 2, 3):
        ended.add(AppliedOperations(id, done={5: None}))
    assert [ended.has_applied(id, 5) for id in (1, 2, 3)] == [False, True, True]
    assert not ended.has_applied(3, 4)


def acquire(party, name):
    """Acquire a lock with a lease that is never renewed, and return the token."""
    lease = len(party.answers)
    party.send(p.OpenLease, domain="", lease=lease, ttl_ms=2000)
    party.send(p.AcquireLock, "", lease, name, Mode.EXCLUSIVE, 0, 1, 0)
    return party.received(p.Replied)[-1].value[1]


def is_uncontested(party, name, token):
    party.send(p.VerifyLock, "", name, token)
    return party.received(p.Replied)[-1].value


@pytest.mark.parametrize("later", ["same", "other"])
def test_lapsed_lock_is_uncontested_until_granted_or_forgotten(monkeypatch, later):
    monkeypatch.setattr(lapses, "LAPSES_MAX", 1 if later == "other" else 10)
    cluster = start()
    party = Party(cluster, "party")
    token = acquire(party, "same")
    assert is_uncontested(party, "same", token) is True
    wait(cluster, 3)
    reload_checkpoints(cluster)
    assert is_uncontested(party, "same", token) is True
    acquire(Party(cluster, "rival"), later)
    wait(cluster, 3)
    assert is_uncontested(party, "same", token) is False


@pytest.mark.parametrize(("detour", "subscribes"), [("n1", False), ("n2", True)])
def test_client_resubscribes_if_session_moved_unnoticed(detour, subscribes):
    party = Party(start(), "party")
    party.connect(detour)  # the client abandons this attempt, and misses its response
    party.connect("n1")
    first, _, last = party.received(p.Welcome)
    core = ClientCore(token=b"")
    core.receive([first])
    core.consuming.consume(Call(), Consumer(1, "control", None, "1", ChannelWindow()))
    core.receive([p.Replied(core.take(0)[0].seq, (p.MEMORY_SHARD, 7))])
    core.link_lost()
    core.receive([last])
    core.finish_turn()
    assert (p.Consume in map(type, core.take(0))) == subscribes


def test_exclusive_queue_does_not_expire_while_its_owner_is_away():
    cluster = start()
    party = Party(cluster, "party")
    party.send(p.DeclareQueue, "control", exclusive=True, arguments={"x-expires": 10_000})
    party.send(p.Consume, 1, "control", 5)
    party.restart_node()
    wait(cluster, 30)
    party.connect("n1")
    wait(cluster, 2)
    party.send(p.Consume, 1, "control", 5)
    wait(cluster, 15)
    assert not party.received(p.RefusedAnswer | p.Cancelled)
    party.send(p.Cancel, p.MEMORY_SHARD, 1)
    wait(cluster, 12)
    assert not cluster.engines["n1"].status().queues
