"""Records outside the data volume that a node has had data, so that it founds only one cluster."""

import os
from pathlib import Path

from broker.config import Config
from broker.errors import ResourceUnusable
from raftlog.store.disk_sync import sync_directory


def has_started(config: Config) -> bool:
    """Return whether a start is recorded. Raise `ResourceUnusable` if none could be."""
    path = config.first_start_file
    if not path or os.path.exists(path):
        return bool(path)
    if not os.access(Path(path).parent, os.W_OK | os.X_OK):
        raise ResourceUnusable(f"--first-start-file {path}: its directory is not writable")
    return False


def record_start(config: Config) -> None:
    """Create the record, after the store exists and before the node serves anyone."""
    if not config.first_start_file or has_started(config):
        return
    path = Path(config.first_start_file)
    try:
        path.touch()
        sync_directory(path.parent)
    except OSError as error:
        raise ResourceUnusable(f"--first-start-file {path}: {error.strerror}") from error
