"""Delays a value until the Django transactions of the current thread have been committed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, TypeVar, cast

from kombu_transport.runtime.thread_state import django_connections

T = TypeVar("T")

_RUN_HOOKS: Final = "run_and_clear_commit_hooks"


class CommitGate(Generic[T]):
    """Passes on the last value of each committed transaction, and drops rolled back values."""

    def __init__(self, accept: Callable[[T], None]) -> None:
        """`accept` is called after all other commit hooks, which its exception would cancel."""
        self._accept = accept
        self._committed: _Hook[T] | None = None

    def offer(self, value: T) -> None:
        """Pass on a value now or, inside `atomic` blocks, once all of them have committed."""
        if not (connections := open_transactions()):
            self._accept(value)
        hook = _Hook(self, value, len(connections))
        for connection in connections:
            connection.on_commit(hook)
            if getattr(getattr(connection, _RUN_HOOKS), "func", None) != self._run_hooks:
                inner = vars(connection).get(_RUN_HOOKS)
                vars(connection)[_RUN_HOOKS] = partial(self._run_hooks, connection, inner)

    def uncommitted(self) -> T | None:
        """Return the last value of an open transaction that has not been rolled back."""
        for connection in open_transactions():
            for _, hook, *_ in reversed(connection.run_on_commit):
                if isinstance(hook, _Hook) and hook.gate is self:
                    return cast(T, hook.value)
        return None

    def _run_hooks(self, connection: Any, inner: object) -> None:
        if inner is None:
            del vars(connection)[_RUN_HOOKS]
        else:
            vars(connection)[_RUN_HOOKS] = inner
        try:
            connection.run_and_clear_commit_hooks()
        finally:
            hook, self._committed = self._committed, None
        if hook is not None:
            self._accept(hook.value)


@dataclass(slots=True)
class _Hook(Generic[T]):
    gate: CommitGate[T]
    value: T
    commits_left: int

    def __call__(self) -> None:
        self.commits_left -= 1
        if not self.commits_left:
            self.gate._committed = self


def open_transactions() -> list[Any]:
    """Return the connections in an `atomic` block, other than that of a Django `TestCase`."""
    return [
        connection
        for connection in django_connections()
        if not all(block._from_testcase for block in connection.atomic_blocks)
    ]
