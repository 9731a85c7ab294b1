"""Tests that a Celery task counts toward concurrency and rate limits only if it does work."""

from datetime import UTC, datetime

import pytest
from celery import Celery

from broker import protocol as p
from broker.services.queues.fairness.limited_tasks import MAINTENANCE_TASKS
from broker.wire import commands as c
from broker.wire.key_limits import KEY_SETTINGS, KeyLimits, Rate
from broker.wire.keys import EXEMPT, KEY, KEY_LOGGED
from tests.broker.services.queues.fairness.harness import QUEUE, OneQueue
from tests.broker.services.queues.fairness.key_cluster import LIMITS, TaskQueue

LEAD_MS = 5000


def iso(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat()


def test_cases_cover_every_limit() -> None:
    assert {*LIMITS, "rate-margin"} == set(KEY_SETTINGS)


@pytest.mark.parametrize("limit", LIMITS)
def test_limited_queue_holds_task_until_its_eta(limit: str) -> None:
    queue = TaskQueue(limit)
    second = queue.now_ms // 1000 * 1000
    soon, later = second + 4000, second + 60_000
    queue.send_task(headers={"eta": iso(soon).replace("+00:00", "Z")})
    queue.send_task(
        headers={"eta": iso(later)}, not_before_ms=later - LEAD_MS, ttl_ms=LEAD_MS + 700
    )
    times = [(each["due_ms"], each["expires_ms"]) for each in queue.messages("scheduled")]
    assert times == [(soon, None), (later, later + 700)]


def test_unlimited_queue_delivers_task_ahead_of_its_eta() -> None:
    queue = TaskQueue()
    queue.policy("other", "^other$", {"running": 1})
    queue.send_task(headers={"eta": iso(queue.now_ms + 4000)})
    assert len(queue.messages("ready")) == 1


def test_unusable_eta_is_left_to_worker() -> None:
    queue = TaskQueue("running")
    etas = [None, 5, "soon", "2999-01-01T00:00:00", "0001-01-01T00:00:00+23:59", iso(0)]
    for eta in etas:
        queue.send_task(headers={"eta": eta})
    assert queue.ask(p.Publish, "", "q", True, 0, {"key": 1}, b"\xc1 no task") is None
    assert len(queue.messages("ready")) == len(etas) + 1


@pytest.mark.parametrize("limit", LIMITS)
def test_expired_task_does_not_wait_for_rate_limit(limit: str) -> None:
    queue = TaskQueue(limit)
    queue.send_task(dead_ttl_ms=100)
    queue.three_nodes.run(10)
    assert len(queue.messages("ready")) == (0 if "rate" in limit else 1)


def test_housekeeping_task_names_refer_to_builtin_celery_tasks() -> None:
    assert Celery(set_as_current=False).tasks.keys() >= MAINTENANCE_TASKS


@pytest.mark.parametrize("limit", LIMITS)
def test_housekeeping_tasks_are_exempt_from_limits(limit: str) -> None:
    queue = TaskQueue(limit)
    for task in ("celery.chord_unlock", "work", "celery.starmap", *sorted(MAINTENANCE_TASKS)):
        queue.send_task(task)
    assert queue.fetch_all() == 2 + len(MAINTENANCE_TASKS)
    assert [each["task"] for each in queue.messages("ready")] == ["celery.starmap"]


def test_housekeeping_task_ignores_hold_on_its_fairness_key() -> None:
    queue = TaskQueue()
    queue.ask(p.HoldKey, "q", "acme", 3_600_000)
    for task in ("work", "celery.chord_unlock"):
        queue.send_task(task, {KEY: "acme"})
    assert queue.fetch_all() == 1
    assert [each["task"] for each in queue.messages("ready")] == ["work"]


def test_exemption_survives_checkpoints_redelivery_and_purge() -> None:
    queue = OneQueue(limits=KeyLimits(running=1, rate=Rate(1, 3_600_000)))
    exempt = {KEY_LOGGED: EXEMPT}
    queue.subscribe(3)
    queue.publish("aa")
    queue.publish("-", not_before_ms=queue.now_ms + 1000, **exempt)
    queue.wait(1000)
    assert queue.running == "-a"
    assert queue.settle() + queue.settle(c.Outcome.REQUEUE) == "a-"
    queue.publish("----", **exempt)
    queue.publish("-", ttl_ms=5, **exempt)
    queue.wait(10)
    queue.apply(c.Purge(*queue.head(), QUEUE))
    assert queue.work_off() == "---"
    assert queue.scheduler is not None and not len(queue.scheduler.key_of)
