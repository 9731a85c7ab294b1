"""In-process clusters and clients for the tests of queues."""

from collections.abc import Iterator
from typing import Any

import msgspec

from broker import protocol as p
from broker.services.queues.machine import QueueMachine
from broker.services.queues.state_view import QueueStateView
from broker.wire.commands import Outcome
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS, MessageView, PageView, QueueTally
from broker.wire.settings import QueueSettings
from tests.broker.services.history.task_cluster import TaskCluster, Worker
from tests.broker.three_nodes import ThreeNodes, hello

TASK = "shop.tasks.pay"
ALONE = b'[[], {}, {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]'
NEW = {ENDS_TASKS: True, ENDS_REMOVED: True}
SAME = {"dedup_id": "page-17"}


def payload(task: str = TASK, id: str = "1", body: bytes = b"[[], {}]", **headers: object) -> bytes:
    content = p.Content({"content_type": "application/json"}, {"task": task, "id": id}, body)
    content.headers.update(headers)
    return p.encode_content(content)


class BrowsingCluster(ThreeNodes):
    """Three-node cluster with the queue `q` and a client that numbers its operations."""

    def __init__(self, **settings: int) -> None:
        super().__init__(**settings)
        self.seq = 0
        (welcome,) = [a for a in self.send(hello()) if isinstance(a, p.Welcome)]
        self.session = welcome.session
        self.ask(p.DeclareQueue, "q")

    def ask(self, kind: type[Any], *arguments: object, **more: object) -> Any:
        """Send an operation and return its reply value, or the rejection itself."""
        self.seq += 1
        told = self.send(kind(self.seq, *arguments, **more))
        for answer in told:
            if isinstance(answer, p.Confirmed) and self.seq in answer.seqs:
                return None
            if getattr(answer, "seq", None) == self.seq:
                return answer.value if isinstance(answer, p.Replied) else answer
        raise AssertionError(f"{kind.__name__} has no answer: {told}")

    def publish(
        self, body: bytes | None = None, *, priority: int = 0, queue: str = "q", **options: object
    ) -> None:
        data = payload() if body is None else body
        answer = self.ask(p.Publish, "", queue, True, priority, options or None, data)
        assert answer is None, answer

    def publish_many(self, bodies: list[bytes]) -> None:
        first = self.seq + 1
        self.seq += len(bodies)
        self.send(*(p.Publish(first + n, "", "q", True, 0, None, b) for n, b in enumerate(bodies)))

    def page(self, **wishes: Any) -> PageView:
        value = self.ask(p.Browse, wishes.pop("queue", "q"), **wishes)
        assert not isinstance(value, p.RefusedAnswer), value
        return msgspec.convert(value, PageView)

    def pages(self, **wishes: Any) -> Iterator[PageView]:
        after: tuple[int, ...] | None = None
        for _ in range(1000):
            page = self.page(after=after, **wishes)
            yield page
            after = page.next
            if after is None:
                return
        raise AssertionError("pages without an end")

    def all(self, **wishes: Any) -> list[MessageView]:
        return [message for page in self.pages(**wishes) for message in page.messages]

    def one(self, **wishes: Any) -> MessageView:
        (message,) = self.all(**wishes)
        return message


class RemovalCluster:
    """Three-node cluster with the queue "q" and a session that publishes and removes tasks."""

    def __init__(self, arguments: dict[str, Any] | None = None, **settings: Any) -> None:
        self.cluster = TaskCluster(**settings)
        self.ann = self.cluster.worker(queues=())
        self.ask(p.DeclareQueue, "q", arguments=arguments)

    def ask(self, kind: Any, *values: Any, **named: Any) -> Any:
        return self.ann.call(lambda seq: kind(seq, *values, **named))

    def send(self, *ids: str, body: bytes = ALONE, options: Any = (), **headers: Any) -> None:
        def publish(id: str) -> p.Publish:
            content = p.Content({}, {"task": "shop.pay", "id": id, **headers}, body)
            said = {"key": p.task_key(id, awaited="group" in headers), **dict(options)}
            return p.Publish(self.ann.next(), "", "q", False, 0, said, p.encode_content(content))

        self.ann.send(*map(publish, ids))
        self.cluster.settle()

    def consumer(self, arguments: Any = NEW, window: int = 1000, name: str = "q") -> Worker:
        party = self.cluster.worker("n2", queues=())
        party.call(lambda seq: p.Consume(seq, 1, name, window, arguments=arguments))
        return party

    def leave(self, party: Worker) -> None:
        party.send(p.Goodbye())
        self.cluster.run(3)

    def got(self, party: Worker, outcome: int | None = Outcome.ACK) -> list[tuple[str, int, str]]:
        """Run briefly and return `(task ID, ending, detail)` for each delivery to `party`."""
        self.cluster.run(6)
        self.last = party.deliveries()
        party.heard.clear()
        if self.last and outcome is not None:
            party.settle(self.last, outcome)
        return [(p.headers_of(m.payload)["id"], m.ending, m.detail) for m in self.last]

    def history(self) -> list[tuple[str, str, str]]:
        self.cluster.run(6)
        runs = self.ann.tasks.history(limit=1000, within=None).runs
        return sorted((run.task_id, run.state, run.message) for run in runs)

    @property
    def queues(self) -> QueueStateView:
        return self.cluster.leader_replica(1).machine[QueueMachine].view

    def tally(self) -> QueueTally:
        record = self.cluster.engines["n1"]._cluster.topology.queue_named("/", "q")
        return self.queues.tally(record.id)

    def bodies(self) -> int:
        """Check that replicas and checkpoints agree; return the number of retained messages."""
        self.cluster.run(10)  # followers apply entries on the tick after a heartbeat
        machines = [engine.shards[1].machine for engine in self.cluster.engines.values()]
        (state,) = {each.snapshot() for each in machines}
        for each in machines[:1]:
            each.restore(state)
            each.check()
            assert each.snapshot() == state
        return len(self.cluster.leader_replica(1).machine[QueueMachine].ids_between(0, 1 << 62))


def message_id(shop: RemovalCluster, task: str) -> int:
    return shop.ask(p.FindTasks, (task,))[0][2]


class ClusterClient:
    """Client of a three-node cluster that waits for the response to each operation."""

    def __init__(self, **settings: int) -> None:
        self.three_nodes = ThreeNodes(**settings)
        self.three_nodes.send(hello())
        self.seq = 0

    def ask(self, build: Any, *rest: Any) -> Any:
        """Send an operation; return None if confirmed, `(code, text)` if rejected, or the reply."""
        self.seq += 1
        self.three_nodes.send(build(self.seq, *rest))
        for _ in range(100):
            for answer in self.three_nodes.told:
                match answer:
                    case p.Confirmed(seqs=seqs) if self.seq in seqs:
                        return None
                    case p.RefusedAnswer(seq=self.seq):
                        return answer.code, answer.text
                    case p.Replied(seq=self.seq, value=value):
                        return value
            self.three_nodes.run(1)
        raise AssertionError("no answer")

    def policy(
        self, name: str, pattern: str, settings: dict[str, Any], to: str = "queues", rank: int = 0
    ) -> Any:
        return self.ask(p.SetPolicy, name, pattern, to, rank, settings)

    def settings(self, queue: str) -> list[QueueSettings]:
        """Run the cluster briefly and return the queue's settings on each replica."""
        self.three_nodes.run(8)
        engines = self.three_nodes.engines.values()
        found = []
        for engine in engines:
            record = engine._cluster.topology.queue_named("/", queue)
            assert record is not None
            shard = engine.shards[record.shard]
            if shard.machine[QueueMachine].view.has_queue(record.id):
                found.append(shard.machine[QueueMachine].view.settings(record.id)[0])
        return found

    def show(self, queue: str) -> Any:
        (row,) = [row for row in self.ask(p.Inspect, "queues") if row["name"] == queue]
        return row
