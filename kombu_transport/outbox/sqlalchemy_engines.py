"""The SQLAlchemy databases that workers sweep, and which of them a session is connected to."""

from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import sqlalchemy as sql

from broker.errors import ConfigError
from kombu_transport.outbox import location
from kombu_transport.outbox.options import SETTING, is_django_alias
from kombu_transport.outbox.rows import TABLE_NAME

Database = sql.Engine | sql.URL | str

_schemas: WeakKeyDictionary[sql.Dialect, dict[tuple[Database, ...], str]] = WeakKeyDictionary()
"""The results of `swept_schema`. An engine shares its dialect only with those derived from it."""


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


def swept_schema(connection: sql.Connection, databases: list[Any]) -> str:
    """Return the schema that workers sweep in a connection's database, or raise `ConfigError`."""
    listed = tuple(
        each for each in databases if isinstance(each, Database) and not is_django_alias(each)
    )
    known = _schemas.setdefault(connection.dialect, {})
    if listed not in known:
        known[listed] = _find_schema(connection, listed)
    return known[listed]


def _find_schema(connection: sql.Connection, listed: Sequence[Database]) -> str:
    url, query = connection.engine.url, partial(run_query, connection)
    vendor = url.get_backend_name()
    namesakes = [
        each
        for each in listed
        if (_url_of(each).get_backend_name(), _url_of(each).database) == (vendor, url.database)
    ]
    for database in sorted(namesakes, key=lambda each: not _has_address(each, connection)):
        if is_same := _has_address(database, connection):
            if vendor != "postgresql":
                return _translated(database) or connection.dialect.default_schema_name or ""
            if not _translated(database) and location.is_only_in_public(query):
                return "public"
        # Another address may be a pooler in front of the same server.
        server, schema = location.probe(repr(_url_of(database)), partial(_locate, database))
        if is_same or (server and server == location.server_of(vendor, query)):
            if schema is None:
                raise ConfigError(
                    f"workers cannot find the table {TABLE_NAME} in the database {url!r}; create "
                    "it in the default schema, and not only in those of tenants"
                )
            return schema
    raise ConfigError(
        f"workers do not sweep the database {url!r}; list its engine or URL in the 'databases' "
        f"option of Celery's {SETTING} setting"
    )


def _url_of(database: Database) -> sql.URL:
    return database.url if isinstance(database, sql.Engine) else sql.make_url(database)


def _has_address(database: Database, connection: sql.Connection) -> bool:
    """Return whether a database with the connection's database name is on its server too."""
    if getattr(database, "dialect", None) is connection.dialect:
        return True
    one, other = _url_of(database), connection.engine.url
    if one.get_backend_name() == "sqlite":
        return True
    return bool(one.host) and (one.host, one.port) == (other.host, other.port)


def _translated(source: Database | sql.Connection) -> str | None:
    if isinstance(source, str | sql.URL):
        return None
    return (source.get_execution_options().get("schema_translate_map") or {}).get(None)


def schema_of(connection: sql.Connection) -> str | None:
    """Return the schema in which a connection finds the outbox table."""
    if schema := _translated(connection):
        return schema
    if connection.dialect.name == "postgresql":
        return location.visible_schema(partial(run_query, connection))
    return connection.engine.url.database


def _locate(database: Database) -> location.Location:
    engine = engine_of(database)
    try:
        with engine.connect() as connection:
            server = location.server_of(engine.dialect.name, partial(run_query, connection))
            return location.Location(server, schema_of(connection))
    finally:
        engine.dispose()


def run_query(connection: sql.Connection, statement: str) -> Sequence[Any]:
    return connection.exec_driver_sql(statement, execution_options={"no_parameters": True}).all()
