"""Raises the process's limit on open file descriptors.

The default soft limit is low, often 1,024, to protect programs that use select(). A node doesn't
use select(), so it can raise the soft limit to the hard limit.
"""

import resource
from contextlib import suppress

from broker.config import FILES_CLIENTS_MIN, FILES_SPARE

SPARE = FILES_SPARE
MAC_FILES_MAX = 10_240
"""Highest limit that macOS accepts, although it reports the hard limit as unlimited."""


def raise_limit() -> int:
    """Raise the open file limit as far as the system allows, and return the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard, max(soft, MAC_FILES_MAX)):
        with suppress(OSError, ValueError):  # the system may enforce a limit that it doesn't report
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return limit
    return soft


def file_limit_warning(limit: int, sessions_max: int) -> str:
    """Return a warning if the open file limit is low, otherwise "".

    Few clusters reach `sessions_max`, so a limit that allows `FILES_CLIENTS_MIN` clients suffices.
    """
    if limit == resource.RLIM_INFINITY or limit >= min(sessions_max, FILES_CLIENTS_MIN) + SPARE:
        return ""
    return (
        f"the open file limit is {limit}, but sessions_max is {sessions_max}: the node will "
        f"reject clients beyond about {max(limit - SPARE, 0)}. Raise the hard limit to "
        f"{sessions_max + SPARE} (LimitNOFILE= in a systemd unit, --ulimit nofile= for a "
        "container)"
    )
