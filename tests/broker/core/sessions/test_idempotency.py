"""Tests that operations stay idempotent on a leader that was restored from a snapshot.

1. Node X, which leads the queue's shard, stops.
2. The other nodes keep serving and compact the log that X would need.
3. X restarts, installs a snapshot and becomes the leader again.
4. The client, which received no responses, repeats all its operations.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import Outcome
from tests.broker.three_nodes import ThreeNodes, hello

CONTENT = p.encode_content(p.Content({}, {}, b"body"))
LATER_MS = 10_000_000


@pytest.fixture(autouse=True)
def checkpoints_whenever_something_was_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.core.shard.checkpoints.LOG_PER_STATE", 0)


@dataclass
class RestoredLeaderCluster:
    """Three-node cluster whose leader of shard 1 can be rebuilt from a snapshot."""

    three_nodes: ThreeNodes
    leader: str
    session: int = 0

    def welcome(self, **fields: Any) -> p.Welcome:
        for _ in range(20):
            self.three_nodes.send(msgspec.structs.replace(hello(), grace_ms=60_000, **fields))
            self.three_nodes.run(20)
            for answer in self.three_nodes.told:
                if isinstance(answer, p.Welcome):
                    return answer
        raise AssertionError(self.three_nodes.told)

    def ask(self, operation: Any) -> Any:
        """Send `operation` and return its response, or None if it was only confirmed."""
        self.three_nodes.send(operation)
        for _ in range(200):
            for answer in self.three_nodes.told:
                match answer:
                    case p.Confirmed(seqs=seqs) if operation.seq in seqs:
                        return None
                    case p.RefusedAnswer(seq=operation.seq) | p.Fetched(seq=operation.seq):
                        return answer
                    case p.Replied(seq=operation.seq, value=value):
                        return value
            self.three_nodes.run(1)
        raise AssertionError("no answer")

    def publish(self, seq: int, body: bytes = b"body", priority: int = 0, **options: Any) -> Any:
        payload = p.encode_content(p.Content({}, {}, body))
        return self.ask(p.Publish(seq, "", "q", True, priority, options or None, payload))

    def stop_leader(self) -> None:
        """Stop the leader and wait for another node to take over."""
        del self.three_nodes.engines[self.leader]
        self.three_nodes.run_until(
            lambda: any(engine.shards[1].in_service for engine in self.three_nodes.engines.values())
        )

    def restore_leader(self) -> None:
        """Restart the old leader, which catches up from a snapshot and leads again."""
        three_nodes = self.three_nodes
        three_nodes.run(60)
        for name in tuple(three_nodes.engines):  # Discard the entries in flight to the old leader.
            three_nodes.start(name)
        three_nodes.run_until(
            lambda: any(e.shards[1].in_service for e in three_nodes.engines.values())
        )
        engine = three_nodes.start(self.leader)
        three_nodes.run_until(lambda: engine.shards[1].in_service, 2000)
        assert any(f"{self.leader} installed a snapshot of shard 1" in x for x in three_nodes.logs)
        self.welcome(session=self.session)

    def get_all(self, seq: int) -> list[tuple[bytes, int]]:
        """Fetch all ready messages and return `(body, delivery count)` for each, in order."""
        found = []
        while isinstance(fetched := self.ask(p.FetchMessage(seq, "q")), p.Fetched):
            found.append((p.decode_content(fetched.payload).body, fetched.count))
            seq += 1
        return found


@pytest.fixture
def absence() -> Iterator[RestoredLeaderCluster]:
    three_nodes = ThreeNodes(
        audit_ms=1 << 30, replay_commands_max=2, log_bytes_max=1 << 10, sweep_entries_max=50
    )
    leader = three_nodes.leader_of(1)
    assert leader != "n1"
    made = RestoredLeaderCluster(three_nodes, leader)
    made.session = made.welcome().session
    made.ask(p.DeclareQueue(1, "q"))
    yield made
    assert not three_nodes.ended
    assert three_nodes.engines[leader].shards[1].in_service


def test_repeated_publishes_are_stored_once_after_snapshot_restore(
    absence: RestoredLeaderCluster,
) -> None:
    absence.stop_leader()
    numbers = range(10, 30)
    for number in numbers:
        assert absence.publish(number, b"%d" % number) is None
    absence.restore_leader()
    for number in numbers:
        assert absence.publish(number, b"%d" % number) is None
    assert absence.get_all(100) == [(b"%d" % number, 1) for number in numbers]


@pytest.mark.slow
def test_publishes_repeated_at_another_node_are_stored_once(absence: RestoredLeaderCluster) -> None:
    """The shard, not the client's node, tracks the completed operations."""
    three_nodes, session = absence.three_nodes, absence.session
    absence.stop_leader()
    for number in range(10, 20):
        absence.publish(number)
    absence.restore_leader()
    heard: list[p.AnyAnswer] = []
    three_nodes.on_client = lambda node, identity, answers: heard.extend(answers)
    other = next(name for name in three_nodes.engines if name != "n1")
    three_nodes.send_as(other, b"moved", msgspec.structs.replace(hello(), session=session))
    three_nodes.run_until(lambda: any(isinstance(answer, p.Welcome) for answer in heard))
    for number in range(10, 21):
        three_nodes.send_as(other, b"moved", p.Publish(number, "", "q", True, 0, None, CONTENT))
    three_nodes.run(40)
    seqs = {n for a in heard if isinstance(a, p.Confirmed) for n in a.seqs}
    assert seqs >= set(range(10, 21))
    shard = three_nodes.engines[absence.leader].shards[1]
    assert (
        shard.machine[QueueMachine].view.tally(min(shard.machine[QueueMachine].view.queues())).ready
        == 11
    )


def test_deduplication_ids_survive_snapshot_restore(absence: RestoredLeaderCluster) -> None:
    absence.stop_leader()
    for number in range(10, 30):
        absence.publish(number, dedup_id=f"id {number % 10}", dedup_ms=LATER_MS)
    absence.restore_leader()
    assert absence.publish(40, dedup_id="id 3", dedup_ms=LATER_MS) is None
    assert absence.publish(41, dedup_id="new", dedup_ms=LATER_MS) is None
    assert len(absence.get_all(100)) == 11


def test_requeued_messages_keep_position_and_priority_after_restore(
    absence: RestoredLeaderCluster,
) -> None:
    for number, priority in enumerate([0, 9, 5, 9, 0]):
        absence.publish(10 + number, b"%d" % number, priority)
    taken = [absence.ask(p.FetchMessage(20 + number, "q")) for number in range(4)]
    for number, fetched in enumerate(taken[::-1]):
        settle = p.SettleMessages(
            30 + number, 1, fetched.queue, int(Outcome.REQUEUE), (fetched.id,)
        )
        assert absence.ask(settle) is None
    absence.stop_leader()
    for number in range(20):
        absence.publish(40 + number, b"later")
    absence.restore_leader()
    found = absence.get_all(100)
    assert found[:5] == [(b"1", 2), (b"3", 2), (b"2", 2), (b"0", 2), (b"4", 1)]
    assert found[5:] == [(b"later", 1)] * 20
    assert absence.ask(p.FetchMessage(400, "nowhere")).code == Code.NOT_FOUND
