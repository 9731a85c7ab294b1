"""Publishes tasks with fairness keys to an in-process cluster."""

from typing import Any

from broker import protocol as p
from broker.wire.keys import KEY
from tests.broker.services.queues.clusters import ClusterClient

LIMITS = {"running": 1, "running-per-key": 1, "rate": "1/h", "rate-per-key": "1/h"}


class TaskQueue(ClusterClient):
    """Three-node cluster with the queue "q" and a client that publishes as Celery does."""

    def __init__(self, *limits: str) -> None:
        super().__init__()
        self.ask(p.DeclareQueue, "q")
        if limits:
            assert self.policy("limits", "^q$", {name: LIMITS[name] for name in limits}) is None
        self.three_nodes.run(8)

    @property
    def now_ms(self) -> int:
        return self.three_nodes.engines["n1"]._cluster.unix_ms

    def send_task(self, task: str = "work", headers: Any = None, **options: int) -> None:
        id = f"task-{self.seq}"
        payload = p.encode_content(p.Content({}, {"task": task, "id": id, **(headers or {})}, b""))
        options["key"] = p.task_key(id)
        assert self.ask(p.Publish, "", "q", True, 0, options, payload) is None

    def fetch_all(self) -> int:
        """Fetch repeatedly and return the number of tasks that the limits allowed."""
        for _ in range(10):
            self.seq += 1
            self.three_nodes.send(p.FetchMessage(self.seq, "q"))
        self.three_nodes.run(8)
        return len(self.messages("checked_out"))

    def messages(self, state: str) -> list[dict[str, Any]]:
        page = self.ask(lambda seq: p.Browse(seq, "q", state=state))
        return list(page["messages"])


def declare(asked: ClusterClient, name: str, arguments: dict[str, Any] | None = None) -> Any:
    return asked.ask(lambda seq: p.DeclareQueue(seq, name, arguments=arguments))


def publish(asked: ClusterClient, key: object, options: dict[str, Any] | None = None) -> Any:
    payload = p.encode_content(p.Content({}, {KEY: key}, b""))
    return asked.ask(p.Publish, "", "q", True, 0, options, payload)
