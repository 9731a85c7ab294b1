"""Delays a value until the open Django and SQLAlchemy transactions have been committed."""

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

from celery.exceptions import SoftTimeLimitExceeded

from kombu_transport.runtime.thread_state import django_connections

logger = logging.getLogger(__name__)

_RUN_HOOKS: Final = "run_and_clear_commit_hooks"


class CommitGate[T]:
    """Passes on the last value of each committed transaction, and drops rolled back values."""

    def __init__(self, accept: Callable[[T], None]) -> None:
        """`accept` is called after all other commit hooks, which its exception would cancel."""
        self._accept = accept
        self._committed: _Hook[T] | None = None
        self._offers = 0

    def offer(self, value: T) -> None:
        """Pass on a value now or, inside transactions, once all of them have committed."""
        connections, watcher = open_transactions(), _watcher()
        transactions = watcher.open_transactions() if watcher else {}
        self._offers += 1
        hook = _Hook(self, value, len(connections) + bool(transactions), self._offers)
        if not hook.commits_left:
            self._accept(value)
        if transactions:
            watcher.on_commit(hook, transactions)
        for connection in connections:
            connection.on_commit(hook)
            if getattr(getattr(connection, _RUN_HOOKS), "func", None) != self._run_hooks:
                inner = vars(connection).get(_RUN_HOOKS)
                vars(connection)[_RUN_HOOKS] = partial(self._run_hooks, connection, inner)

    def uncommitted(self) -> T | None:
        """Return the last value of an open transaction that has not been rolled back."""
        hooks = list(self._last_hooks())
        intact = [hook for hook in hooks if hooks.count(hook) == hook.commits_left]
        return max(intact, key=lambda hook: hook.number).value if intact else None

    def release(self) -> None:
        """Pass on the last value whose transactions have all committed, if there is one."""
        hook, self._committed = self._committed, None
        if hook is not None:
            self._accept(hook.value)

    def _last_hooks(self) -> Iterator[_Hook[T]]:
        for connection in open_transactions():
            for _, hook, *_ in reversed(connection.run_on_commit):
                if isinstance(hook, _Hook) and hook.gate is self:
                    yield hook
                    break
        if (watcher := _watcher()) and (hook := watcher.last_hook(self)):
            yield hook

    def _run_hooks(self, connection: Any, inner: object) -> None:
        if inner is None:
            del vars(connection)[_RUN_HOOKS]
        else:
            vars(connection)[_RUN_HOOKS] = inner
        try:
            connection.run_and_clear_commit_hooks()
        except BaseException:
            self._committed = None
            raise
        self.release()


@dataclass(slots=True, eq=False)
class _Hook[T]:
    gate: CommitGate[T]
    value: T
    commits_left: int  #: one for each Django connection, and one for all of SQLAlchemy
    number: int

    def __call__(self) -> None:
        self.commits_left -= 1
        if not self.commits_left:
            self.gate._committed = self


def open_transactions() -> list[Any]:
    """Return the connections in an `atomic` block, other than that of a Django `TestCase`."""
    return [
        connection
        for connection in django_connections()
        if not all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    ]


def watch_transactions(*, ignores_earlier: bool) -> AbstractContextManager[None]:
    """Return the context in which a `CommitGate` sees SQLAlchemy's transactions.

    `ignores_earlier` leaves out those that are open already, such as that of a test fixture.
    """
    support = _sqlalchemy_support()
    return support.watch(ignores_earlier=ignores_earlier) if support else nullcontext()


def _watcher() -> Any:
    return support.current.get() if (support := _sqlalchemy_support()) else None


@cache
def _sqlalchemy_support() -> Any:
    """Import SQLAlchemy if it is installed, because a task may import it only while it runs."""
    try:
        if find_spec("sqlalchemy") is None:
            return None
        return import_module("kombu_transport.runtime.sqlalchemy_transactions")
    except SoftTimeLimitExceeded:  # raised by a signal handler, and meant for the task
        raise
    except Exception as error:  # noqa: BLE001  the application may not use SQLAlchemy at all
        logger.warning("Checkpoints wait for transactions only with SQLAlchemy 2: %s", error)
        return None
