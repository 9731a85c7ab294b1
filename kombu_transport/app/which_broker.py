"""Determines whether an application uses RaftMQ, without importing `broker`."""

from __future__ import annotations

import logging
import re
import sys
from typing import Any

logger = logging.getLogger(__name__)


def is_raftmq_app(app: Any) -> bool:
    """Return whether an application consumes from RaftMQ. This does not connect."""
    connection = app.connection_for_read()
    transport = connection.get_transport_cls()
    module = sys.modules.get("kombu_transport.transport")  # loaded by now if the URL is RaftMQ's
    if module is not None and issubclass(transport, module.Transport):
        return True
    if re.match(r"raftmqs?:/(?!/)", str(connection.hostname)):
        # Kombu uses the whole string as the host name of a RabbitMQ server.
        logger.error("the broker's URL needs two slashes after the colon: raftmq://HOST//")
    return False
