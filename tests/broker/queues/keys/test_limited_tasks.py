"""A Celery task takes a running slot or a start of a rate only when it does work."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Any

import pytest

from broker import protocol as p
from broker.wire.key_limits import KEY_SETTINGS
from tests.broker.queues.test_policies import Asked

LEAD_MS = 5000
LIMITS = {"running": 1, "running-per-key": 1, "rate": "1/h", "rate-per-key": "1/h"}


class TaskQueue(Asked):
    """Three engines with the queue "q", and a client that publishes as Celery does."""

    def __init__(self, *limits: str) -> None:
        super().__init__()
        self.ask(p.DeclareQueue, "q")
        if limits:
            assert self.policy("limits", "^q$", {name: LIMITS[name] for name in limits}) is None
        self.three_nodes.run(8)

    @property
    def now_ms(self) -> int:
        return self.three_nodes.engines["n1"]._cluster.unix_ms

    def send(self, task: str = "work", headers: Any = None, **options: int) -> None:
        id = f"task-{self.seq}"
        payload = p.encode_content(p.Content({}, {"task": task, "id": id, **(headers or {})}, b""))
        options["key"] = p.task_key(id)
        assert self.ask(p.Publish, "", "q", True, 0, options, payload) is None

    def messages(self, state: str) -> list[dict[str, Any]]:
        page = self.ask(lambda seq: p.Browse(seq, "q", state=state))
        return list(page["messages"])


def iso(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, timezone.utc).isoformat()


def test_cases_cover_every_limit() -> None:
    assert {*LIMITS, "rate-margin"} == set(KEY_SETTINGS)


@pytest.mark.parametrize("limit", LIMITS)
def test_limited_queue_holds_task_until_its_eta(limit: str) -> None:
    queue = TaskQueue(limit)
    second = queue.now_ms // 1000 * 1000
    soon, later = second + 4000, second + 60_000
    queue.send(headers={"eta": iso(soon).replace("+00:00", "Z")})
    queue.send(headers={"eta": iso(later)}, not_before_ms=later - LEAD_MS, ttl_ms=LEAD_MS + 700)
    times = [(each["due_ms"], each["expires_ms"]) for each in queue.messages("scheduled")]
    assert times == [(soon, None), (later, later + 700)]


def test_unlimited_queue_delivers_task_ahead_of_its_eta() -> None:
    queue = TaskQueue()
    queue.policy("other", "^other$", {"running": 1})
    queue.send(headers={"eta": iso(queue.now_ms + 4000)})
    assert len(queue.messages("ready")) == 1


def test_unusable_eta_is_left_to_the_worker() -> None:
    queue = TaskQueue("running")
    etas = [None, 5, "soon", "2999-01-01T00:00:00", "0001-01-01T00:00:00+23:59", iso(0)]
    for eta in etas:
        queue.send(headers={"eta": eta})
    assert queue.ask(p.Publish, "", "q", True, 0, {"key": 1}, b"\xc1 no task") is None
    assert len(queue.messages("ready")) == len(etas) + 1


@pytest.mark.parametrize("limit", LIMITS)
def test_expired_task_does_not_wait_for_a_start_of_a_rate(limit: str) -> None:
    queue = TaskQueue(limit)
    queue.send(dead_ttl_ms=100)
    queue.three_nodes.run(10)
    assert len(queue.messages("ready")) == (0 if "rate" in limit else 1)
