"""Warns if a node runs on a version of aiohttp whose HTTP server has known vulnerabilities.

A plain install accepts such versions, so that RaftMQ fits into the lock file of an application,
whose workers never import aiohttp. The extra `server` requires a fixed one.
"""

from __future__ import annotations

import re
from typing import Final

FIXED_IN: Final = "3.14.3"


def aiohttp_warning(version: str | None = None) -> str | None:
    """Return a warning if this version, by default the installed one, is older than `FIXED_IN`."""
    if version is None:
        import aiohttp

        version = aiohttp.__version__
    if _release(version) >= _release(FIXED_IN):
        return None
    return (
        f"aiohttp {version} has known vulnerabilities that affect the HTTP port (request "
        f"smuggling, memory exhaustion). Upgrade it: pip install 'aiohttp>={FIXED_IN}'"
    )


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
