"""Checks whether an application uses RaftMQ, without importing the `broker` package."""

from __future__ import annotations

import logging
import re
import sys
from typing import Any

logger = logging.getLogger("kombu_transport.app.which_broker")  # its released name


def is_raftmq_app(app: Any) -> bool:
    """Return whether the application consumes from RaftMQ, without connecting."""
    connection = app.connection_for_read()
    transport = connection.get_transport_cls()
    module = sys.modules.get("kombu_transport.transport")  # already loaded for a RaftMQ URL
    if module is not None and issubclass(transport, module.Transport):
        return True
    if re.match(r"raftmqs?:/(?!/)", str(connection.hostname)):
        # Kombu would treat the whole string as a RabbitMQ host name.
        logger.error("the broker URL needs two slashes after the colon: raftmq://HOST//")
    return False
