"""The result backends of the matrix: real Redis and PostgreSQL servers on the loopback address."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import eventually
from tests.support.ports import free_port
from tests.support.postgresql import postgresql_programs
from tests.support.redis_results import forget_subscriptions
from tests.third_party.libraries.redis_server import serving


@contextmanager
def backend_settings(backend: str, url: str, folder: Path) -> Iterator[dict[str, Any]]:
    """Start the backend's server and yield application settings for the broker at `url`."""
    settings = {"broker_url": url}
    if backend == "redis":
        program = shutil.which("redis-server") or pytest.skip("needs redis-server")
        with serving(Path(program), folder) as port:
            try:
                yield {**settings, "result_backend": f"redis://127.0.0.1:{port}"}
            finally:
                forget_subscriptions(port)
    elif backend == "django":
        with postgresql(folder) as database:
            yield {**settings, "result_backend": "django-db", "database": database}
    else:
        yield {**settings, "result_backend": url if backend == "raftmq" else None}


@contextmanager
def postgresql(folder: Path) -> Iterator[dict[str, Any]]:
    """Run a PostgreSQL server, and yield its entry for Django's `DATABASES`."""
    import psycopg

    programs = postgresql_programs() or pytest.skip("needs PostgreSQL")
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    port = free_port()
    with tempfile.TemporaryDirectory() as data, (folder / "postgresql.log").open("wb") as log:
        if user:
            shutil.chown(data, user)
        options = {"user": user, "cwd": data, "stdout": log, "stderr": log}
        creation = [
            programs / "initdb",
            "-D",
            data,
            "-U",
            "tests",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--no-sync",
        ]
        subprocess.run(creation, check=True, **options)
        program = programs / "postgres"
        listening = ["-h", "127.0.0.1", "-p", str(port), "-k", ""]
        server = subprocess.Popen([program, "-D", data, "-F", *listening], **options)

        def accepts_connections() -> bool:
            try:
                psycopg.connect(
                    host="127.0.0.1", port=port, user="tests", dbname="postgres"
                ).close()
            except psycopg.OperationalError:
                return False
            return True

        try:
            eventually(accepts_connections, 30, "PostgreSQL to start")
            yield {
                "ENGINE": "django.db.backends.postgresql",
                "NAME": "postgres",
                "USER": "tests",
                "HOST": "127.0.0.1",
                "PORT": port,
            }
        finally:
            server.send_signal(signal.SIGINT)
            server.wait()
