"""The Kombu transport `raftmq://`.

It is a native transport like Kombu's pyamqp: the broker itself has exchanges, queues, prefetch and
redelivery. `driver_type` is "amqp", because Celery turns gossip and mingling on only for that name.
"""

from __future__ import annotations

import logging
import sys
import time
from importlib.metadata import PackageNotFoundError, version
from typing import Any

from amqp import exceptions as amqp
from kombu.transport import base

import kombu_transport.require_broker  # noqa: F401
from broker.client import Client
from broker.client.session.url import TLS_SCHEME
from broker.errors import RaftMQError
from kombu_transport import options, url
from kombu_transport.channel import EXCHANGE_TYPES, Channel
from kombu_transport.connection import Connection
from kombu_transport.errors import LimitReached, translated
from kombu_transport.install import Moment, install, install_for_apps
from kombu_transport.publishing import quorum_queues
from kombu_transport.publishing.missing_queues import QueueMissing
from kombu_transport.worker.shutdown import end_if_told

if "celery.app.backends" in sys.modules:
    # Without current entry points, `kombu_transport.register` has to register the result backend
    # with Celery. That is not possible while Celery itself is being imported, so do it here.
    for _scheme in (url.SCHEME, TLS_SCHEME):
        sys.modules["celery.app.backends"].BACKEND_ALIASES.setdefault(
            _scheme, "kombu_transport.results:RaftMQBackend"
        )


logger = logging.getLogger(__name__)

WARN_AGAIN_S = 30.0


class _Failures:
    """Logs that the broker cannot be reached, from the second failure in a row on.

    While a worker sends its heartbeat, Kombu repeats the attempt without logging anything, and the
    worker does nothing else. Programs that try only once get the error, so it is not logged.
    """

    def __init__(self) -> None:
        self._count, self._said = 0, -WARN_AGAIN_S

    def add(self, error: RaftMQError) -> None:
        """Count a failure."""
        self._count += 1
        now = time.monotonic()
        if self._count > 1 and now - self._said >= WARN_AGAIN_S:
            self._said = now
            logger.warning("the broker still cannot be reached, trying again: %s", error)

    def end(self) -> None:
        """Note that a connection was opened."""
        self._count = 0


_failures = _Failures()


class Transport(base.Transport):
    """The transport. Each `kombu.Connection` has one; Kombu reads most attributes from the
    class."""

    can_parse_url = True
    default_port = url.PORT

    # These are py-amqp's errors, because Kombu itself raises some of them and catches all of them.
    connection_errors = (amqp.ConnectionError, OSError)
    channel_errors = (amqp.ChannelError,)
    recoverable_connection_errors = (
        amqp.RecoverableConnectionError,
        amqp.MessageNacked,
        OSError,
    )
    recoverable_channel_errors = (
        LimitReached,
        QueueMissing,
        amqp.ContentTooLarge,
        amqp.NoConsumers,
        amqp.ResourceLocked,
    )  # all except `StorageFull`

    driver_type = quorum_queues.DriverType("amqp")
    driver_name = "raftmq"

    implements = base.Transport.implements.extend(
        asynchronous=True,
        heartbeats=True,
        batch_publish=True,
        exchange_type=EXCHANGE_TYPES,
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        url.tidy(client)
        install_for_apps()
        install(Moment.TRANSPORT)

    def driver_version(self) -> str:
        """Return the version of the installed package."""
        try:
            return version("raftmq")
        except PackageNotFoundError:  # the package is not installed, only on the path
            return "N/A"

    # --- connections and channels ---------------------------------------------------------

    def establish_connection(self) -> Connection:
        """Open a session with the first node that answers, of all nodes in the URLs.

        This takes at most the connection's `connect_timeout`, in seconds. Raise a recoverable
        connection error if no node answers, and `ConfigError` if the URL or an option is
        wrong.
        """
        client = self.client
        address = url.address_of(client)
        url.warn_of_vhost(address.vhost)
        chosen = options.parse(client.transport_options)
        timeout = client.connect_timeout or options.CONNECT_TIMEOUT_S
        broker = Client(
            url.render(address),
            timeout=chosen.request_timeout,
            connect_timeout=timeout,
            grace=chosen.session_grace,
            reconnect=chosen.reconnect_timeout,
            publish_window=chosen.publish_window,
            publish_window_bytes=chosen.publish_window_bytes,
            name=chosen.connection_name,
        )
        try:
            broker.open(timeout)
        except RaftMQError as error:
            broker.collect()
            _failures.add(error)
            end_if_told()
            raise translated(error) from error
        _failures.end()
        return Connection(broker, chosen, client)

    def verify_connection(self, connection: Connection) -> bool:
        return connection.connected

    def close_connection(self, connection: Connection) -> None:
        connection.close()
        connection.client = None

    def create_channel(self, connection: Connection) -> Channel:
        return connection.channel()

    def close_channel(self, channel: Channel) -> None:
        channel.close()

    def drain_events(self, connection: Connection, timeout: float | None = None) -> None:
        """See `Connection.drain_events`."""
        connection.drain_events(timeout)

    def _collect(self, connection: Connection | None) -> None:
        # Kombu calls this after a fork and after every error, to drop the connection without
        # sending.
        if connection is not None:
            connection.collect()

    # --- event loop and heartbeats --------------------------------------------------------

    def register_with_event_loop(self, connection: Connection, loop: Any) -> None:
        connection.register(loop)

    def unregister_from_event_loop(self, connection: Connection, loop: Any) -> None:
        connection.unregister()

    def get_heartbeat_interval(self, connection: Connection) -> float:
        """Return 0, because a program never has to send heartbeats."""
        return connection.heartbeat

    def heartbeat_check(self, connection: Connection, rate: float = 2) -> None:
        """Raise a recoverable connection error if the session has ended.

        There is nothing to send, because the client keeps its session alive in the background.
        """
        connection.check()

    # --- what Kombu asks to know ----------------------------------------------------------

    def qos_semantics_matches_spec(self, connection: Connection) -> bool:
        """Return False, because a prefetch count applies to the channel. Celery must ask for that
        as "global"."""
        return False

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return one URL with all nodes. The password is masked unless `include_password` is
        set."""
        if include_password:
            return url.render(url.address_of(self.client))
        return url.render(url.address_of(self.client, password=mask), safe=mask)

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {"hostname": url.LOCAL, "virtual_host": "/"}
