"""Tests for responses that are rendered off the event loop and shared between requests."""

import asyncio
import math
import threading
from types import SimpleNamespace

import msgspec
import pytest

from broker.http import access as web_shared
from broker.http import cached_response
from broker.http.cached_response import CachedResponse
from broker.http.metrics import measure, render_metrics
from broker.services.cache.metrics import CacheCounts
from broker.services.queues.metrics import QueueCounts
from tests.broker.http.fake_engine import View


def test_concurrent_requests_share_one_fresh_page(monkeypatch) -> None:
    # A garbage collection can make any page expensive enough to be cached.
    monkeypatch.setattr(cached_response, "RESPONSE_CACHE_THRESHOLD_S", math.inf)
    state, looks = 0, 0
    begun, go_on = threading.Event(), threading.Event()

    async def compute() -> int:
        nonlocal looks
        looks += 1
        return state

    def make(seen: int) -> bytes:
        begun.set()
        assert go_on.wait(10)  # set by the event loop, which proves it is not blocked
        return b"%d" % seen

    async def main() -> None:
        nonlocal state
        page = CachedResponse(compute, make)
        first = [asyncio.create_task(page.get()) for _ in range(50)]
        assert await asyncio.to_thread(begun.wait, 10)
        state = 1
        first[0].cancel()
        late = [asyncio.create_task(page.get()) for _ in range(50)]
        await asyncio.sleep(0)
        go_on.set()
        assert set(await asyncio.gather(*first[1:])) == {b"0"}
        assert set(await asyncio.gather(*late)) == {b"1"}
        assert looks == 2

    asyncio.run(main())


def test_expensive_page_rendering_is_throttled(monkeypatch) -> None:
    monkeypatch.setattr(cached_response, "RESPONSE_CACHE_THRESHOLD_S", math.inf)

    async def main() -> None:
        page = CachedResponse(lambda: asyncio.sleep(0), lambda _: b"")
        await page.get()
        page._rests_until += 0.2
        ends = page._rests_until
        await page.get()
        assert web_shared.time.monotonic() >= ends

    asyncio.run(main())


def test_other_work_during_snapshot_does_not_delay_next_page(monkeypatch) -> None:
    cpu_s = 0.0
    clocks = SimpleNamespace(thread_time=lambda: cpu_s, monotonic=lambda: 0.0)
    monkeypatch.setattr(cached_response, "time", clocks)

    async def look_on_busy_node() -> None:
        nonlocal cpu_s
        await asyncio.sleep(0)
        cpu_s += 3  # clients are served between the steps

    def make(_: None) -> bytes:
        nonlocal cpu_s
        cpu_s += 0.25
        return b""

    page = CachedResponse(look_on_busy_node, make)
    asyncio.run(page.get())
    assert page._rests_until == 2


def test_expensive_page_is_cached_temporarily(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cached_response, "RESPONSE_CACHE_THRESHOLD_S", -1.0)
    monkeypatch.setattr(cached_response, "SHARE", 1e-9)
    monkeypatch.setattr(cached_response, "CACHE_TIME_MAX_S", 60.0)
    looks = 0

    async def compute() -> int:
        nonlocal looks
        looks += 1
        return looks

    async def main() -> None:
        page = CachedResponse(compute, lambda seen: b"%d" % seen)
        assert [await page.get() for _ in range(5)] == [b"1"] * 5
        page._snapshot_at -= cached_response.CACHE_TIME_MAX_S
        assert await page.get() == b"2"

    asyncio.run(main())


def test_metrics_rendering_uses_snapshot_and_pauses_for_large_output() -> None:
    view, rests = View(), 0
    view.counters.of(QueueCounts).published = 5
    measurement = measure(view.counters, lambda: view.shown)
    view.counters.of(QueueCounts).published = 6
    view.counters.of(CacheCounts).add_client_counts({"hits": 3})

    def rest() -> None:
        nonlocal rests
        rests += 1

    text = render_metrics(measurement, rest).decode()
    assert "\nraftmq_published_total 5.0\n" in text
    assert "\nraftmq_cache_hits_total 0.0\n" in text
    assert rests == 0  # too few samples to need a pause
    view.shown = msgspec.structs.replace(view.shown, queues=view.shown.queues * 100)
    render_metrics(measure(view.counters, lambda: view.shown), rest)
    assert rests > 0
