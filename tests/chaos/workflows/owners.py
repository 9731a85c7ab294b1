"""Watches and cancels each workflow by its ID, as the application that has sent it would."""

import asyncio
import time
from collections.abc import Callable
from threading import Event, Thread

import raftmq
from broker.errors import RaftMQError
from tests.chaos.workflows.deployment import Deployment
from tests.chaos.workflows.history import Cancel, Status, Watch
from tests.chaos.workflows.resends import Sender

CANCEL_ATTEMPTS = 5


class Owner:
    """The threads that fill in `watch` and `cancel`. The judge notices if one hangs."""

    def __init__(self, site: Deployment, sender: Sender) -> None:
        self._site, self._sender = site, sender
        self._job = raftmq.workflow(site.app, sender.id)
        self._runs, self._is_due = 0, Event()
        self.watch = Watch()
        self.cancel = None if sender.workflow.cancel_after is None else Cancel()
        _start(self._watch)
        if self.cancel:
            _start(self._cancel)
            self.count_runs(0)

    def count_runs(self, count: int) -> None:
        self._runs += count
        if self.cancel and self._runs >= self._sender.workflow.cancel_after:
            self._is_due.set()

    def status(self) -> Status:
        return _summarize(self._job.status())

    def _watch(self) -> None:
        async def watch() -> None:
            async for status in self._job.watch():
                self.watch.statuses.append(_summarize(status))

        try:
            if self._sender.workflow.number % 4:
                for status in self._job.watch():
                    self.watch.statuses.append(_summarize(status))
            else:
                asyncio.run(watch())
        except Exception as error:  # noqa: BLE001  the judge reports it
            self.watch.error = repr(error)
        self.watch.ended_at = time.monotonic()
        self._is_due.set()  # a workflow that has too few runs is canceled after its end

    def _cancel(self) -> None:
        self._is_due.wait()
        cancel = self.cancel
        cancel.asked_at = time.monotonic()
        while cancel.returned_at is None and len(cancel.errors) < CANCEL_ATTEMPTS:
            began = time.monotonic()
            try:
                self._job.cancel()
                cancel.returned_at = time.monotonic()
            except RaftMQError as error:
                cancel.errors.append((began, time.monotonic(), repr(error)))
        for id in self._sender.result_ids if self._site.options.results == "stored" else ():
            self._site.app.AsyncResult(id).get(propagate=False)
        cancel.has_result = True


def _start(function: Callable[[], None]) -> None:
    Thread(target=function, daemon=True).start()


def _summarize(status) -> Status:
    failures = tuple(each.task_id for each in status.failures)
    counts = status.done, status.total
    return Status(str(status.state), *counts, failures, tuple(status.gaps), time.monotonic())
