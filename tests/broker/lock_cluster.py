"""Test clients that use locks, each connected to one node of a `ThreeNodes` cluster.

Example:
    cluster = Locking()
    ann = cluster.join("n2")
    ann.open(1000)                     opens a lease
    ann.acquire("l")                   -> (outcome, token, count, cycle)
    ann.news                           notifications that the client has received
"""

from collections.abc import Callable
from copy import copy
from typing import Any

import msgspec

from broker import protocol as p
from broker.core.shard.shard import Shard
from broker.server.engine import Engine
from broker.services.locks.leases import LeaseRenewals
from broker.services.locks.lock import SessionLease
from broker.services.locks.machine import LockMachine
from broker.services.locks.service import LockService
from broker.wire.locks import Mode
from tests.broker.three_nodes import NODES, ThreeNodes, service_of

TTL_MS = 1000
SHARD = 1
"""The shard that holds all locks, since the only other one is the metadata shard."""


class LockCluster(ThreeNodes):
    """A three-node cluster together with its lock clients."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.parties: dict[bytes, LockClient] = {}
        self.on_client = self._hear

    def join(self, node: str, **fields: object) -> LockClient:
        """Connect a new client to the node and return it."""
        party = LockClient(self, node, len(self.parties))
        self.parties[party.identity] = party
        party.connect(**fields)
        return party

    def settle(self) -> None:
        """Process all pending work without advancing the clock."""
        self._run_until_idle()

    def do(self, node: str, act: Callable[[Engine], None]) -> None:
        self._do(node, act)

    def leases_of(self, node: str) -> LeaseRenewals:
        """Return the node's lease renewal tracker."""
        return service_of(self.engines[node], LockService).leases

    def lease(self, party: LockClient, lease: int = 1) -> SessionLease | None:
        """Return a copy of the lease from the leader's state machine."""
        return copy(self.leader_replica(SHARD).machine[LockMachine].lease(party.session, lease))

    def followers(self) -> list[str]:
        return [name for name in NODES if name in self.engines and name != self.leader_of(SHARD)]

    def follower_without_clients(self, *parties: LockClient) -> str:
        """Return a follower to which none of the given clients is connected."""
        return next(n for n in self.followers() if n not in {party.node for party in parties})

    def cut_off(self, node: str) -> None:
        """Partition the node from its peers in both directions."""
        self.on_frame = lambda source, target, frame: b"" if node in (source, target) else frame

    def heal(self) -> None:
        self.on_frame = lambda source, target, frame: frame

    def transfer(self, to: str) -> None:
        """Transfer leadership of the lock shard to the node `to`."""
        leader = self.leader_of(SHARD)
        raft_id = self.engines[to].shards[SHARD].raft.id
        self.do(leader, lambda engine: engine.shards[SHARD].raft.transfer_leader(raft_id))
        self.run_until(lambda: self.engines[to].shards[SHARD].in_service)

    def other_leader(self, old: str) -> Shard:
        """Return the lock shard's active leader replica on a node other than `old`."""
        (shard,) = [
            e.shards[SHARD]
            for n, e in self.engines.items()
            if n != old
            if e.shards[SHARD].in_service
        ]
        return shard

    def has_other_leader(self, old: str) -> bool:
        return any(e.shards[SHARD].in_service for n, e in self.engines.items() if n != old)

    def _hear(self, node: str, identity: bytes, answers: list[p.AnyAnswer]) -> None:
        if identity in self.parties:  # other identities are only probing a node
            self.parties[identity].receive(node, answers)


class LockClient:
    """A client of one node that never retries on its own."""

    def __init__(self, three_nodes: LockCluster, node: str, number: int) -> None:
        self.three_nodes, self.node = three_nodes, node
        self.identity = b"party %d" % number
        self.session = self.seq = 0
        self.answers: dict[int, p.AnyAnswer] = {}  #: keyed by sequence number
        self.news: list[tuple[int, int, int]] = []  #: (request, outcome, token)
        self.heard: list[p.AnyAnswer] = []

    def connect(self, **fields: object) -> None:
        token = self.identity.ljust(16, b"!")
        hello = p.Hello(p.VERSION, self.session, token, "/", "guest", {}, 0, {})
        hello = msgspec.structs.replace(hello, **fields)  # type: ignore[arg-type]
        self.send(hello)
        self.three_nodes.run_until(lambda: any(isinstance(a, p.Welcome) for a in self.heard))

    def receive(self, node: str, answers: list[p.AnyAnswer]) -> None:
        assert node == self.node
        self.heard += answers
        for answer in answers:
            match answer:
                case p.Welcome(session=session):
                    self.session = session
                case p.Replied(seq=seq) | p.RefusedAnswer(seq=seq):
                    self.answers[seq] = answer
                case p.Confirmed(seqs=seqs):
                    self.answers |= dict.fromkeys(seqs, answer)
                case p.LockNews(request=request, outcome=outcome, token=token):
                    self.news.append((request, outcome, token))
                case _:
                    pass

    def send(self, operation: p.AnyOperation) -> None:
        """Send an operation without waiting for its response."""
        self.three_nodes.send_as(self.node, self.identity, operation)

    def next(self) -> int:
        self.seq += 1
        return self.seq

    def ask(self, operation: p.AnyOperation) -> Any:
        """Send an operation and return its reply value, without advancing the clock.

        Returns None if the response is only a confirmation, or if there is no reply yet.
        """
        self.send(operation)
        self.three_nodes.settle()
        answer = self.answers.get(self.seq)
        return answer.value if isinstance(answer, p.Replied) else None

    def open(self, ttl_ms: int = TTL_MS, lease: int = 1) -> Any:
        return self.ask(p.OpenLease(self.next(), "", lease, ttl_ms))

    def close(self, lease: int = 1) -> None:
        self.ask(p.CloseLease(self.next(), "", lease))

    def renew(self, *leases: int) -> Any:
        return self.ask(p.RenewLeases(self.next(), "", leases or (1,)))

    def acquire(self, name: str = "l", **fields: Any) -> Any:
        return self.ask(self.acquire_operation(name, **fields))

    def acquire_operation(self, name: str = "l", **fields: Any) -> p.AcquireLock:
        lock = p.AcquireLock(self.next(), "", 1, name, Mode.EXCLUSIVE, 0, 1, -1)
        return msgspec.structs.replace(lock, **fields)

    def release(self, name: str = "l", token: int = 0) -> Any:
        return self.ask(p.ReleaseLock(self.next(), "", name, 1, token))

    def query_requests(self, *requests: int) -> Any:
        return self.ask(p.AskLocks(self.next(), "", requests))

    def last_rejection(self) -> tuple[int, str]:
        """Return the code and message with which the last operation was rejected."""
        answer = self.answers[self.seq]
        assert isinstance(answer, p.RefusedAnswer), answer
        return answer.code, answer.text
