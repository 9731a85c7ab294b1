"""Finds an installed PostgreSQL server."""

import shutil
from pathlib import Path


def postgresql_programs() -> Path | None:
    """Return the folder with the server's programs, which Debian keeps off the PATH."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    initdb = shutil.which("initdb") or next(iter(debian), None)
    return Path(initdb).resolve().parent if initdb else None
