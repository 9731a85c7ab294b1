"""The handle with which an application follows and cancels a workflow by its ID."""

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol
from uuid import UUID
from weakref import WeakValueDictionary

from celery import Celery, states
from celery.exceptions import TaskRevokedError
from celery.result import AsyncResult, EagerResult, GroupResult

import kombu_transport.require_broker  # noqa: F401
from broker.client.session.checks import check_text
from broker.errors import InvalidArgument
from broker.system.native_threads import after_fork
from broker.tasks.cancel import TIMEOUT_S, cancel_workflow
from broker.tasks.watch.updates import WorkflowUpdates
from broker.tasks.watch.watcher import Watcher
from broker.tasks.workflow.status import read_status
from broker.tasks.workflow.status_views import WorkflowStatus
from broker.wire.cancellations import CANCELED_TEXT, Cancellation
from broker.wire.task_ends import RESULT_KEY
from kombu_transport.app.task_state import stored_result
from kombu_transport.results.awaiting import in_thread
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.runtime.client import address_of_app, borrow_client, link_of_app
from kombu_transport.runtime.tenants import in_callers_schema
from kombu_transport.runtime.thread_state import renewed_connections
lazy from kombu_transport.worker.outcome.unsent_steps import abilities_of

logger = logging.getLogger(__name__)

BACKEND_PAUSE_S: Final = 10.0
"""Time for which `watch()` does without a result backend that has raised an error."""


class _Result(Protocol):
    """Matches Celery's result objects, with or without celery-types."""

    @property
    def id(self) -> str | None: ...

    def successful(self) -> object: ...


type WorkflowId = str | UUID | _Result


def workflow(app: Any, id: WorkflowId) -> Workflow:
    """Return a handle for the task or group with an ID, and for every task that leads to it.

    This makes no request. In a coroutine, use `raftmq.aio.workflow` instead.

    Args:
        app: The Celery application.
        id: The result that `delay()` has returned, or its `id`.

    Raises:
        InvalidArgument: `app` is not an application, or `id` is blank or of another type.
    """
    return Workflow(app, id)


class Workflow:
    """A chain, group, chord or single task. The methods raise the same errors as `task_state`."""

    def __init__(self, app: Any, id: WorkflowId) -> None:
        if not isinstance(app, Celery):
            raise InvalidArgument(f"app must be a Celery application, not {type(app).__name__}")
        self._app = app
        self.id: str = _checked_id(id)

    def __repr__(self) -> str:
        return f"<Workflow: {self.id}>"

    def status(self) -> WorkflowStatus:
        """Return the workflow's state and progress. For an ID that is not found, it is unknown."""
        with borrow_client(self._app) as client:
            return read_status(client, self.id, partial(stored_result, self._app))

    def watch(self) -> WorkflowUpdates:
        """Return an iterator of the status and its changes, for `for` or `async for`.

        `done` never decreases, and the loop ends with the workflow. It continues through an
        outage, which the status notes in `gaps`.

        Raises:
            ConfigError: The application's broker is not RaftMQ.
            NotFound: From the loop, if the state has remained unknown for a minute.
            AccessRefused: From the loop, if the user lacks the `app` role.
            ResourceExhausted: From the loop, if 50,000 other workflows are being watched.
        """
        if self._app not in _watchers:
            address_of_app(self._app)
        return WorkflowUpdates(self.id, partial(_watcher_of, self._app))

    def cancel(self, *, timeout: float = TIMEOUT_S) -> Cancellation:
        """Cancel the workflow. Once this returns, no further step starts, and no errback runs.

        Running steps finish, and can check `is_cancelled()`. Unless the workflow has ended, the ID
        stays canceled for seven days, even if it is not found yet or the call raises
        `CancellationUnconfirmed`.

        Args:
            timeout: Seconds to wait for the workers to confirm the cancellation.

        Raises:
            CancellationUnconfirmed: Some workers may still start steps. It is safe to call again.
        """
        with borrow_client(self._app) as client:
            return cancel_workflow(
                client,
                self.id,
                timeout=timeout,
                read_result=partial(stored_result, self._app),
                revoke_result=partial(_revoke_result, self._app),
            )


class AsyncWorkflow:
    """A `Workflow` whose methods do not block the event loop."""

    def __init__(self, app: Any, id: WorkflowId) -> None:
        self._workflow = Workflow(app, id)
        self.id: str = self._workflow.id

    def __repr__(self) -> str:
        return f"<AsyncWorkflow: {self.id}>"

    async def status(self) -> WorkflowStatus:
        """See `Workflow.status`."""
        call: Callable[[], WorkflowStatus] = await in_callers_schema(self._workflow.status)
        return await in_thread(call, "status")

    def watch(self) -> WorkflowUpdates:
        """See `Workflow.watch`."""
        return self._workflow.watch()

    async def cancel(self, *, timeout: float = TIMEOUT_S) -> Cancellation:
        """See `Workflow.cancel`. If this call is canceled, the workflow may still be."""
        cancel = partial(self._workflow.cancel, timeout=timeout)
        call: Callable[[], Cancellation] = await in_callers_schema(cancel)
        return await in_thread(call, "cancel")  # it can wait for long, so it has its own pool


def _checked_id(given: object) -> str:
    if isinstance(given, EagerResult):
        raise InvalidArgument("this task ran eagerly, so the broker has no workflow for it")
    id = given.id if isinstance(given, AsyncResult | GroupResult) else given
    if not isinstance(id, str | UUID):
        raise InvalidArgument(
            f"id must be the result that delay() has returned, or its id, not {type(id).__name__}"
        )
    check_text("id", text := str(id))
    if not text.strip():
        raise InvalidArgument("id must not be blank")
    return text


def _revoke_result(app: Any, task_id: str) -> None:
    if not abilities_of(app.backend).is_readable:
        return
    if (meta := stored_result(app, task_id)) is None or meta["status"] not in states.READY_STATES:
        app.backend.store_result(task_id, TaskRevokedError(CANCELED_TEXT), states.REVOKED)


class _OptionalResults:
    """Reads results for a watcher, which needs them only for the progress of running steps."""

    def __init__(self, app: Any) -> None:
        self._app, self._paused_until = app, 0.0

    def __call__(self, task_id: str) -> Any:
        if time.monotonic() < self._paused_until:
            return None
        try:
            with renewed_connections(reuse=True):
                return stored_result(self._app, task_id)
        except Exception as error:  # noqa: BLE001  from any backend
            logger.warning("watch() cannot read the result backend: %r", error)
            self._paused_until = time.monotonic() + BACKEND_PAUSE_S
            return None


_watchers: Final[WeakValueDictionary[Any, Watcher]] = WeakValueDictionary()
"""By application. Threads that race to add one each keep their own, which is harmless."""


def _watcher_of(app: Any) -> Watcher:
    watcher = _watchers.get(app)
    if watcher is None or watcher.is_closed:
        results = None if _has_plain_results(app) else _OptionalResults(app)
        watcher = _watchers[app] = Watcher(link_of_app(app, "spare").client, results)
    return watcher


def _has_plain_results(app: Any) -> bool:
    """Return whether the watcher can read the results itself, which it does in batches."""
    backend = app.backend
    return (
        isinstance(backend, RaftMQBackend)
        and backend.link.address == address_of_app(app)
        and (backend.serializer, backend.get_key_for_task("id")) == ("json", f"{RESULT_KEY}id")
        and not backend.compression
    )


def _close_after_fork() -> None:
    for watcher in _watchers.values():
        watcher.is_closed = True


after_fork(_close_after_fork)
