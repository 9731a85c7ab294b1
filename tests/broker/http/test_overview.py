"""Tests that requests share one cluster status, filtered by each user's permissions."""

import asyncio
import json
import math
import threading
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from broker.actions.queues_as_text import queue_text
from broker.core.sessions.combined_status import GatheredStatus, NodeReport
from broker.errors import Unavailable
from broker.http import cached_response, overview
from broker.http.client_pool import ANONYMOUS_ADMIN, RequestUser, UserClient
from broker.http.message_groups import dead_letter_queues
from broker.http.overview import ClusterHandlers
from broker.wire.mutes import Mute
from broker.wire.status import BindingStatus, NodeStatus, Signs
from tests.broker.cli.samples import queue
from tests.broker.health.samples import HEALTHY, QUEUE


class FakeClient:
    """A fake client."""

    def __init__(self, asker: RequestUser = ANONYMOUS_ADMIN) -> None:
        self.asker = asker


class Nodes:
    """A fake engine that reports one more queue each time its status is gathered."""

    def __init__(self) -> None:
        self.looks = 0
        self.begun, self.go_on = threading.Event(), threading.Event()
        self.go_on.set()

    def gather(self, what: str, then: Any, only: object = None) -> None:
        self.looks += 1
        looks = self.looks
        self.begun.set()

        def read_status() -> NodeStatus:
            assert self.go_on.wait(10)
            return replace(HEALTHY, queues=[queue(f"q{n}", ready=0) for n in range(looks)])

        then(GatheredStatus(read_status, NodeReport()))


def count(pages: ClusterHandlers) -> int:
    return len(json.loads(pages.queues(cast(UserClient, FakeClient()))))


class ObservedLock:
    """A lock that counts the threads that have reached it."""

    def __init__(self):
        self.lock, self.arrivals = threading.Lock(), threading.Semaphore(0)

    def __enter__(self):
        self.arrivals.release()
        self.lock.acquire()

    def __exit__(self, *_):
        self.lock.release()


def test_concurrent_requests_share_one_fresh_status(monkeypatch) -> None:
    # A garbage collection can make any status expensive enough to be cached.
    monkeypatch.setattr(overview, "SNAPSHOT_CACHE_THRESHOLD_S", math.inf)

    async def main() -> None:
        nodes = Nodes()
        nodes.go_on.clear()
        pages = ClusterHandlers(nodes)
        pages._snapshots["status"]._asking = lock = ObservedLock()
        await pages.bind_loop()
        first = asyncio.create_task(asyncio.to_thread(count, pages))
        assert await asyncio.to_thread(nodes.begun.wait, 10)
        late = [asyncio.create_task(asyncio.to_thread(count, pages)) for _ in range(3)]
        for _ in (first, *late):
            assert await asyncio.to_thread(lock.arrivals.acquire, timeout=10)
        nodes.go_on.set()
        assert await first == 1
        assert set(await asyncio.gather(*late)) == {2}
        assert nodes.looks == 2

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.timing
def test_expensive_status_is_cached_until_invalidated(
    monkeypatch: Any,
) -> None:
    async def main() -> None:
        nodes = Nodes()
        pages = ClusterHandlers(nodes)
        await pages.bind_loop()
        monkeypatch.setattr(overview, "SNAPSHOT_CACHE_THRESHOLD_S", -1.0)
        monkeypatch.setattr(cached_response, "SHARE", 1e-9)
        began = time.monotonic()
        assert [await asyncio.to_thread(count, pages) for _ in range(5)] == [1] * 5
        assert time.monotonic() - began < cached_response.CACHE_TIME_MAX_S
        change = pages.invalidating(lambda: "done")
        assert change() == "done"
        assert await asyncio.to_thread(count, pages) == 2

    asyncio.run(main())


def test_overview_shows_only_permitted_vhosts() -> None:
    status = replace(
        HEALTHY,
        queues=[replace(QUEUE, vhost=vhost, parked=2) for vhost in ("/", "shop")],
        ignored_replication_factor=5,
        mutes=[Mute(check, "*", until_ms=1) for check in ("replication_factor", "clock_skew")],
    )

    class Told(Nodes):
        def gather(self, what: str, then: Any, only: object = None) -> None:
            signs = {"n1": Signs(disk_free=0.01, open_to_everybody="set a password")}
            then(GatheredStatus(lambda: status, NodeReport(signs=signs)))

    async def main() -> None:
        pages = ClusterHandlers(Told())
        await pages.bind_loop()

        def overview_for(grants: dict[str, int]) -> Any:
            client = cast(UserClient, FakeClient(RequestUser("ann", grants)))
            return json.loads(pages.overview(client))

        whole = await asyncio.to_thread(overview_for, {"*": 1})
        assert whole["sums"]["parked"] == 4
        assert len(whole["findings"]) == 3
        assert whole["hour"]["ready"] == []
        part = await asyncio.to_thread(overview_for, {"shop": 1})
        assert (part["sums"]["parked"], part["hour"]) == (2, None)
        assert [each["text"] for each in part["findings"]] == [
            "The cluster's nodes need attention: the health check RaftMQDiskFills has failed.",
            "There are 2 dead letters in queue 'shop/pay' of virtual host 'shop'.",
        ]
        assert [each["check"] for each in part["mutes"]] == ["replication_factor"]

    asyncio.run(main())


def test_dead_letter_queues_are_found_through_bindings() -> None:
    def bound(exchange: str, queue: str = "", destination: str = "") -> BindingStatus:
        return BindingStatus(
            vhost="/",
            exchange=exchange,
            routing_key="",
            queue=queue,
            destination=destination,
            arguments={},
        )

    def dies(**settings: str) -> Any:
        return replace(QUEUE, settings={k.replace("_", "-"): v for k, v in settings.items()})

    queues = [
        dies(dead_letter_exchange="", dead_letter_routing_key="dead"),
        dies(dead_letter_exchange="dlx"),
        dies(),
    ]
    bindings = [
        bound("dlx", "one"),
        bound("dlx", "", "more"),
        bound("more", "two"),
        bound("x", "no"),
    ]
    assert dead_letter_queues(queues, bindings) == {"dead", "one", "two"}


class RecordingNodes:
    """A fake engine that records its requests, and has no report of its queue's leader."""

    def __init__(self) -> None:
        self.requests: list[tuple[object, ...]] = []

    def gather(self, what: str, then: Any, only: tuple[str, str] | None = None) -> None:
        self.requests.append((what, only))
        uncounted = replace(QUEUE, vhost="/", name="q", is_partial=True, demand=None)
        status = replace(HEALTHY, queues=[uncounted])
        then(GatheredStatus(lambda: status, NodeReport(missing={"n2": True}), status.queues))

    def call(self, handler: Any, *arguments: str) -> Any:
        async def main() -> Any:
            pages, client = ClusterHandlers(self), FakeClient()
            client.address = SimpleNamespace(vhost="/")
            await pages.bind_loop()
            return await asyncio.to_thread(handler, pages, client, *arguments)

        return asyncio.run(main())


def test_session_list_gathers_no_queues() -> None:
    nodes = RecordingNodes()
    nodes.call(ClusterHandlers.sessions)
    assert nodes.requests == [("sessions", None)]


def test_route_of_one_queue_gathers_only_that_queue() -> None:
    nodes = RecordingNodes()
    nodes.call(ClusterHandlers.queue, "q")
    assert nodes.requests == [("queues", ("/", "q"))]


def test_missing_report_is_not_shown_as_empty_queue() -> None:
    nodes = RecordingNodes()
    assert json.loads(nodes.call(ClusterHandlers.overview))["missing_nodes"] == ["n2"]
    assert "did not report" in queue_text(nodes.call(ClusterHandlers.queue, "q"))
    with pytest.raises(Unavailable, match="did not report"):
        nodes.call(ClusterHandlers.load, "q")
