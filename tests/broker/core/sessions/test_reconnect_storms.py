"""Tests for reconnect storms: the cost per client, and when grace periods are paused."""

import itertools
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.metadata.machine import MetadataMachine
from broker.core.metadata.sessions import Registry
from broker.core.sessions.grace_clock import STORM_CLIENTS
from broker.core.sessions.handshake import RETRY_MS
from broker.core.sessions.heartbeats import BEATS_PER_TICK
from broker.core.sessions.logins import ClientAuth
from broker.wire.features import NEWEST
from broker.wire.locks import LockOutcome
from kombu_transport.channel import LOCKED_S
from kombu_transport.config.options import Options
from kombu_transport.results.chords import CLAIM_BEYOND_S
from tests.broker.lock_cluster import LockCluster
from tests.broker.three_nodes import NODES
from tests.support.traced import events_of

GRACE_MS = 2000
PAUSE_MS_MAX = 6000
CHECK_INTERVAL_MS = 1100
"""Upper bound on the interval between grace period checks, which run once a second."""


class Workers(LockCluster):
    """Three-node cluster with workers that each have one message in flight."""

    def __init__(self, **settings: Any) -> None:
        self.handshakes = dict.fromkeys(NODES, 0)  #: pending handshakes per node
        doors = {
            node: ClientAuth(handshakes_waiting=lambda node=node: self.handshakes[node])  # type: ignore[misc]
            for node in NODES
        }
        settings = {"grace_ms": GRACE_MS, "grace_pause_ms_max": PAUSE_MS_MAX} | settings
        super().__init__(doors=doors, **settings)
        self.heard: dict[bytes, list[p.AnyAnswer]] = defaultdict(list)
        self.on_client = self._note
        self.leader = self.leader_of(0)
        self.near, self.far = (node for node in NODES if node != self.leader)
        self._names = (b"%016d" % number for number in itertools.count())

    def _note(self, node: str, identity: bytes, answers: list[p.AnyAnswer]) -> None:
        self.heard[identity] += answers
        self._hear(node, identity, answers)

    @property
    def registry(self) -> Registry:
        return self.leader_replica(0).machine[MetadataMachine].registry

    def got(self, name: bytes, kind: type[Any]) -> list[Any]:
        return [answer for answer in self.heard[name] if isinstance(answer, kind)]

    def has_session(self, name: bytes) -> bool:
        return self.got(name, p.Welcome)[0].session in self.registry

    def hello(self, node: str, name: bytes = b"") -> bytes:
        """Open a session for a new client, or resume the session of the client `name`."""
        session = self.got(name, p.Welcome)[0].session if name else 0
        name = name or next(self._names)
        self.send_as(node, name, p.Hello(p.VERSION, session, name, "/", "guest", {}, 0, {}))
        return name

    def worker(self, node: str) -> bytes:
        name = self.hello(node)
        self.settle()
        self.send_as(node, name, p.DeclareQueue(1, "q"))
        self.settle()
        task = p.Publish(2, "", "q", False, 0, None, b"task")
        self.send_as(node, name, task, p.Consume(3, 1, "q", 1))
        self.settle()
        assert len(self.got(name, p.MessageDelivery)) == 1
        return name

    def reconnect(self, node: str, name: bytes) -> None:
        """Resume a worker's session at `node` and report its in-flight message."""
        self.hello(node, name)
        self.settle()
        (held,) = self.got(name, p.MessageDelivery)
        self.send_as(node, name, p.AttachSession(4, held.shard, ((held.queue, held.id),), (1,)))
        self.settle()

    def ms_until_ended(self, name: bytes, each_tick: Callable[[], object]) -> int:
        began = self.now_ms

        def has_ended() -> bool:
            each_tick()
            return not self.has_session(name)

        self.run_until(has_ended)
        return self.now_ms - began


@pytest.mark.slow
@pytest.mark.parametrize("dies", ["leader", "near"])
@pytest.mark.parametrize("pause_ms_max", [PAUSE_MS_MAX, 0])
def test_last_worker_in_reconnect_storm_keeps_its_message(dies: str, pause_ms_max: int) -> None:
    """Reconnecting takes three grace periods, so without the pause many sessions expire."""
    cluster = Workers(grace_pause_ms_max=pause_ms_max)
    dead = getattr(cluster, dies)
    names = [cluster.worker(dead) for _ in range(150)]
    spare = cluster.hello(cluster.far)
    cluster.settle()
    cluster.send_as(cluster.far, spare, p.Consume(1, 1, "q", 1000))
    cluster.settle()
    del cluster.engines[dead]
    for node in cluster.engines:
        cluster.do(node, lambda engine: engine.peer_reset(dead))
    cluster.run_until(lambda: any(e.shards[0].in_service for e in cluster.engines.values()))
    for number, name in enumerate(names):
        cluster.reconnect(cluster.far, name)
        cluster.run(int(number % 5 > 0))  # 25 workers per second
    cluster.run(200)
    lost = sum(not cluster.has_session(name) for name in names)
    assert lost == len(cluster.got(spare, p.MessageDelivery))
    assert lost == 0 if pause_ms_max else lost > 50


@pytest.mark.parametrize("comes_over", [True, False])
def test_delayed_expiry_does_not_close_resumed_session(
    comes_over: bool,
) -> None:
    cluster = Workers()
    away = cluster.worker(cluster.near)
    late: list[bytes] = []

    def delay_ends(source: str, target: str, frame: bytes) -> bytes:
        is_behind_an_end = late or b"its client was disconnected" in frame
        if (source, target) != (cluster.near, cluster.leader) or not is_behind_an_end:
            return frame
        late.append(frame)
        return b""

    cluster.on_frame = delay_ends
    cluster.lose(cluster.near, away)
    cluster.run_until(lambda: bool(late))
    if comes_over:
        cluster.reconnect(cluster.far, away)
    cluster.on_frame = lambda source, target, frame: frame
    cluster.do(cluster.leader, lambda engine: [engine.peer_frame(frame) for frame in late])
    cluster.settle()
    assert cluster.has_session(away) == comes_over


def test_short_lived_publishers_do_not_extend_grace_period() -> None:
    cluster = Workers()
    dead = cluster.worker(cluster.near)
    cluster.lose(cluster.near, dead)

    def publishers() -> None:
        names = [cluster.hello(cluster.near) for _ in range(5)]  # 100 per second
        cluster.settle()
        for name in names:
            cluster.send_as(cluster.near, name, p.Goodbye())

    assert GRACE_MS <= cluster.ms_until_ended(dead, publishers) <= GRACE_MS + CHECK_INTERVAL_MS


@pytest.mark.slow
@pytest.mark.parametrize("with_its_node", [False, True])
def test_endless_reconnect_storm_extends_grace_period_only_up_to_limit(with_its_node: bool) -> None:
    cluster = Workers()
    dead = cluster.worker(cluster.near)
    restless = [cluster.hello(cluster.far) for _ in range(3)]
    cluster.settle()
    cluster.lose(cluster.near, dead)
    if with_its_node:
        del cluster.engines[cluster.near]
    taken_ms = cluster.ms_until_ended(
        dead, lambda: [cluster.hello(cluster.far, n) for n in restless]
    )
    noticed_ms = 3000 if with_its_node else 0
    assert 0 <= taken_ms - GRACE_MS - PAUSE_MS_MAX <= CHECK_INTERVAL_MS + noticed_ms


def test_restarted_worker_waits_long_enough_for_old_session_to_end() -> None:
    """This is the worst case with default timeouts: a reconnect storm and a silent node."""
    cluster = Workers(grace_ms=Config().grace_ms, grace_pause_ms_max=Config().grace_pause_ms_max)
    dead = cluster.worker(cluster.near)
    cluster.handshakes[cluster.far] = STORM_CLIENTS
    del cluster.engines[cluster.near]
    taken_s = cluster.ms_until_ended(dead, lambda: None) / 1000
    assert 15 < taken_s < Options().session_grace + min(LOCKED_S, CLAIM_BEYOND_S)


@pytest.mark.parametrize("where", ["near", "far"])
@pytest.mark.parametrize("waiting", [STORM_CLIENTS - 1, STORM_CLIENTS])
def test_grace_period_pauses_while_any_node_has_handshake_backlog(where: str, waiting: int) -> None:
    cluster = Workers()
    away = cluster.worker(cluster.near)
    cluster.lose(cluster.near, away)
    cluster.handshakes[getattr(cluster, where)] = waiting
    cluster.run(2 * GRACE_MS // 50)
    assert cluster.has_session(away) == (waiting == STORM_CLIENTS)
    cluster.handshakes[getattr(cluster, where)] = 0
    assert cluster.ms_until_ended(away, lambda: None) <= GRACE_MS + 2 * CHECK_INTERVAL_MS


def test_node_lost_during_storm_does_not_pause_later_grace_periods() -> None:
    cluster = Workers()
    dead = cluster.worker(cluster.near)
    cluster.handshakes[cluster.far] = STORM_CLIENTS
    cluster.run(20)
    del cluster.engines[cluster.far]
    cluster.run(80)
    cluster.lose(cluster.near, dead)
    assert GRACE_MS <= cluster.ms_until_ended(dead, lambda: None) <= GRACE_MS + CHECK_INTERVAL_MS


@pytest.mark.parametrize("fault", ["no leader", "all nodes stall"])
def test_grace_period_pauses_while_cluster_cannot_accept_clients(fault: str) -> None:
    cluster = Workers(grace_ms=4000)
    away = cluster.worker(cluster.near)
    cluster.lose(cluster.near, away)
    if fault == "no leader":
        cluster.on_frame = lambda source, target, frame: b""
        cluster.run(100)
        cluster.heal()
        cluster.run_until(lambda: all(engine.serving() for engine in cluster.engines.values()))
    else:
        cluster.now_ms += 5000
    cluster.run(CHECK_INTERVAL_MS // 50)
    assert cluster.has_session(away)


def test_lease_expires_on_time_while_grace_period_is_paused() -> None:
    cluster = Workers()
    ann, bob = cluster.join(cluster.near), cluster.join(cluster.far)
    ann.open(3000)
    bob.open(60_000)
    assert ann.acquire()[0] == LockOutcome.GRANTED
    assert bob.acquire()[0] != LockOutcome.GRANTED
    began = cluster.now_ms
    cluster.lose(cluster.near, ann.identity)
    cluster.handshakes[cluster.far] = STORM_CLIENTS
    cluster.run_until(lambda: any(outcome == LockOutcome.GRANTED for _, outcome, _ in bob.news))
    assert 3000 <= cluster.now_ms - began <= 3200
    assert ann.session in cluster.registry


def test_resume_delayed_by_busy_leader_is_applied_once() -> None:
    cluster = Workers()
    name = cluster.worker(cluster.leader)
    late: list[bytes] = []

    def hold(source: str, target: str, frame: bytes) -> bytes:
        if (source, target) != (cluster.near, cluster.leader):
            return frame
        late.append(frame)
        return b""

    cluster.on_frame = hold
    cluster.hello(cluster.near, name)
    cluster.run(RETRY_MS // 50 - 2)
    cluster.heal()
    for frame in late:
        cluster.engines[cluster.leader].peer_frame(frame)
    cluster.run(40)
    assert [welcome.epoch for welcome in cluster.got(name, p.Welcome)] == [1, 2]


def test_client_is_asked_to_wait_only_while_others_are_admitted() -> None:
    """The client's request and all retries but the last are lost on the way to the leader."""
    cluster = Workers()
    cluster.run(25)
    near = cluster.engines[cluster.near]._cluster
    submit, unlucky = near.submit, b"%016d" % 0
    near.submit = lambda number, command, session=0: (  # type: ignore[method-assign]
        None if unlucky in command else submit(number, command, session)
    )
    assert cluster.hello(cluster.near) == unlucky
    cluster.run(45)
    assert cluster.heard[unlucky] == []
    cluster.hello(cluster.near)
    cluster.run(45)
    assert cluster.heard[unlucky] == [p.Beat(True, enabled=NEWEST)]
    near.submit = submit  # type: ignore[method-assign]
    cluster.run((RETRY_MS + 350) // 50)
    assert cluster.got(unlucky, p.Welcome)


def test_client_heartbeats_are_sent_each_second_and_spread_over_ticks() -> None:
    cluster = Workers()
    names = [cluster.hello(cluster.near) for _ in range(3 * BEATS_PER_TICK + 1)]
    cluster.run(40)
    cluster.heard.clear()
    so_far = [0]
    for _ in range(40):
        cluster.run(1)
        so_far.append(sum(map(len, cluster.heard.values())))
    assert {len(cluster.got(name, p.Beat)) for name in names} == {2}
    assert max(after - before for before, after in itertools.pairwise(so_far)) == BEATS_PER_TICK


@pytest.mark.slow
def test_late_ticks_keep_heartbeats_spread() -> None:
    cluster = Workers()
    for _ in range(20 * BEATS_PER_TICK - 1):
        cluster.hello(cluster.near)
    cluster.run(40)
    engine, sent = cluster.engines[cluster.near], list[int]()
    for _ in range(10):
        engine.tick(engine.now_ms + 200)  # four ticks' time
        sent.append(len(engine.client_frames()))
    assert sum(sent) >= 30 * BEATS_PER_TICK and max(sent) <= 4 * BEATS_PER_TICK


def lines_run(work: Callable[[], object]) -> int:
    """Return the number of Python line, call and return events that `work` causes."""
    return events_of(work).total()


def cost_among(count: int) -> list[int]:
    """Return the cost of a worker connecting, resuming and leaving among `count` others."""
    cluster = Workers()
    names = [cluster.worker(cluster.near) for _ in range(count)]
    for name in names[5:]:
        cluster.reconnect(cluster.far, name)

    def go(name: bytes) -> None:
        cluster.send_as(cluster.far, name, p.Goodbye())
        cluster.settle()

    steps = (
        lambda name: cluster.worker(cluster.far),
        lambda name: cluster.reconnect(cluster.far, name),
        go,
    )
    # Take the minimum of five, because a checkpoint may coincide with one of them.
    return [min(lines_run(lambda: step(name)) for name in names[:5]) for step in steps]  # noqa: B023


@pytest.mark.slow
def test_cost_per_client_is_independent_of_client_count() -> None:
    for few, many in zip(cost_among(10), cost_among(300), strict=True):
        assert many - few < 200, (few, many)


def test_registry_counts_sessions_per_user() -> None:
    cluster = Workers()
    ann, again, bob = (cluster.join(cluster.near, user=user) for user in ("ann", "ann", "bob"))
    again.connect(user="ann")
    bob.ask(p.Goodbye())
    registry = cluster.registry
    assert (registry.count_of("ann"), registry.count_of("bob")) == (2, 0)
    ann.ask(p.Goodbye())
    registry.load(registry.state())
    assert registry.count_of("ann") == 1
