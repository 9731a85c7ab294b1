"""The transport of `raftmq://` while an application module hides RaftMQ's package `broker`."""

from __future__ import annotations

from typing import Any, NoReturn

from kombu.transport import base


class BlockedTransport(base.Transport):
    """Reports the collision when the connection is used.

    Kombu's connections are lazy, and Celery creates one even for a task that runs eagerly. Like any
    other unusable broker, this one therefore fails when it is needed, not when it is configured.
    """

    can_parse_url = True
    driver_type = driver_name = "raftmq"
    error = ""
    """Set when the collision is found, because Celery changes `sys.path` temporarily."""

    def establish_connection(self) -> NoReturn:
        """Raise `ImportError`, which Kombu and Celery do not retry."""
        raise ImportError(self.error, name="broker")

    def as_uri(self, *_: Any, **__: Any) -> NoReturn:
        """Raise too: masking the password needs the client, and a worker should stop early."""
        self.establish_connection()
