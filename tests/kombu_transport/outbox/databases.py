"""The databases of the outbox tests, as entries for Django's `DATABASES`."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import eventually
from tests.support.ports import free_port

ALIASES = ("default", "other", "replica")

DATABASES = "OUTBOX_DATABASES"
"""Environment variable that passes the databases to `project.py`, as JSON."""


def connect(server: dict[str, Any]) -> Any:
    import psycopg  # `make test` uses only SQLite, and does not install this

    address = {"host": server["HOST"], "port": server["PORT"], "user": server["USER"]}
    return psycopg.connect(**address, dbname=server["NAME"], autocommit=True)


def sqlite_databases(folder: Path) -> dict[str, Any]:
    engine = "django.db.backends.sqlite3"
    return {alias: {"ENGINE": engine, "NAME": str(folder / f"{alias}.db")} for alias in ALIASES}


def create_databases(server: dict[str, Any], prefix: str) -> dict[str, Any]:
    """Create an empty PostgreSQL database for each alias."""
    with connect(server) as connection:
        for alias in ALIASES:
            connection.execute(f"CREATE DATABASE {prefix}_{alias}")
    return {alias: {**server, "NAME": f"{prefix}_{alias}"} for alias in ALIASES}


@contextmanager
def pgbouncer(server: dict[str, Any], folder: Path) -> Iterator[int]:
    """Run PgBouncer in transaction mode in front of `server`, and yield its port."""
    import psycopg

    program = shutil.which("pgbouncer") or pytest.skip("needs pgbouncer")
    port, settings = free_port(), folder / "pgbouncer.ini"
    (folder / "users.txt").write_text(f'"{server["USER"]}" ""\n')
    lines = [
        "[databases]",
        f"* = host={server['HOST']} port={server['PORT']}",
        "[pgbouncer]",
        "listen_addr = 127.0.0.1",
        f"listen_port = {port}",
        "unix_socket_dir =",
        "auth_type = trust",
        f"auth_file = {folder / 'users.txt'}",
        "pool_mode = transaction",
        "server_round_robin = 1",  # so that consecutive transactions use different connections
    ]
    settings.write_text("\n".join(lines) + "\n")
    user = []
    if os.geteuid() == 0:  # PgBouncer refuses to run as root, and switches after reading its files
        user = ["--user", "nobody"]
    with (folder / "pgbouncer.log").open("wb") as log:
        process = subprocess.Popen([program, *user, settings], stdout=log, stderr=log)

    def accepts_connections() -> bool:
        assert process.poll() is None, (folder / "pgbouncer.log").read_text()
        try:
            connect({**server, "PORT": port}).close()
        except psycopg.OperationalError:
            return False
        return True

    try:
        eventually(accepts_connections, 30, "PgBouncer to start")
        yield port
    finally:
        process.kill()
        process.wait()
