"""This checkout's entry points, as if it were installed: for programs that find it by them.

The environment that the tests run in may have an older version installed, or none.
"""

from __future__ import annotations

import configparser
import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster import ROOT


def installed_in(directory: Path) -> Path:
    """Write what an installation would leave; the folder is to be on the path, before others."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    info = directory / "raftmq-0.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: raftmq\nVersion: 0\n")
    groups = setup["options.entry_points"].items()
    (info / "entry_points.txt").write_text(
        "\n".join(f"[{name}]\n{lines.strip()}\n" for name, lines in groups)
    )
    return directory


def python_path(directory: Path) -> dict[str, str]:
    """The environment of a program that finds them."""
    return {"PYTHONPATH": f"{installed_in(directory)}:{ROOT}"}


@contextmanager
def found_in_this_process(directory: Path) -> Iterator[None]:
    """Within, this process finds them."""
    from celery.utils.imports import load_extension_class_names

    path = str(installed_in(directory))
    sys.path.insert(0, path)
    importlib.invalidate_caches()
    forget = getattr(load_extension_class_names, "cache_clear", lambda: None)
    forget()
    try:
        yield
    finally:
        sys.path.remove(path)
        forget()
