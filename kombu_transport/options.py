"""Names that applications import from here. `config.options` defines the transport options."""

import kombu_transport.require_broker  # noqa: F401
from broker.wire.secret_arguments import SECRET_NAMES
from kombu_transport.app.settings import safe_defaults
from kombu_transport.config.options import (
    BEYOND_GRACE_S,
    CONNECT_TIMEOUT_S,
    Options,
    apply_tls_settings,
    parse,
    parse_struct,
    with_seconds,
)

__all__ = [
    "BEYOND_GRACE_S",
    "CONNECT_TIMEOUT_S",
    "SECRET_NAMES",
    "Options",
    "apply_tls_settings",
    "parse",
    "parse_struct",
    "safe_defaults",
    "with_seconds",
]

encrypted, parsed = apply_tls_settings, parse_struct  # names of an earlier release
