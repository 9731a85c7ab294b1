"""Tracks the SQLAlchemy transactions of a resumable task, and calls hooks once they have committed.

Public events report transactions and statements. None of them follows the commit of a
`Connection`, and an exception from a session's event would cancel its other listeners, so the
methods that commit are wrapped. Outside of `watch`, listeners and wrappers do nothing.
"""

from __future__ import annotations

import inspect
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from itertools import islice
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary, ref

from sqlalchemy import Connection, Engine, RootTransaction, event, orm
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from kombu_transport.patching import Patch, install
from kombu_transport.runtime.sql_reads import is_known_read

_AUTOBEGIN: Final = ("_autobegin", "_connection_for_bind")
"""The methods from which SQLAlchemy itself calls `Connection.begin`."""


class Hook(Protocol):
    @property
    def gate(self) -> Any:
        """The hook's owner. Of its hooks that wait for the same transactions, the last counts."""

    def __call__(self) -> None: ...


@dataclass(slots=True)
class _Waiter:
    hook: Hook
    transactions: dict[Connection | Session, Any]
    """The innermost transaction or savepoint that each connection or session has yet to commit."""


class Watcher:
    """The transactions of one task, and of the tasks that it calls directly."""

    def __init__(self, *, ignores_earlier: bool) -> None:
        self._ignores_earlier = ignores_earlier
        self._sessions: WeakSet[Session] = WeakSet()
        self._connections: WeakSet[Connection] = WeakSet()
        #: those whose current transaction is explicit, or may have written
        self._deferring: WeakSet[Connection | Session] = WeakSet()
        #: the session that uses an ignored connection, and whose commit stands in for a real one
        self._joined: WeakKeyDictionary[Connection, ref[Session]] = WeakKeyDictionary()
        self._waiters: list[_Waiter] = []

    def open_transactions(self) -> dict[Connection | Session, Any]:
        """Return the transactions whose rollback could undo work."""
        owners: list[Connection | Session] = [*self._connections, *self._sessions]
        return {
            owner: transaction
            for owner in owners
            if (transaction := _innermost(owner)) is not None
            and (owner in self._deferring or owner.in_nested_transaction() or _has_changes(owner))
        }

    def on_commit(self, hook: Hook, transactions: dict[Connection | Session, Any]) -> None:
        self._waiters.append(_Waiter(hook, transactions))
        self._prune()

    def last_hook(self, gate: object) -> Hook | None:
        self._prune()
        return next((each.hook for each in self._waiters[::-1] if each.hook.gate is gate), None)

    def _prune(self) -> None:
        """Drop the hooks that were rolled back or superseded."""
        latest = {}
        for each in self._waiters:
            if all(transaction.is_active for transaction in each.transactions.values()):
                key = (each.hook.gate, frozenset(each.transactions.values()))
                latest[key] = each
        kept = set(map(id, latest.values()))
        self._waiters = [each for each in self._waiters if id(each) in kept]

    def _note_commit(self, transaction: Any) -> None:
        if isinstance(transaction, SessionTransaction):
            owner, is_root = transaction.session, transaction.parent is None
        else:
            owner, is_root = transaction.connection, isinstance(transaction, RootTransaction)
        for each in self._waiters:
            if is_root:  # this commit includes any savepoints that were still open
                each.transactions.pop(owner, None)
            elif each.transactions.get(owner) is transaction:
                each.transactions[owner] = _innermost(owner) or transaction

    def _call_hooks(self) -> None:
        due = [each.hook for each in self._waiters if not each.transactions]
        self._waiters = [each for each in self._waiters if each.transactions]
        for hook in due:
            hook()
        for hook in due:
            hook.gate.release()

    # --- events ---------------------------------------------------------------------------

    def _on_connection_begin(self, connection: Connection, *_: object) -> None:
        self._connections.add(connection)
        callers = islice(traceback.walk_stack(inspect.currentframe()), 10)
        self._reset(connection, any(frame.f_code.co_name in _AUTOBEGIN for frame, _ in callers))

    def _on_session_begin(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            self._sessions.add(session)
            self._reset(session, transaction.origin is SessionTransactionOrigin.AUTOBEGIN)

    def _reset(self, owner: Connection | Session, is_implicit: bool) -> None:
        (self._deferring.discard if is_implicit else self._deferring.add)(owner)

    def _on_join(self, session: Session, _: object, connection: Connection) -> None:
        if connection not in self._connections:
            self._joined[connection] = ref(session)

    def _on_attach(self, session: Session, _: object) -> None:
        if not self._ignores_earlier:
            self._sessions.add(session)

    def _on_statement(self, connection: Connection, _: object, statement: str, *__: object) -> None:
        if connection not in self._connections and not self._ignores_earlier:
            self._connections.add(connection)  # an earlier task has left its transaction open
            self._sessions.update(_sessions_using(connection))
        if connection in self._deferring or _is_autocommit(connection) or is_known_read(statement):
            return
        if connection in self._connections:
            self._deferring.add(connection)
        elif (joined := self._joined.get(connection)) and (session := joined()) is not None:
            self._deferring.add(session)


def _innermost(owner: Connection | Session) -> Any:
    return owner.get_nested_transaction() or owner.get_transaction()


def _has_changes(owner: Connection | Session) -> bool:
    return isinstance(owner, Session) and bool(
        owner.new or owner.deleted or any(map(owner.is_modified, owner.dirty))
    )


def _is_autocommit(connection: Connection) -> bool:
    return bool(getattr(connection, "_is_autocommit_isolation", bool)()) or (
        getattr(connection.connection.dbapi_connection, "autocommit", None) is True
    )


def _sessions_using(connection: Connection) -> Iterator[Session]:
    sessions: Any = getattr(orm.session, "_sessions", WeakValueDictionary())
    for reference in sessions.valuerefs():  # a copy, because other threads add sessions
        session = reference()
        if session and connection in getattr(session.get_transaction(), "_connections", ()):
            yield session


current: Final[ContextVar[Watcher | None]] = ContextVar("raftmq_sqlalchemy", default=None)
_is_committing: Final = ContextVar("raftmq_sqlalchemy_commit", default=False)


@contextmanager
def watch(*, ignores_earlier: bool) -> Iterator[None]:
    """Track the transactions of this context, unless they are tracked already."""
    _install()
    token = current.set(current.get() or Watcher(ignores_earlier=ignores_earlier))
    try:
        yield
    finally:
        current.reset(token)


def calling_hooks_after(method: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `commit` or `__exit__`. Hooks can raise, so they wait for the outermost such call."""

    @wraps(method)
    def call_and_notify(transaction: Any, /, *args: Any, **options: Any) -> Any:
        if (watcher := current.get()) is None:
            return method(transaction, *args, **options)
        if is_outermost := not _is_committing.get():
            watcher._prune()  # a rolled back savepoint must not pass as part of this commit
        token = _is_committing.set(True)
        try:
            result = method(transaction, *args, **options)
        finally:
            _is_committing.reset(token)
        if method.__name__ == "commit":
            watcher._note_commit(transaction)
        if is_outermost:
            watcher._call_hooks()
        return result

    return call_and_notify


SQLALCHEMY_PATCHES: Final = tuple(
    Patch(
        f"sqlalchemy.{owner}.{method}",
        calling_hooks_after,
        "A checkpoint inside a transaction takes effect only after the commit has succeeded.",
    )
    for owner in ("engine:Transaction", "orm:SessionTransaction")
    for method in ("commit", "__exit__")
)
"""Installed when a process first runs a resumable task."""

_EVENTS: Final = (
    (Engine, "begin", "_on_connection_begin"),
    (Engine, "begin_twophase", "_on_connection_begin"),
    (Engine, "before_cursor_execute", "_on_statement"),
    (Session, "after_transaction_create", "_on_session_begin"),
    (Session, "after_begin", "_on_join"),
    (Session, "after_attach", "_on_attach"),
)


def _listener(method: str) -> Callable[..., None]:
    def notify(*args: Any) -> None:
        if (watcher := current.get()) is not None:
            getattr(watcher, method)(*args)

    return notify


class _Installation:
    lock = threading.Lock()
    is_done = False


def _install() -> None:
    if _Installation.is_done:
        return
    with _Installation.lock:
        if not _Installation.is_done:
            install(SQLALCHEMY_PATCHES)
            for target, name, method in _EVENTS:
                event.listen(target, name, _listener(method))
            _Installation.is_done = True
