"""A cache that lets a task wait through an outage, as the task does when it sends another."""

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from broker.client import Cache
from broker.client.aio import ASYNC_WAITS
from broker.client.cache.calls import WAIT
from broker.client.cache.copies import CachedData, WriteRequest
from broker.client.cache.plans import Plan
from broker.client.session.awaiting import run
from broker.errors import ClientClosed, LockTimeout, Unavailable
from broker.protocol import DeleteCached, PutCached, TouchCached
from kombu_transport.config.options import SILENCE_GRACE_S
from kombu_transport.reconnection import wait_until_stopping, waiting_until_stopping
from kombu_transport.runtime.task_threads import acts_for_task

STOPPING_S: Final = SILENCE_GRACE_S
"""Time after which a call gives up if the worker is shutting down."""


class WaitingCache(Cache):
    """Only a call that a task makes without a `timeout` waits longer than in any other cache."""

    async def read_entries(
        self, keys: Iterable[str], timeout: float | None
    ) -> dict[str, CachedData]:
        if not self._outlasts_outages(timeout):
            return await super().read_entries(keys, timeout)
        names = keys if isinstance(keys, str | bytes) else tuple(keys)
        read = super().read_entries
        return _repeat(lambda: run(read(names, None)), lambda: True)

    def run[T](self, plan: Plan[T], timeout: float | None) -> T:
        if (edited := self.try_local_edit(plan)) is not None:
            return plan.answer((edited.answer,))
        if not self._outlasts_outages(timeout):
            return run(self.execute_plan(plan, timeout))
        is_sent = False

        def write() -> T:
            nonlocal is_sent
            is_sent = False
            with waiting_until_stopping(STOPPING_S):
                self._wait_for_service()
                is_sent = True
                return run(self.execute_plan(plan, None))

        return _repeat(write, lambda: not is_sent or self._is_idempotent(plan))

    async def read_or_compute(
        self,
        locks: Any,
        key: str,
        function: Callable[[], Any],
        ttl: float = 0.0,
        *,
        wait: float | None = WAIT,
        timeout: float | None = None,
    ) -> Any:
        call = partial(super().read_or_compute, locks, key, ttl=ttl, wait=wait, timeout=timeout)
        if not self._outlasts_outages(timeout):
            return await call(function)
        has_started, computed = False, []

        def compute() -> Any:
            nonlocal has_started
            has_started = True
            computed.append(function())
            return computed[0]

        def attempt() -> Any:
            try:
                return run(call(compute))
            except Unavailable:
                if computed:  # it is correct even though it could not be stored
                    return self.plans.as_stored(computed[0])
                raise
            except LockTimeout as error:
                if has_started or self.client.is_linked:
                    raise
                raise Unavailable(str(error)) from error

        return _repeat(attempt, lambda: not has_started)

    def _outlasts_outages(self, timeout: float | None) -> bool:
        """The waiting blocks its thread, so an `AsyncCache`, which copies this object, has none."""
        return timeout is None and self.waits is not ASYNC_WAITS and acts_for_task()

    def _wait_for_service(self) -> None:
        """Hold a write back during an outage, so that its outcome stays certain."""
        if not (io := self.client.io_thread()).core.in_service:
            io.wait_until_sent()

    def _is_idempotent(self, plan: Plan[Any]) -> bool:
        return self._table is not None and all(
            isinstance(each, WriteRequest) and _is_unconditional(each.operation)
            for each in plan.asks(self._table)
        )


def _is_unconditional(operation: object) -> bool:
    if isinstance(operation, PutCached):
        return operation.expected < 0
    return isinstance(operation, DeleteCached | TouchCached)


def _repeat[T](attempt: Callable[[], T], is_safe: Callable[[], bool]) -> T:
    """Repeat an attempt that finds the cluster unavailable, for as long as that `is_safe`."""
    began = time.monotonic()
    while True:
        try:
            return attempt()
        except Unavailable as error:
            pause_s = wait_until_stopping(began, STOPPING_S)
            if not pause_s or isinstance(error, ClientClosed) or not is_safe():
                raise
            time.sleep(pause_s)
