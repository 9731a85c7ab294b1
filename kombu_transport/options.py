"""Names that applications import from here. `config.options` defines the transport options."""

import kombu_transport.require_broker  # noqa: F401
from broker.wire.secret_arguments import SECRET_NAMES
from kombu_transport.app.settings import safe_defaults
from kombu_transport.config.options import (
    Options,
)

__all__ = ["SECRET_NAMES", "Options", "safe_defaults"]
