"""Tests of a cache shared by Celery tasks, in each worker pool."""

import time
from pathlib import Path

import pytest
from celery import Celery

from broker.client import Client
from broker.errors import ConfigError
from kombu_transport import app_cache
from tests.kombu_transport.app.cache_app import LEASE_S, compute, read
from tests.support.celery_worker import Worker, lines_of, send
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import python_path

SOON_S = 30.0


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_tasks_read_current_values_from_local_copies(
    triple: Cluster, tmp_path: Path, pool: str
) -> None:
    seen, computed = tmp_path / "seen", tmp_path / "computed"
    worker = Worker(
        triple.url,
        tmp_path,
        pool=pool,
        concurrency=2,
        queue=pool,
        application="tests.kombu_transport.app.cache_app",
        environment=python_path(tmp_path / "installed"),
    )
    with worker, Client(triple.url) as client:
        cache = client.cache("tasks", lease=LEASE_S)
        cache.flush()
        worker.wait_ready()
        for number in range(40):
            if number % 10 == 0:
                cache.put("a", number)
            send(triple.url, read, str(seen), number, "a", queue=pool)
            eventually(lambda: len(lines_of(seen)) > number, SOON_S, "a task")  # noqa: B023
        lines = [[int(word) for word in line] for line in lines_of(seen)]
        assert [value for _, _, _, value, _ in lines] == [n // 10 * 10 for n in range(40)]
        sessions = {(process, session) for _, process, session, _, _ in lines}
        assert len(sessions) == len(dict(sessions)) <= (2 if pool == "prefork" else 1)
        # Each process fetches a value once and serves later reads from its cached copy.
        assert sum({process: hits for _, process, _, _, hits in lines}.values()) >= 32

        for _ in range(4):
            send(triple.url, compute, str(computed), queue=pool)
        eventually(lambda: lines_of(computed).count(["7"]) == 4, SOON_S, "all results")
        assert lines_of(computed).count(["computes"]) == 1

        assert worker.stop() == 0
        begun = time.monotonic()
        cache.put("a", 0)  # no cached copies or leases remain to wait for
        assert time.monotonic() - begun < SOON_S < LEASE_S


def test_caches_share_one_client_when_app_is_configured_later() -> None:
    app = Celery()
    cache = app_cache(app, "one", policy="lfu")
    assert cache is app_cache(app, "one", policy="lfu") is not app_cache(app, "two")
    app.conf.update(broker_url="raftmq://127.0.0.1:1//")
    assert cache.client is app_cache(app, "two").client
    with pytest.raises(ConfigError, match="policy is 'lru', but the cache was already created"):
        app_cache(app, "one").get("a")


def test_app_cache_rejects_invalid_options_and_other_brokers() -> None:
    app = Celery(broker="memory://")
    with pytest.raises(ConfigError, match="policy is 'random'"):
        app_cache(app, "one", policy="random")
    with pytest.raises(TypeError, match="polici"):
        app_cache(app, "one", polici="lfu")
    with pytest.raises(ConfigError, match="this needs a raftmq:// URL"):
        app_cache(app, "one").get("a")
