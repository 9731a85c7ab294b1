"""In-process cluster with sessions that publish tasks, run them and report the outcomes.

cluster = Working()
ann = cluster.worker("n2", "w1@web1")      consumes from the queue "q"
ann.run([end("pay"), ...])                 publishes, receives and acknowledges each task
ann.tasks.history()                        the `client.tasks` API
"""

import time
from collections.abc import Sequence
from typing import Any

from broker import protocol as p
from broker.client.tasks.calls import Tasks
from broker.errors import Refused
from broker.services.history.machine import TaskMachine
from broker.wire.commands import Outcome
from broker.wire.queues import ENDS_TASKS, WORKER
from broker.wire.task_ends import EndState, TaskEnd, encode_end
from tests.broker.lock_cluster import LockClient, LockCluster
from tests.broker.three_nodes import NODES

HOUR_MS = 3_600_000


def end(task="shop.pay", state=EndState.SUCCESS, id="", **more: Any) -> TaskEnd:
    return TaskEnd(task, id, state, **more)


class TaskCluster(LockCluster):
    """Cluster whose clocks start on the hour, `hours_ago` hours before the current hour."""

    def __init__(self, hours_ago: int = 1, **settings: Any) -> None:
        self._ahead_ms = (int(time.time() * 1000) // HOUR_MS - hours_ago) * HOUR_MS
        super().__init__(**settings)

    def _unix_ms(self, name: str) -> int:
        return self.now_ms + self._ahead_ms

    @property
    def unix_ms(self) -> int:
        return self._unix_ms(NODES[0])

    def advance_clock(self, ms: int) -> None:
        """Advance the wall clock of all nodes by `ms`."""
        self._ahead_ms += ms
        self.run_until(
            lambda: all(e._cluster.unix_ms >= self.unix_ms - 100 for e in self.engines.values())
        )

    def worker(self, node="n1", name="w1@web1", queues=("q",), **hello: object) -> Worker:
        worker = Worker(self, node, len(self.parties))
        self.parties[worker.identity] = worker
        worker.connect(client={"hostname": "web1", "pid": "4711"}, **hello)
        for number, queue in enumerate(queues, start=1):
            worker.call(lambda seq, queue=queue: p.DeclareQueue(seq, queue))
            said = {ENDS_TASKS: True, WORKER: name}
            worker.call(lambda s, n=number, q=queue, a=said: p.Consume(s, n, q, 9999, arguments=a))
        return worker

    def machine(self, shard: int = 1) -> TaskMachine:
        return self.leader_replica(shard).machine[TaskMachine]


class Worker(LockClient):
    """Session that provides the `client.tasks` API."""

    @property
    def tasks(self) -> Tasks:
        return Tasks(self.call)

    def send(self, *operations: p.AnyOperation) -> None:
        floor = min((getattr(each, "seq", 0) for each in operations), default=0)
        frame = p.encode_operations(max(floor, 1), list(operations))
        self.three_nodes.do(self.node, lambda engine: engine.client_frame(self.identity, frame))

    def call(self, build, timeout=None) -> Any:
        operation = build(self.next())
        for _ in range(100):
            self.send(operation)
            self.three_nodes.settle()
            if (answer := self.answers.pop(operation.seq, None)) is not None:
                if isinstance(answer, p.RefusedAnswer):
                    raise Refused(answer.text, answer.code)
                return getattr(answer, "value", None)
            self.three_nodes.run(2)
        raise AssertionError(f"no answer to {operation}")

    def get(self, count: int, queue: str = "q") -> list[p.MessageDelivery]:
        """Publish `count` tasks and return their deliveries to this session."""
        self.heard.clear()
        self.send(
            *(p.Publish(self.next(), "", queue, False, 0, {"key": n}, b"") for n in range(count))
        )
        self.three_nodes.settle()
        got = self.deliveries()
        assert len(got) == count
        return got

    def deliveries(self) -> list[p.MessageDelivery]:
        return [each for each in self.heard if isinstance(each, p.MessageDelivery)]

    def settle(self, got, outcome=Outcome.ACK, ends: Sequence[TaskEnd | bytes] = ()) -> None:
        ids = tuple(each.id for each in got)
        said = tuple(each if isinstance(each, bytes) else encode_end(each) for each in ends)
        self.call(lambda seq: p.SettleMessages(seq, got[0].shard, got[0].queue, outcome, ids, said))

    def run(self, ends: Sequence[TaskEnd], queue: str = "q") -> None:
        self.settle(self.get(len(ends), queue), Outcome.ACK, ends)
