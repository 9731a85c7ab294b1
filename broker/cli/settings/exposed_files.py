"""Detects world-readable files that contain secrets."""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress

from broker.config import SECRETS, Config, option, variable


def exposed_files(config: Config, places: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning with a remedy for each world-readable file that contains a secret.

    Args:
        places: The location of each variable that was read from a file, such as `.env line 3`.
    """
    files = {"--tls-key": config.tls_key or config.tls_cert}
    files["--app-password-file"] = config.app_password_file
    files |= {f"{option(name)}-file": getattr(config, f"{name}_file") for name in SECRETS}
    files |= {
        name: places[name].rpartition(" line ")[0]
        for name in map(variable, SECRETS)
        if name in places
    }
    for setting, path in files.items():
        if path and _is_exposed(path):
            yield (
                f"every user of this machine can read {path}, which contains the value of "
                f"{setting}: run chmod o-rwx {path}"
            )


def _is_exposed(path: str) -> bool:
    """Return whether other users can read a file and traverse all of its parent directories."""
    path = os.path.realpath(path)
    with suppress(OSError):
        if not os.stat(path).st_mode & stat.S_IROTH:
            return False
        while path != (path := os.path.dirname(path)):
            if not os.stat(path).st_mode & stat.S_IXOTH:
                return False
        return True
    return False
