"""Randomized tests that no lease expires within its TTL of a renewal, despite faults.

Clocks drift by almost 1%. Nodes are suspended and receive their backlog later. Frames are lost,
delayed or duplicated. Leaders are partitioned or transfer leadership. Clients renew between ticks.
Each seed produces a different fault schedule.
"""

import random

import pytest

from broker import protocol as p
from broker.server.engine import Engine
from broker.services.locks.machine import LockMachine
from tests.broker.lock_cluster import SHARD, LockClient, LockCluster
from tests.broker.three_nodes import NODES
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

TICK_MS = 50
TTL_MS = 1500
STEPS = 600
SEEDS = [*range(1, 5), *long_cases(range(5, 41))]
DRIFT = 0.0099


class Storm(LockCluster):
    """A cluster with random fault injection. `now_ms` is the true time, without drift."""

    def __init__(self, seed: int) -> None:
        self.chance = chance = random.Random(seed)
        self.rates = {name: 1 + chance.choice((-DRIFT, 0.0, DRIFT)) for name in NODES}
        self.asleep: dict[str, Engine] = {}
        self.wakes: dict[str, int] = {}
        self.late: list[tuple[int, str, bytes]] = []
        self.cut = ""
        self.is_calm = True
        super().__init__()
        self.on_frame = self._pass_on
        self.is_calm = False
        self.leaders: set[tuple[str, int]] = set()
        self.renewers: list[Renewer] = []

    def step(self) -> None:
        """Advance by one tick. Clients act at a random moment before the nodes tick."""
        before = self.chance.randrange(TICK_MS)
        self.now_ms += before
        for renewer in self.renewers:
            renewer.act()
        self._deliver_late()
        self.settle()
        self.now_ms += TICK_MS - before
        self._wake()
        for name in tuple(self.engines):
            self._do(name, self._tick(name))
        self.settle()
        self._observe()
        if not self.is_calm:
            self._inject_fault()

    def idle(self) -> None:
        self.is_calm, self.cut = True, ""
        self.wakes = dict.fromkeys(self.wakes, 0)

    def _inject_fault(self) -> None:
        chance = self.chance
        match chance.randrange(60):
            case 0 if len(self.engines) == len(NODES):
                name = chance.choice(NODES)
                self.asleep[name] = self.engines.pop(name)
                self.wakes[name] = self.now_ms + chance.choice((100, 400, 700, 1500, 4000))
            case 1 if not self.cut:
                self.cut = chance.choice(NODES)
            case 2 | 3 if self.cut:
                self.cut = ""
            case 4:
                self._hand_over(chance.choice(NODES))
            case _:
                pass

    def _hand_over(self, to: str) -> None:
        for engine in self.engines.values():
            shard = engine.shards[SHARD]
            if shard.in_service and to in self.engines:
                shard.raft.transfer_leader(self.engines[to].shards[SHARD].raft.id)

    def _pass_on(self, source: str, target: str, frame: bytes) -> bytes:
        if self.cut in (source, target):
            return b""
        if target in self.asleep:
            self.late.append((0, target, frame))
            return b""
        fate = 9 if self.is_calm else self.chance.randrange(100)
        if fate < 2:
            self.late.append((self.now_ms + self.chance.randrange(2000), target, frame))
        elif fate == 2:
            self.late.append((self.now_ms + self.chance.randrange(300), target, frame))
            return frame
        return b"" if fate in (0, 1, 3) else frame

    def _deliver_late(self) -> None:
        waiting, self.late = self.late, []
        for due_ms, target, frame in waiting:
            engine = self.engines.get(target)
            if engine is None or due_ms > self.now_ms:
                self.late.append((due_ms, target, frame))
            else:
                engine.peer_frame(frame)

    def _wake(self) -> None:
        for name, engine in list(self.asleep.items()):
            if self.now_ms >= self.wakes[name]:
                del self.asleep[name]
                self.engines[name] = engine
                if self.chance.random() < 0.5:
                    self._deliver_late()  # otherwise the tick comes first

    def _tick(self, name: str):  # type: ignore[no-untyped-def]
        now_ms = int(self.now_ms * self.rates[name])
        return lambda engine: engine.tick(now_ms, self.now_ms)

    def _observe(self) -> None:
        for name, engine in self.engines.items():
            shard = engine.shards[SHARD]
            if shard.in_service:
                self.leaders.add((name, shard.raft.term))
            for renewer in self.renewers:
                renewer.observe(name, engine)


class Renewer:
    """A client that opens and renews leases, and sometimes lets them expire.

    It resends unanswered requests and measures each lease from the first transmission.
    """

    def __init__(self, storm: Storm, party: LockClient) -> None:
        self.storm, self.party = storm, party
        self.lease = 0
        self.is_gone = True
        self.next_ms = 0
        #: By sequence number: send time, lease and operation.
        self.sent: dict[int, tuple[int, int, p.AnyOperation]] = {}
        self.answered: list[tuple[int, int]] = []  #: (send time, lease) of successful renewals
        self.seen: set[tuple[str, int]] = set()
        self.ended: dict[int, int] = {}  #: when each lease first disappeared from any node

    def act(self) -> None:
        self.process_replies()
        storm, chance = self.storm, self.storm.chance
        if self.party.node not in storm.engines:
            return
        if self.sent and chance.random() < 0.1:
            *_, operation = self.sent[chance.choice(list(self.sent))]
            self.party.send(operation)
        if storm.now_ms >= self.next_ms:
            self.next_ms = storm.now_ms + chance.choice((200, 400, 500, 2500))
            self.party.send(self.next_operation())

    def next_operation(self) -> p.AnyOperation:
        party = self.party
        operation: p.AnyOperation
        if self.is_gone:
            self.lease, self.is_gone = self.lease + 1, False
            operation = p.OpenLease(party.next(), "", self.lease, TTL_MS)
        elif self.storm.chance.random() < 0.2:
            operation = party.acquire_operation(lease=self.lease, wait_ms=0, agent=self.lease)
        else:
            operation = p.RenewLeases(party.next(), "", (self.lease,))
        self.sent[party.seq] = self.storm.now_ms, self.lease, operation
        return operation

    def process_replies(self) -> None:
        for seq, answer in list(self.party.answers.items()):
            if seq not in self.sent:
                continue
            sent_ms, lease, _ = self.sent.pop(seq)
            if isinstance(answer, p.Replied) and answer.value not in ([False], [None]):
                self.answered.append((sent_ms, lease))
            elif lease == self.lease and answer != p.Replied(seq, [None]):
                self.is_gone = True

    def observe(self, node: str, engine: Engine) -> None:
        locks = engine.shards[SHARD].machine[LockMachine]
        for lease in range(max(1, self.lease - 1), self.lease + 1):
            if locks.lease(self.party.session, lease) is not None:
                self.seen.add((node, lease))
            elif (node, lease) in self.seen:
                self.ended.setdefault(lease, self.storm.now_ms)

    def check(self) -> None:
        self.process_replies()
        for sent, lease in self.answered:
            ended = self.ended.get(lease)
            assert ended is None or ended >= sent + TTL_MS, (lease, sent, ended)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_lease_expires_within_ttl_of_renewal(seed: int) -> None:
    storm = Storm(seed)
    for node in (*NODES, *NODES):
        storm.is_calm = True
        party = storm.join(node, grace_ms=60_000)
        storm.is_calm = False
        storm.renewers.append(Renewer(storm, party))
    for _ in range(STEPS):
        storm.step()
    storm.idle()
    for renewer in storm.renewers:
        renewer.next_ms = storm.now_ms + 1_000_000
    for _ in range(200):
        storm.step()
    for renewer in storm.renewers:
        renewer.check()
    assert sum(len(renewer.answered) for renewer in storm.renewers) > 50
    assert sum(len(renewer.ended) for renewer in storm.renewers) > 10
    assert len(storm.leaders) > 1
    for engine in storm.engines.values():  # all renewals have stopped
        assert not list(engine.shards[SHARD].machine[LockMachine].leases())
