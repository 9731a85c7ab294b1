"""Simulation of the data directory that a killed process leaves behind."""

import shutil
import tempfile
from pathlib import Path

from raftlog.store.environment import DATA_FILE
from raftlog.store.journal import JOURNAL_FILE
from raftlog.store.store import LmdbStore

FILES = (DATA_FILE, JOURNAL_FILE)


def crashed(store: LmdbStore) -> tempfile.TemporaryDirectory[str]:
    """Return a copy of an open store's directory, as if its process had been killed."""
    left = tempfile.TemporaryDirectory(dir=store.path.parent)
    for name in (*FILES, "node.lock"):
        shutil.copy(store.path / name, Path(left.name) / name)
    return left
