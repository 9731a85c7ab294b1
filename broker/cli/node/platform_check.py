"""A guard against running nodes on Windows. Clients, workers and other commands run anywhere."""

import sys

from broker.errors import ConfigError


def reject_windows() -> None:
    """Raise `ConfigError` on Windows. Used by commands that run nodes or open their data."""
    if sys.platform == "win32":
        raise ConfigError(
            "nodes do not run on Windows: use WSL (`wsl --install`), Docker, or another machine "
            "with Linux. Clients, workers and the commands for a running cluster work here"
        )
