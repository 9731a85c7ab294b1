"""Tests of the warning about batches of celery-batches that cannot fill."""

import pytest
from celery import Celery
from celery_batches import Batches

from kombu_transport import safe_defaults
from kombu_transport.check.application import check_app
from kombu_transport.check.batches import check_batches
from kombu_transport.config.rules import Level, Rule
from raftmq.pytest_plugin import _raftmq_node, raftmq_url, raftmq_worker

__all__ = ["_raftmq_node", "raftmq_url", "raftmq_worker"]


def make_app(**settings):
    app = Celery(broker="raftmq://127.0.0.1:1//", set_as_current=False)
    safe_defaults(app)
    app.conf.update(settings)

    @app.task(name="count", base=Batches, flush_every=4, shared=False)
    def count(requests):
        return len(requests)

    return app


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({}, True),
        ({"worker_concurrency": 3}, True),
        ({"worker_concurrency": 4}, False),
        ({"worker_prefetch_multiplier": 4}, False),
        ({"worker_prefetch_multiplier": 0}, False),
        ({"worker_prefetch_multiplier": 0, "worker_disable_prefetch": True}, True),
    ],
)
def test_check_compares_batch_size_with_prefetch_limit(settings, warns):
    found = [each for each in check_app(make_app(**settings)) if each.rule is Rule.SMALL_BATCHES]
    assert [each.subjects for each in found] == [("task 'count'",)] * warns


def test_small_batches_fail_the_check_only_with_safe_defaults():
    app = make_app()
    assert [each.level for each in check_batches(app)] == [Level.WARNING]
    del app.raftmq_safe_defaults
    assert [each.level for each in check_batches(app)] == [Level.NOTE]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ({"queues": ["clicks"]}, True),
        ({"queues": ["clicks"], "prefetch_multiplier": 0}, False),
        ({"queues": ["clicks"], "pool": "threads", "concurrency": 4}, False),
        ({"queues": ["celery"]}, False),
    ],
)
def test_worker_warns_only_of_its_own_batches(raftmq_worker, monkeypatch, options, warns):
    logged = []
    monkeypatch.setattr(
        "kombu_transport.config.findings.logger.log", lambda *args: logged.append(args[-1])
    )
    raftmq_worker(make_app(task_routes={"count": {"queue": "clicks"}}), **options)
    assert any("Batches cannot fill" in each for each in logged) == warns
