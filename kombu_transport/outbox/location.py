"""Finds the table that workers sweep, so that a transaction writes its rows there.

An unqualified name can resolve to a tenant's own table, which no worker reads. Sweeping every
schema instead would send the rows of another installation that shares the database.
"""

from collections.abc import Callable, Sequence
from contextvars import Context
from typing import Any, Final, NamedTuple

from broker.errors import ConfigError
from broker.system.futures import call_in_thread
from kombu_transport.outbox.rows import TABLE_NAME

Query = Callable[[str], Sequence[Any]]
"""Runs an SQL statement without parameters, and returns its rows."""

PROBE_TIMEOUT_S: Final = 10.0

_TABLES: Final = (
    "FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace "
    f"WHERE c.relname = '{TABLE_NAME}'"
)
_SERVER: Final = {
    "postgresql": "SELECT current_database(), extract(epoch FROM pg_postmaster_start_time())::text",
    "mysql": "SELECT @@hostname, @@port",
    "mariadb": "SELECT @@hostname, @@port",
}


class Location(NamedTuple):
    server: object  #: see `server_of`
    schema: str | None


def server_of(vendor: str, query: Query) -> object:
    """Return a value that identifies a server under any address, or None for an unknown vendor."""
    return tuple(query(_SERVER[vendor])[0]) if vendor in _SERVER else None


def is_only_in_public(query: Query) -> bool:
    """Return whether a PostgreSQL database has the usual layout, which needs no `probe`."""
    tables = query(f"SELECT n.nspname, pg_table_is_visible(c.oid) {_TABLES} LIMIT 2")
    return list(map(tuple, tables)) == [("public", True)]


def visible_schema(query: Query) -> str | None:
    """Return the schema in which a PostgreSQL connection finds the table, if any."""
    found = query(f"SELECT n.nspname {_TABLES} AND pg_table_is_visible(c.oid)")
    return str(found[0][0]) if found else None


def probe(name: str, locate: Callable[[], Location]) -> Location:
    """Call `locate` like the sweeper, in a thread in which the application has selected no tenant.

    Raises:
        ConfigError: The database `name` cannot be reached.
    """
    outcome = call_in_thread(lambda: Context().run(locate), "raftmq-outbox-probe")
    try:
        return outcome.result(PROBE_TIMEOUT_S)
    except Exception as error:
        raise ConfigError(
            f"cannot connect to the database {name} to find the outbox table that workers sweep: "
            f"{str(error) or 'timed out'}"
        ) from error


def stranded_tables(query: Query, swept: str | None, due_before_us: int) -> list[str]:
    """Return the outbox tables outside the PostgreSQL schema `swept` that have old rows."""
    used = query(
        f"SELECT n.nspname, quote_ident(n.nspname) {_TABLES} AND pg_relation_size(c.oid) > 0 "
        "AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')"
    )
    tables = (f"{quoted}.{TABLE_NAME}" for schema, quoted in used if schema != swept)
    return [
        table
        for table in sorted(tables)
        if query(f"SELECT 1 FROM {table} WHERE due_us < {due_before_us:d} LIMIT 1")
    ]
