"""Tests that several `celery beat` processes send each run exactly once despite failures."""

import itertools
import signal
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from tests.kombu_transport.beat.beat_app import LINES
from tests.kombu_transport.beat.beat_process import BeatProcess
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SOON_S = 40.0
TTL_S = 1.5
STEP_S = 0.5
SCHEDULE: dict[str, Any] = {"often": {"task": "note", "schedule": STEP_S, "args": ["often"]}}


@contextmanager
def running_schedulers(
    cluster: Cluster, folder: Path, count: int, **beat: Any
) -> Iterator[tuple[list[BeatProcess], str]]:
    """Start `count` schedulers and a worker, and yield the schedulers and the queue name."""
    queue = f"beat-{uuid.uuid4().hex}"
    beat.setdefault("ttl", TTL_S)
    started: list[BeatProcess] = []
    with Worker(
        cluster.url,
        folder,
        name="beaten",
        concurrency=1,  # keeps the lines in send order, so a gap is never temporary
        pool="threads",
        queue=queue,
        application="tests.kombu_transport.beat.beat_app",
        environment={LINES: str(folder / "lines")},
    ) as worker:
        worker.wait_ready()
        try:
            started += [
                BeatProcess(cluster.url, folder, f"b{number}", queue, SCHEDULE, **beat)
                for number in range(count)
            ]
            yield started, queue
        finally:
            for one in started:
                one.end()


def fired(folder: Path, entry: str = "often") -> Counter[datetime]:
    """Count the tasks sent for each due time. A redelivered task counts once."""
    tasks = {(due, id) for name, due, id in lines_of(folder / "lines") if name == entry}
    return Counter(datetime.fromisoformat(due) for due, _ in tasks)


def exactly_once(times: Counter[datetime], step_s: float = STEP_S) -> None:
    """Assert that each due time between the first and the last was sent exactly once."""
    assert [time for time, count in times.items() if count > 1] == []
    first, last = min(times), max(times)
    step = timedelta(seconds=step_s)
    wanted = {first + n * step for n in range((last - first) // step + 1)}
    assert sorted(wanted - set(times)) == []
    assert sorted(set(times) - wanted) == []


def wait_for_more_runs(folder: Path, more: int = 4) -> None:
    """Wait until `more` additional periodic tasks have run."""
    seen = len(fired(folder))
    eventually(lambda: len(fired(folder)) >= seen + more, SOON_S, "more periodic tasks")


def active(beats: list[BeatProcess], cluster: Cluster, queue: str) -> BeatProcess:
    """Return the process that holds the scheduler lock."""

    def find() -> BeatProcess | None:
        with Client(cluster.url) as client:
            view = client.locks.show(queue, "celery-beat")
        pids = {one.note.rpartition(":")[2] for one in view.holders} if view is not None else ()
        return next((one for one in beats if str(one.process.pid) in pids), None)

    found = eventually(find, SOON_S, "an active scheduler")
    assert found is not None
    return found


def test_each_run_is_sent_once_despite_killed_and_suspended_schedulers(
    triple: Cluster, tmp_path: Path
) -> None:
    with running_schedulers(triple, tmp_path, 3) as (beats, queue):
        eventually(lambda: len(fired(tmp_path)) > 3, SOON_S, "periodic tasks")
        for turn in range(4):
            leader = active(beats, triple, queue)
            if turn % 3 == 0:
                leader.kill()
                wait_for_more_runs(tmp_path)
                leader.start()
            elif turn % 3 == 1:
                leader.signal(signal.SIGSTOP)
                wait_for_more_runs(tmp_path)  # a standby takes over when the lease expires
                eventually(  # those runs may have come from the worker's backlog
                    lambda old=leader: active(beats, triple, queue) is not old, SOON_S, "another"
                )
                leader.signal(signal.SIGCONT)
            else:
                # Suspend it for about one lease period, so it may or may not lose the lock.
                leader.signal(signal.SIGSTOP)
                time.sleep(TTL_S)
                leader.signal(signal.SIGCONT)
            wait_for_more_runs(tmp_path)
        last = active(beats, triple, queue)
        began = time.monotonic()
        assert last.stop() == 0
        wait_for_more_runs(tmp_path, 2)
        # It released the lock on shutdown, so the standby didn't wait for the lease to expire.
        assert time.monotonic() - began < SOON_S
        exactly_once(fired(tmp_path))
        assert sum(one.elections_won() for one in beats) >= 3


def test_restart_catches_up_only_within_catch_up_window(triple: Cluster, tmp_path: Path) -> None:
    catch_up, step = timedelta(seconds=1.5), timedelta(seconds=STEP_S)
    seen_at: dict[datetime, datetime] = {}

    def poll() -> set[datetime]:
        times = set(fired(tmp_path))
        for due in times:
            seen_at.setdefault(due, datetime.now(UTC))
        return times

    with running_schedulers(triple, tmp_path, 1, catch_up=catch_up.total_seconds()) as ([beat], _):
        eventually(lambda: len(poll()) > 3, SOON_S, "periodic tasks")
        beat.kill()
        time.sleep(4)
        before = poll()
        beat.start()
        eventually(lambda: len(poll()) >= len(before) + 10, SOON_S, "more periodic tasks")
        assert max(fired(tmp_path).values()) == 1
        assert min(set(seen_at) - before) - max(before) > catch_up
        for earlier, later in itertools.pairwise(sorted(seen_at)):
            # Due times stay aligned with the interval across the downtime.
            assert (later - earlier) % step == timedelta()
            # A slow publish can also push due times out of the window, especially in catch-up.
            assert later - earlier == step or seen_at[later] - (later - step) >= catch_up


@pytest.mark.smoke
def test_each_run_is_sent_once_despite_node_failure(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.wait_ready()
        with running_schedulers(cluster, tmp_path, 2) as (_, queue):
            eventually(lambda: len(fired(tmp_path)) > 3, SOON_S, "periodic tasks")
            node = cluster.leader_of_queue(queue)
            cluster.kill(node)
            wait_for_more_runs(tmp_path)
            cluster.restart(node)
            cluster.wait_ready()
            wait_for_more_runs(tmp_path)
            exactly_once(fired(tmp_path))
