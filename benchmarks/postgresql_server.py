"""Runs a temporary PostgreSQL primary with a synchronous standby, for Kombu's PGMQ transport."""

import importlib.util
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.cluster import eventually, free_port
from tests.support.postgresql import postgresql_programs

USER = "bench"


def postgresql_is_installed() -> bool:
    """Return whether the server, the `pgmq` package and Kombu's transport are installed."""
    return bool(
        postgresql_programs()
        and all(map(importlib.util.find_spec, ("pgmq", "kombu.transport.pgmq")))
    )


@contextmanager
def postgresql_server(folder: Path) -> Iterator[tuple[str, list[int], str]]:
    """Run both servers, and yield the transport's URL, their process IDs and their version.

    Their settings are PostgreSQL's defaults, except that a commit waits for the standby's fsync.
    Under root they run as an unprivileged user, who needs access to the parents of `folder`.
    """
    import psycopg
    from pgmq import install_pgmq_from_sql

    programs, owner = (
        postgresql_programs(),
        "nobody" if os.geteuid() == 0 else None,
    )  # it refuses root
    folder.mkdir()
    if owner:
        shutil.chown(folder, owner)
    port = free_port()
    dsn = f"postgresql://{USER}:unused@127.0.0.1:{port}/postgres"

    with ExitStack() as stack, (folder / "postgresql.log").open("wb") as log:
        options = {"user": owner, "cwd": folder, "stdout": log, "stderr": log}

        def run(program: str, *words: str) -> None:
            subprocess.run([programs / program, *words], check=True, **options)

        def serve(name: str, port: int, *settings: str) -> int:
            listening = ["-h", "127.0.0.1", "-p", str(port)]
            command = [programs / "postgres", "-D", name, "-k", "", *listening, *settings]
            server = stack.enter_context(subprocess.Popen(command, **options))
            stack.callback(server.send_signal, signal.SIGQUIT)
            probe = [programs / "pg_isready", "-q", "-U", USER, "-d", "postgres", *listening]
            eventually(lambda: subprocess.call(probe) == 0, 30, f"PostgreSQL's {name}")
            return server.pid

        run("initdb", "-D", "primary", "-U", USER, "-A", "trust", "-E", "UTF8", "--no-sync")
        primary = serve("primary", port, "-c", "synchronous_standby_names=*")
        run("pg_basebackup", "-D", "standby", "-d", dsn, "-R", "-c", "fast", "--no-sync")
        standby = serve("standby", free_port())
        install_pgmq_from_sql(dsn=dsn)
        with psycopg.connect(dsn) as connection:
            modes = connection.execute("select sync_state from pg_stat_replication").fetchall()
            assert modes == [("sync",)], modes
            version = connection.info.parameter_status("server_version").split()[0]
        yield dsn.replace("postgresql", "pgmq", 1), [primary, standby], version
