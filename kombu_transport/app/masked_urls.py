"""Password masking for `celery report` and `celery inspect report` before Celery 5.7.

These versions use Kombu's URL parser, which raises `ValueError` for a URL with several nodes and
masks only the first password in a list of URLs. Celery 5.7 has its own masking function.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kombu_transport.patching import Patch

SCHEMES = ("raftmq", "raftmqs")


def masking_all_nodes(others: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap Celery's URL sanitizer so that it supports multi-node RaftMQ URLs."""

    def shown(url: Any, mask: str = "**", *args: Any, **options: Any) -> Any:
        scheme, _, rest = url.partition("://") if isinstance(url, str) else ("", "", "")
        scheme = scheme.rpartition("+")[2]
        if not rest or scheme not in SCHEMES:
            return others(url, mask, *args, **options)
        # Imported lazily because every Celery command loads this module (see `plugin`).
        import kombu_transport.require_broker  # noqa: F401
        from broker.errors import ConfigError
        from kombu_transport.runtime.link import address_of, masked_url

        try:
            return masked_url(address_of(f"{scheme}://{rest}"), mask)
        except ConfigError:  # the malformed part may be the password
            return f"{scheme}://{mask}"

    return shown


COMMAND_LINE_PATCHES: Final = (
    Patch(
        "celery.app.utils:maybe_sanitize_url",
        masking_all_nodes,
        "`celery report` cannot parse a URL with several nodes.",
    ),
)
