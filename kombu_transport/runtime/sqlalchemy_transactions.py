"""Tracks the SQLAlchemy transactions of a resumable task, and calls hooks once they have committed.

Tracking must change nothing in the application, so it reads only state that is already in memory,
and treats state that it cannot read as a write.

It wraps methods instead of listening to events. Adding a listener fails any thread that is
dispatching that event, and no event follows the commit of a `Connection`. Outside of `watch`, the
wrappers do nothing.
"""

import inspect
import logging
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial, wraps
from itertools import islice
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary, ref

from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import Connection, RootTransaction, orm
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.base import PASSIVE_NO_RESULT

from kombu_transport.patching import Patch, install
from kombu_transport.runtime.sql_reads import is_known_read

logger = logging.getLogger(__name__)

_AUTOBEGIN: Final = ("_autobegin", "_connection_for_bind")
"""The methods from which SQLAlchemy itself calls `Connection.begin`."""
_LOCAL_AUTOCOMMIT: Final = frozenset(
    {"pysqlite", "psycopg", "psycopg2", "psycopg2cffi", "asyncpg", "mariadbconnector"}
    | {"pyodbc", "aioodbc", "mssqlpython", "oracledb", "cx_oracle"}
)
"""The drivers whose `autocommit` property is known not to query the server."""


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
        #: not a `WeakSet`, which cannot be copied while a thread with this context adds to it
        self._owners: WeakKeyDictionary[Connection | Session, None] = WeakKeyDictionary()
        #: those whose current transaction is explicit, or may have written
        self._deferring: WeakSet[Connection | Session] = WeakSet()
        #: the session that uses an ignored connection, and whose commit stands in for a real one
        self._joined: WeakKeyDictionary[Connection, ref[Session]] = WeakKeyDictionary()
        self._waiters: list[_Waiter] = []

    def open_transactions(self) -> dict[Connection | Session, Any]:
        """Return the transactions whose rollback could undo work."""
        return {
            owner: transaction
            for reference in self._owners.keyrefs()
            if (owner := reference()) is not None
            and (transaction := _innermost(owner)) is not None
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
            transactions = list(each.transactions.values())  # another thread may commit one
            if all(transaction.is_active for transaction in transactions):
                latest[each.hook.gate, frozenset(transactions)] = each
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

    def _on_connection_begin(self, connection: Connection) -> None:
        callers = islice(traceback.walk_stack(inspect.currentframe()), 8)
        self._reset(connection, any(frame.f_code.co_name in _AUTOBEGIN for frame, _ in callers))

    def _on_session_begin(self, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            is_implicit = transaction.origin is SessionTransactionOrigin.AUTOBEGIN
            self._reset(transaction.session, is_implicit)

    def _reset(self, owner: Connection | Session, is_implicit: bool) -> None:
        self._owners[owner] = None
        (self._deferring.discard if is_implicit else self._deferring.add)(owner)

    def _on_join(self, transaction: SessionTransaction, bind: object = None) -> None:
        if isinstance(bind, Connection) and bind not in self._owners:
            self._joined[bind] = ref(transaction.session)

    def _on_attach(self, session: Session) -> None:
        if not self._ignores_earlier:
            self._owners[session] = None

    def _on_statement(self, connection: Connection, statement: str) -> None:
        if connection not in self._owners and not self._ignores_earlier:
            # An earlier task has left its transaction open.
            self._owners.update(dict.fromkeys((connection, *_sessions_using(connection))))
        if connection in self._deferring or not _may_write(connection, statement):
            return
        if connection in self._owners:
            self._deferring.add(connection)
        elif (joined := self._joined.get(connection)) and (session := joined()) is not None:
            self._deferring.add(session)


def _innermost(owner: Connection | Session) -> Any:
    return owner.get_nested_transaction() or owner.get_transaction()


def _true_on_error[**P](check: Callable[P, bool]) -> Callable[P, bool]:
    """Wrap a check that runs the code of a driver or the application, which can raise any error."""

    @wraps(check)
    def check_or_assume(*args: P.args, **options: P.kwargs) -> bool:
        try:
            return check(*args, **options)
        except SoftTimeLimitExceeded:  # raised by a signal handler, and meant for the task
            raise
        except Exception:
            logger.debug("assuming that a transaction has written", exc_info=True)
            return True

    return check_or_assume


@_true_on_error
def _has_changes(owner: Connection | Session) -> bool:
    return isinstance(owner, Session) and bool(
        owner.new
        or owner.deleted
        or any(_replaces_unloaded_value(each) or owner.is_modified(each) for each in owner.dirty)
    )


def _replaces_unloaded_value(instance: object) -> bool:
    """Return whether `is_modified` might query the database for the previous value."""
    previous = instance_state(instance).committed_state.values()
    return any(each is PASSIVE_NO_RESULT for each in previous)


@_true_on_error
def _may_write(connection: Connection, statement: str) -> bool:
    return not (_is_autocommit(connection) or is_known_read(statement))


def _is_autocommit(connection: Connection) -> bool:
    if getattr(connection, "_is_autocommit_isolation", bool)():
        return True
    if connection.invalidated:  # `connection.connection` would reconnect
        return False
    driver: Any = connection.connection.dbapi_connection
    if (name := getattr(connection.dialect, "driver", None)) == "mysqlconnector":
        # The stored setting is outdated after `SET autocommit = 0`, unlike the last reply's status.
        return bool(driver._autocommit) and not driver.in_transaction
    read = getattr if name in _LOCAL_AUTOCOMMIT else inspect.getattr_static
    return read(driver, "autocommit", None) is True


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
    with current.set(current.get() or Watcher(ignores_earlier=ignores_earlier)):
        yield


def calling_hooks_after(method: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `commit` or `__exit__`. Hooks can raise, so they wait for the outermost such call."""

    @wraps(method)
    def call_and_notify(transaction: Any, /, *args: Any, **options: Any) -> Any:
        if (watcher := current.get()) is None:
            return method(transaction, *args, **options)
        if is_outermost := not _is_committing.get():
            watcher._prune()  # a rolled back savepoint must not pass as part of this commit
        with _is_committing.set(True):
            result = method(transaction, *args, **options)
        if method.__name__ == "commit":
            watcher._note_commit(transaction)
        if is_outermost:
            watcher._call_hooks()
        return result

    return call_and_notify


def notifying_before(
    event: Callable[..., None], count: int, method: Callable[..., Any], _: object
) -> Callable[..., Any]:
    """Wrap a method so that it first passes its first `count` arguments to a `Watcher` method."""

    @wraps(method)
    def notify_and_call(*args: Any, **options: Any) -> Any:
        if (watcher := current.get()) is not None:
            event(watcher, *args[:count])
        return method(*args, **options)

    return notify_and_call


def noting_statement(execute: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(execute)
    def execute_and_note(
        connection: Any, dialect: Any, context: Any, *args: Any, **options: Any
    ) -> Any:
        try:
            return execute(connection, dialect, context, *args, **options)
        finally:  # a statement that fails may have written some of its rows
            if (watcher := current.get()) is not None:
                watcher._on_statement(connection, context.statement)

    return execute_and_note


SQLALCHEMY_PATCHES: Final = (
    *(
        Patch(
            f"sqlalchemy.{owner}.{method}",
            calling_hooks_after,
            "A checkpoint inside a transaction takes effect only after the commit has succeeded.",
        )
        for owner in ("engine:Transaction", "orm:SessionTransaction")
        for method in ("commit", "__exit__")
    ),
    *(
        Patch(
            f"sqlalchemy.engine:Connection._exec_{kind}_context",
            noting_statement,
            "A checkpoint waits for a transaction that may have written.",
        )
        for kind in ("single", "insertmany")
    ),
    *(
        Patch(
            f"sqlalchemy.{target}",
            partial(notifying_before, event, count),
            "A checkpoint waits for the connections and sessions that its task uses.",
        )
        for target, event, count in (
            ("engine:Connection._begin_impl", Watcher._on_connection_begin, 1),
            ("engine:Connection._begin_twophase_impl", Watcher._on_connection_begin, 1),
            ("orm:SessionTransaction._take_snapshot", Watcher._on_session_begin, 1),
            ("orm:SessionTransaction._connection_for_bind", Watcher._on_join, 2),
            ("orm:Session._after_attach", Watcher._on_attach, 1),
        )
    ),
)
"""Installed when a process first runs a resumable task."""


@cache
def _install() -> None:
    if missing := install(SQLALCHEMY_PATCHES):
        logger.warning(
            "Checkpoints do not wait for transactions, because this version of SQLAlchemy lacks "
            "%s: commit before each checkpoint",
            missing[0],
        )
