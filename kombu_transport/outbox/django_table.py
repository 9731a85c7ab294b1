"""The outbox in a Django database."""

from collections.abc import Iterable, Sequence, Sized
from functools import partial
from typing import Any, Final

from broker.errors import ConfigError
from kombu_transport.outbox import location
from kombu_transport.outbox.options import SETTING, outbox_options
from kombu_transport.outbox.relay import relay_of
from kombu_transport.outbox.rows import BATCH_MAX, TABLE_NAME, Row

DJANGO_LABEL: Final = "raftmq_outbox"
"""Identifies the app, whose name is either "raftmq.outbox" or "kombu_transport.outbox"."""
_COLUMNS: Final = ", ".join(Row._fields)
_UNSENT: Final = "_raftmq_unsent"
"""Attribute of a Django connection with the IDs of its transaction's rows, by application."""

_swept_names: dict[tuple[object, ...], str] = {}
"""The qualified name of the table that workers sweep, by PostgreSQL database."""


class DjangoTable:
    """The outbox table of a Django database. The alias is explicit, so no router applies.

    The three statements of each commit are plain SQL, because building them with the ORM would
    take more CPU time than everything else together.
    """

    def __init__(self, alias: str) -> None:
        """Raises `ConfigError` if the app is not installed or the alias is unknown."""
        try:
            from django.apps import apps
            from django.db import connections
        except ImportError:
            raise ConfigError("Django is not installed; pass a SQLAlchemy session") from None
        if not (apps.apps_ready and DJANGO_LABEL in apps.app_configs):
            raise ConfigError("add 'raftmq.outbox' to INSTALLED_APPS, and run the migrations")
        if alias not in connections:
            raise ConfigError(f"DATABASES has no alias {alias!r}")
        self.alias, self.connections = alias, connections
        self._model = apps.get_model("raftmq_outbox", "OutboxMessage")
        self._name = TABLE_NAME

    @property
    def rows(self) -> Any:
        return self._model.objects.using(self.alias)

    def _qualify(self) -> None:
        """Use the table that workers sweep, whichever schema is selected. Raises `ConfigError`."""
        connection = self.connections[self.alias]
        if connection.vendor != "postgresql":
            return
        key = (self.alias, *map(connection.settings_dict.get, ("HOST", "PORT", "NAME")))
        if key not in _swept_names:
            _swept_names[key] = f"{_quote(self._swept_schema())}.{TABLE_NAME}"
        self._name = _swept_names[key]

    def _swept_schema(self) -> str:
        if location.is_only_in_public(self._query):
            return "public"
        if schema := location.probe(repr(self.alias), self._locate).schema:
            return schema
        raise ConfigError(
            f"workers cannot find the table {TABLE_NAME} in the database {self.alias!r}; run the "
            "migrations, and with django-tenants first add the outbox app to SHARED_APPS"
        )

    def _locate(self) -> location.Location:
        _bypass_pool(self.connections[self.alias])
        try:
            return location.Location(None, location.visible_schema(self._query))
        finally:
            self.close()

    def _query(self, statement: str) -> list[Any]:
        with self.connections[self.alias].cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def by_id(self, ids: Sequence[str]) -> list[Row]:
        with self.connections[self.alias].cursor() as cursor:
            cursor.execute(
                f"SELECT {_COLUMNS} FROM {self._name} WHERE id IN ({_placeholders(ids)}) "
                "ORDER BY due_us",
                ids,
            )
            return _to_rows(cursor.fetchall())

    def insert(self, row: Row) -> None:
        """Insert a row in the calling thread's current transaction."""
        self._qualify()
        values = [*row, ""]
        with self.connections[self.alias].cursor() as cursor:
            cursor.execute(
                f"INSERT INTO {self._name} ({_COLUMNS}, error) VALUES ({_placeholders(values)})",
                values,
            )

    def due(self, application: str, now_us: int) -> list[Row]:
        connection = self.connections[self.alias]
        _bypass_pool(connection)
        if _commits_manually(connection):  # the sweeper's deletions would never be committed
            connection.set_autocommit(True)
        due = self.rows.filter(application=application, due_us__lte=now_us).order_by("due_us")
        return _to_rows(due.values_list(*Row._fields)[:BATCH_MAX])

    def applications(self, due_before_us: int) -> list[str]:
        old = self.rows.filter(due_us__lt=due_before_us)
        return list(old.values_list("application", flat=True).distinct())

    def stranded_tables(self, due_before_us: int) -> list[str]:
        if self.connections[self.alias].vendor != "postgresql":
            return []
        swept = location.visible_schema(self._query)
        return location.stranded_tables(self._query, swept, due_before_us)

    def delete(self, ids: Sequence[str]) -> None:
        with self.connections[self.alias].cursor() as cursor:
            cursor.execute(f"DELETE FROM {self._name} WHERE id IN ({_placeholders(ids)})", ids)

    def postpone(self, id: str, due_us: int, error: str) -> None:
        with self.connections[self.alias].cursor() as cursor:
            update = f"UPDATE {self._name} SET due_us = %s, error = %s WHERE id = %s"
            cursor.execute(update, [due_us, error, id])

    def close(self) -> None:
        self.connections[self.alias].close()


def _bypass_pool(connection: Any) -> None:
    """Make the sweeper's thread connect directly instead of through Django's connection pool.

    The pool belongs to the process. If the sweeper opened it, the pool processes that the worker
    forks later would inherit its connections, and use the same sockets as each other.
    """
    settings = connection.settings_dict
    if settings["OPTIONS"].get("pool") and connection.connection is None:
        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        connection.settings_dict = {**settings, "OPTIONS": options}


def _commits_manually(connection: Any) -> bool:
    return not (connection.in_atomic_block or connection.get_autocommit())


def _quote(name: str) -> str:
    """Quote an identifier for a statement with parameters. `quote_name` does not escape it."""
    return '"{}"'.format(name.replace('"', '""').replace("%", "%%"))


def _placeholders(values: Sized) -> str:
    return ", ".join(["%s"] * len(values))


def _to_rows(values: Iterable[Any]) -> list[Row]:
    return [Row(*each)._replace(message=bytes(each[-1])) for each in values]


class DjangoTransaction:
    """The calling thread's transaction in a Django database, or its autocommit mode."""

    def __init__(self, alias: str) -> None:
        self._table = DjangoTable(alias)

    def add(self, app: Any, row: Row) -> None:
        table, databases = self._table, outbox_options(app).databases
        if table.alias not in (["default"] if databases is None else databases):
            raise ConfigError(
                f"workers do not sweep the database {table.alias!r}; list it in the 'databases' "
                f"option of Celery's {SETTING} setting"
            )
        connection = table.connections[table.alias]
        table.insert(row)
        if _commits_manually(connection):  # Django has no commit hook then, so the row is swept
            return
        if not connection.run_on_commit or not hasattr(connection, _UNSENT):
            setattr(connection, _UNSENT, {})  # any earlier rows were sent or rolled back
        unsent = getattr(connection, _UNSENT)
        unsent.setdefault(app, []).append(row.id)
        # Every row needs a hook, because a rolled-back savepoint discards its hooks. The first one
        # that runs sends all rows.
        connection.on_commit(partial(self._send, unsent, app, row.id))

    def _send(self, unsent: dict[Any, list[str]], app: Any, id: str) -> None:
        if self._table.connections[self._table.alias].in_atomic_block:
            unsent = {app: [id]}  # a test runs the hooks that it has captured, without a commit
        while unsent:
            app, ids = unsent.popitem()
            relay_of(app).send_committed(self._table, ids)
