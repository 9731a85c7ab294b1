"""A steady Celery load that checks at its end that no call failed and nothing was lost."""

import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from celery import Celery

from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import READY_S, eventually

APPLICATION = "tests.support.results_app"
PACE_S = 0.05
BACKLOG = 100
"""Number of tasks that stay queued until the load ends."""
BACKLOG_MARK = b"queued-throughout"
"""Occurs in the stored form of one of those tasks."""


class Load:
    """Calls a task with 0, 1, 2, ..., which records the number and returns it."""

    def __init__(self, app: Celery, runs: Path) -> None:
        self._app, self._runs = app, runs
        self._task = app.signature(f"{APPLICATION}.begin", [str(runs)])
        self._ids: list[str] = []
        self._calling: Future[None] = Future()

    def queue_backlog(self) -> None:
        for number in range(BACKLOG):
            headers = {"mark": BACKLOG_MARK.decode()} if number == 0 else {}
            sent = self._task.apply_async((), {"number": number}, queue="backlog", headers=headers)
            self._ids.append(sent.id)

    @contextmanager
    def calling(self) -> Iterator[None]:
        stopped = threading.Event()

        def call() -> None:
            while not stopped.wait(PACE_S):
                self._ids.append(self._task.delay(number=len(self._ids)).id)

        with ThreadPoolExecutor(1) as pool:
            self._calling = pool.submit(call)
            try:
                yield
            finally:
                stopped.set()
                self._calling.result()

    def wait_more(self, count: int = 10) -> None:
        """Wait until `count` more tasks have been called and run."""
        last = len(self._ids) + count
        eventually(lambda: self._calling.done() or last in self._ran(), READY_S, f"task {last}")
        assert not self._calling.done(), self._calling.exception()

    def assert_complete(self) -> None:
        numbers = list(range(len(self._ids)))
        assert [self._app.AsyncResult(id).get(READY_S) for id in self._ids] == numbers
        assert sorted(self._ran()) == numbers

    def _ran(self) -> list[int]:
        return [int(line[0]) for line in lines_of(self._runs)]


@contextmanager
def celery_load(url: str, folder: Path) -> Iterator[Load]:
    """Call and run tasks during the block, and then check that each ran once and has a result."""
    with (
        Worker(url, folder, pool="solo", application=APPLICATION),
        Celery(broker=url, backend=url, set_as_current=False) as app,
    ):
        load = Load(app, folder / "runs")
        load.queue_backlog()
        with load.calling():
            load.wait_more()
            yield load
            load.wait_more()
        app.control.add_consumer("backlog")
        load.assert_complete()
