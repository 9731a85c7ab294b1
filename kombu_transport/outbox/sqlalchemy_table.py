"""The outbox in a database that is accessed through SQLAlchemy 2."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import sqlalchemy as sql
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.orm import SessionTransaction as OrmTransaction

from broker.errors import ConfigError
from kombu_transport.outbox.options import SETTING, is_django_alias, outbox_options
from kombu_transport.outbox.relay import relay_of
from kombu_transport.outbox.rows import APPLICATION_CHARS_MAX, BATCH_MAX, TABLE_NAME, Row

_UNSENT: Final = "raftmq_unsent"
"""Key of the `_Unsent` value in `Session.info`."""


def define_table(metadata: sql.MetaData) -> sql.Table:
    """Define the same table as Django's migration, unless `metadata` already has it."""
    if TABLE_NAME in metadata.tables:
        return metadata.tables[TABLE_NAME]
    return sql.Table(
        TABLE_NAME,
        metadata,
        sql.Column("id", sql.String(32), primary_key=True),
        sql.Column("application", sql.String(APPLICATION_CHARS_MAX), nullable=False),
        sql.Column("due_us", sql.BigInteger, nullable=False),
        sql.Column("task", sql.Text, nullable=False),
        sql.Column("message", sql.LargeBinary(1 << 31), nullable=False),
        sql.Column("error", sql.Text, nullable=False, default=""),
        sql.Index("raftmq_outbox_due", "application", "due_us"),
        schema=sql.BLANK_SCHEMA,
    )


_TABLE: Final = define_table(sql.MetaData())
_INSERT: Final = _TABLE.insert()


def engine_of(database: object) -> sql.Engine:
    """Return an engine for an item of the `databases` option. Raises `ConfigError` if invalid.

    The engine has a pool of its own. Otherwise, a pool process that the worker forks later would
    find the sweeper's connection in the application's pool, and both would use the same socket.
    """
    if isinstance(database, sql.Engine):
        pool, options = database.pool.recreate(), database.get_execution_options()
        return sql.Engine(pool, database.dialect, database.url, execution_options=options)
    if not isinstance(database, str | sql.URL):
        raise ConfigError(
            f"{SETTING}: a database must be a Django alias, or a synchronous SQLAlchemy engine or "
            f"URL, not {type(database).__name__}"
        )
    try:
        return sql.create_engine(database)
    except (sql.exc.ArgumentError, ImportError) as error:
        raise ConfigError(
            f"{SETTING}: cannot use a database URL: {type(error).__name__}"
        ) from error


class EngineTable:
    """The outbox table of an engine's database."""

    def __init__(self, engine: sql.Engine) -> None:
        self._engine = engine

    def by_id(self, ids: Sequence[str]) -> list[Row]:
        return self._read(_TABLE.c.id.in_(ids))

    def due(self, application: str, now_us: int) -> list[Row]:
        return self._read((_TABLE.c.application == application) & (_TABLE.c.due_us <= now_us))

    def applications(self, due_before_us: int) -> list[str]:
        query = sql.select(_TABLE.c.application).where(_TABLE.c.due_us < due_before_us).distinct()
        with self._engine.connect() as connection:
            return list(connection.scalars(query))

    def _read(self, condition: sql.ColumnElement[bool]) -> list[Row]:
        columns = [_TABLE.c[name] for name in Row._fields]
        query = sql.select(*columns).where(condition).order_by(_TABLE.c.due_us).limit(BATCH_MAX)
        with self._engine.connect() as connection:
            return [Row(*each) for each in connection.execute(query)]

    def delete(self, ids: Sequence[str]) -> None:
        with self._engine.begin() as connection:
            connection.execute(_TABLE.delete().where(_TABLE.c.id.in_(ids)))

    def postpone(self, id: str, due_us: int, error: str) -> None:
        with self._engine.begin() as connection:
            update = _TABLE.update().where(_TABLE.c.id == id)
            connection.execute(update.values(due_us=due_us, error=error))

    def close(self) -> None:
        """Do nothing, because the engine's pool replaces broken connections."""


@dataclass(slots=True)
class _Unsent:
    """The rows of a session's current transaction."""

    ids: dict[tuple[Any, sql.Engine], list[str]] = field(default_factory=dict)  #: by app and engine
    has_committed: bool = False  #: may be true after only a savepoint was released

    def on_commit(self, session: Session) -> None:
        self.has_committed = True

    def on_transaction_end(self, session: Session, transaction: OrmTransaction) -> None:
        """Send the rows. The session has returned its connection, so the pool cannot run dry."""
        if transaction.parent is not None:
            return
        ids, has_committed = self.ids, self.has_committed
        self.ids, self.has_committed = {}, False
        for (app, engine), own in ids.items() if has_committed else ():
            relay_of(app).send_committed(EngineTable(engine), own)


def _is_swept(url: sql.URL, databases: list[Any]) -> bool:
    """Return whether a database is listed. The driver and address may differ, as with a pooler."""
    listed = (
        each.url if isinstance(each, sql.Engine) else sql.make_url(each)
        for each in databases
        if isinstance(each, sql.Engine | sql.URL | str) and not is_django_alias(each)
    )
    kind = url.get_backend_name()
    return any(each.get_backend_name() == kind and each.database == url.database for each in listed)


class SessionTransaction:
    """The current transaction of a SQLAlchemy session."""

    def __init__(self, session: object) -> None:
        session = session() if isinstance(session, scoped_session) else session
        if not isinstance(session, Session):
            raise ConfigError(
                f"outbox() needs a SQLAlchemy Session, not {type(session).__name__}; with an "
                "AsyncSession, use it in a function that you pass to run_sync()"
            )
        self._session = session

    def add(self, app: Any, row: Row) -> None:
        session = self._session
        # A session that routes reads to a replica chooses the database by the statement.
        connection = session.connection(bind_arguments={"clause": _INSERT})
        if not _is_swept(connection.engine.url, outbox_options(app).databases or []):
            raise ConfigError(
                f"workers do not sweep this database; list its engine or URL in the 'databases' "
                f"option of Celery's {SETTING} setting"
            )
        connection.execute(_INSERT, row._asdict())
        unsent = session.info.get(_UNSENT)
        if unsent is None:
            unsent = session.info[_UNSENT] = _Unsent()
            sql.event.listen(session, "after_commit", unsent.on_commit)
            sql.event.listen(session, "after_transaction_end", unsent.on_transaction_end)
        # A session that joined an outer transaction does not commit it, so its rows are swept.
        if not isinstance(session.bind, sql.Connection):
            unsent.ids.setdefault((app, connection.engine), []).append(row.id)
