"""Makes this checkout's entry points discoverable, as if it were installed.

The test environment may have an older version installed, or none.
"""

import importlib
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster import ROOT


def installed_in(directory: Path) -> Path:
    """Write the package metadata to `directory`, which must come first on the path."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    info = directory / "raftmq-0.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: raftmq\nVersion: 0\n")
    groups = project["entry-points"] | {"console_scripts": project["scripts"]}
    with (info / "entry_points.txt").open("w") as file:
        for group, entries in groups.items():
            print(f"[{group}]", *map(" = ".join, entries.items()), sep="\n", file=file)
    return directory


def python_path(directory: Path) -> dict[str, str]:
    """Return the environment variables that let a child process find the entry points."""
    return {"PYTHONPATH": f"{installed_in(directory)}:{ROOT}"}


@contextmanager
def entry_points_installed(directory: Path) -> Iterator[None]:
    """Make the entry points discoverable in this process during the block."""
    from celery.utils.imports import load_extension_class_names

    path = str(installed_in(directory))
    sys.path.insert(0, path)
    importlib.invalidate_caches()
    forget = load_extension_class_names.cache_clear
    forget()
    try:
        yield
    finally:
        sys.path.remove(path)
        forget()
