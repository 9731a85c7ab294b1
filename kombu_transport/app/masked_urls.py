"""Hides passwords in `celery report` and `celery inspect report` for Celery before 5.7.

Those versions parse a URL as Kombu does. A URL with several nodes causes a ValueError, and of
several URLs only the first password is hidden. Celery 5.7 has a function of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

SCHEMES = ("raftmq", "raftmqs")


def masking_all_nodes(others: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap Celery's function that hides the password in a URL."""

    def shown(url: Any, mask: str = "**") -> Any:
        scheme, _, rest = url.partition("://") if isinstance(url, str) else ("", "", "")
        scheme = scheme.rpartition("+")[2]
        if not rest or scheme not in SCHEMES:
            return others(url, mask=mask)
        # Imported here, because every command of Celery loads this module, see `plugin`.
        import kombu_transport.require_broker  # noqa: F401
        from broker.errors import ConfigError
        from kombu_transport.results.link import address_of, masked

        try:
            return masked(address_of(f"{scheme}://{rest}"), mask)
        except ConfigError:  # the password may be the part that is written wrongly
            return f"{scheme}://{mask}"

    return shown
