"""Detects aiohttp versions whose HTTP server has known vulnerabilities.

A plain installation accepts these versions to avoid conflicts with an application's lock file,
since workers never import aiohttp. The `server` extra requires a fixed version.
"""

import re
from typing import Final

lazy import aiohttp

FIXED_IN: Final = "3.14.3"


def aiohttp_warning(version: str | None = None) -> str | None:
    """Return a warning if `version` (default: the installed one) predates `FIXED_IN`."""
    if version is None:
        version = aiohttp.__version__
    if _release(version) >= _release(FIXED_IN):
        return None
    return (
        f"aiohttp {version} has known vulnerabilities that affect the HTTP port (request "
        f"smuggling, memory exhaustion). Upgrade it: pip install 'aiohttp>={FIXED_IN}'"
    )


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
