"""Extracts tar archives on every supported version of Python."""

import tarfile
from pathlib import Path


def open_archive(path: Path | str) -> tarfile.TarFile:
    """Open an archive with the `data` extraction filter, if available (Python 3.11.4+)."""
    archive = tarfile.open(path)  # noqa: SIM115
    archive.extraction_filter = getattr(tarfile, "data_filter", None)
    return archive
