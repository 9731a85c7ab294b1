"""Tests that the violation for a hung process shows where and why it hangs."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from broker.client import Client
from tests.chaos import locker, run, stacks
from tests.chaos.cache import caller
from tests.chaos.cache import run as cache_run
from tests.chaos.log import now_ms
from tests.chaos.processes import Processes
from tests.chaos.resource import Resource
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("stacks"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


def test_hang_report_shows_stacks_and_holder_for_blocked_locker(
    cluster: Cluster, tmp_path: Path
) -> None:
    resource, end_ms = Resource(tmp_path / "resource"), now_ms() + HOUR_MS
    locks = [("", "kept")], [("", "permits")]

    def orders(name: str, log: str) -> locker.Orders:
        return locker.Orders(name, cluster.url, log, str(resource.path), 1, 1, *locks, 2, 0, end_ms)

    with ExitStack() as ends, Client(cluster.url) as client, client.lock("kept"):
        ends.callback(resource.close)
        lockers = Processes(tmp_path, locker.__name__, orders, 1, end_ms)
        ends.callback(lockers.kill)

        def waits_without_limit() -> bool:
            view = client.locks.show("kept")
            return view is not None and any(not each.deadline_ms for each in view.waiters)

        eventually(waits_without_limit, 60, "the locker waits")
        (pid,) = [each.pid for each in lockers.living()]
        (text,) = lockers.await_end(0.1, partial(run.holders_and_waiters, cluster))
        assert f"held by session {client.session}," in text
    print(text)
    assert text.startswith("liveness: locker1 is still running 0.1 s after the end")
    assert f"process {pid}, state " in text and "stopped" not in text
    assert " in _take\n" in text and " in _run_iteration\n" in text
    assert "Acquire of ('', 'kept', " in text
    assert "awaited (" in text and f"process {pid} on " in text
    assert not lockers.living()


def test_hang_report_shows_state_of_suspended_cache_client(
    cluster: Cluster, tmp_path: Path
) -> None:
    end_ms = now_ms() + HOUR_MS

    def orders(name: str, log: str) -> caller.Orders:
        return caller.Orders(name, cluster.url, log, 1, 1, 0.01, end_ms)

    callers = Processes(tmp_path, caller.__name__, orders, 1, end_ms)
    try:
        eventually(lambda: cache_run.copies(cluster), 60, "the caller has a copy")
        (process,) = callers.living()
        process.send_signal(signal.SIGSTOP)
        eventually(lambda: stacks._state(process.pid) == "T (stopped)", 60, "the caller stops")
        (text,) = callers.await_end(1.0, partial(cache_run.copies, cluster))
    finally:
        callers.kill()
    print(text)
    assert "state T (stopped)" in text
    assert "caller.py" in text and "client caller1: session " in text
    assert "the cluster reports:" in text and "did not respond" not in text
