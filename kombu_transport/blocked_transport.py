"""A stub transport for `raftmq://`, used when an application module shadows `broker`."""

from typing import Any, NoReturn

from kombu.transport import base


class BlockedTransport(base.Transport):
    """A transport that reports the name collision when the connection is first used.

    Kombu connections are lazy, and Celery creates one even for an eager task. As with any other
    unusable broker, the error is therefore raised on use rather than at configuration time.
    """

    can_parse_url = True
    driver_type = driver_name = "raftmq"
    error = ""
    """The error message. It is saved on detection because Celery changes `sys.path` temporarily."""

    def establish_connection(self) -> NoReturn:
        """Raise `ImportError`, which neither Kombu nor Celery retries."""
        raise ImportError(self.error, name="broker")

    def as_uri(self, *_: Any, **__: Any) -> NoReturn:
        """Raise `ImportError`, so that a worker fails at startup.

        The URL cannot be formatted, because masking its password requires the `broker` package.
        """
        self.establish_connection()
