"""The Kombu transport for `raftmq://`.

Like Kombu's pyamqp, this is a native transport: the broker itself implements exchanges, queues,
prefetch and redelivery. `driver_type` is "amqp" because Celery enables gossip and mingle only for
that value.
"""

import logging
import sys
import time
from importlib.metadata import PackageNotFoundError, version
from typing import Any

from amqp import exceptions as amqp
from kombu.transport import base

import kombu_transport.require_broker  # noqa: F401
from broker.client import Client
from broker.client.session import proven_logins
from broker.client.session.url import TLS_SCHEME
from broker.errors import RaftMQError
from broker.wire.cancellations import FOLLOWER
from kombu_transport import url
from kombu_transport.channel import EXCHANGE_TYPES, Channel
from kombu_transport.config import options
from kombu_transport.connection import Connection
from kombu_transport.errors import LimitReached, is_permanent, translate_error
from kombu_transport.install import install_for_apps
from kombu_transport.patching import install
from kombu_transport.publishing import quorum_queues
from kombu_transport.publishing.missing_queues import QueueMissing
from kombu_transport.publishing.sending import IS_BEAT
from kombu_transport.publishing.task_call import current_call
from kombu_transport.reconnection import FOLLOWING_WORKER, WORKER_MARK, Reconnection
from kombu_transport.runtime.link import masked_url
from kombu_transport.runtime.shutdown import abort_if_shutting_down
from kombu_transport.runtime.which_broker import RaftMQTransport
from kombu_transport.transport_patches import POOL_PATCHES, TRANSPORT_PATCHES
lazy from kombu_transport.contrib.flower import FLOWER_PATCHES

if "celery.app.backends" in sys.modules:
    # If the entry points are missing or outdated, `kombu_transport.register` must register the
    # result backend. It cannot do so while Celery is being imported, so do it here.
    for _scheme in (url.SCHEME, TLS_SCHEME):
        sys.modules["celery.app.backends"].BACKEND_ALIASES.setdefault(
            _scheme, "kombu_transport.results:RaftMQBackend"
        )

install(POOL_PATCHES)

logger = logging.getLogger(__name__)

WARN_INTERVAL_S = 30.0


class _ConnectFailureLog:
    """A throttled warning for consecutive connection failures.

    While a worker sends its heartbeat, Kombu retries silently and the worker does nothing else. The
    first failure is not logged, because an application that tries only once gets the exception.
    """

    def __init__(self) -> None:
        self._count, self._logged_at = 0, -WARN_INTERVAL_S

    def add(self, error: RaftMQError) -> None:
        """Count a connection failure, and log it if a warning is due."""
        self._count += 1
        now = time.monotonic()
        if self._count > 1 and now - self._logged_at >= WARN_INTERVAL_S:
            self._logged_at = now
            logger.warning("the broker is still unreachable, retrying: %s", error)

    def reset(self) -> None:
        """Reset the count after a successful connection."""
        self._count = 0


_failures = _ConnectFailureLog()


class Transport(base.Transport, RaftMQTransport):
    """The RaftMQ transport. Each `kombu.Connection` has its own instance."""

    can_parse_url = True
    default_port = url.PORT

    # Use py-amqp's exception classes, because Kombu raises some of them and catches them all.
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
        amqp.NoConsumers,
    )  # deliberately excludes `StorageFull`, and whatever `errors.is_permanent` accepts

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
        # `celery inspect stats` serializes the options, which fails for a timedelta.
        client.transport_options = options.with_seconds(client.transport_options or {})
        install_for_apps()
        install(TRANSPORT_PATCHES)
        if "flower.utils.broker" in sys.modules:
            install(FLOWER_PATCHES)

    def driver_version(self) -> str:
        """Return the version of the installed `raftmq` package."""
        try:
            return version("raftmq")
        except PackageNotFoundError:  # importable but not installed
            return "N/A"

    # --- connections and channels ---------------------------------------------------------

    def establish_connection(self) -> Connection:
        """Open a session with the first node that responds, within `connect_timeout` seconds.

        Raises a recoverable connection error if no node responds, or `ConfigError` if the URL or an
        option is invalid.
        """
        client = self.client
        address = url.checked_address_of(client)
        chosen = options.parse(client.transport_options)
        arguments = chosen.client_arguments(client.connect_timeout)
        timeout = arguments["connect_timeout"]
        reconnection = Reconnection(
            is_worker=getattr(client, WORKER_MARK, False),
            is_limited=options.limits_reconnecting(client.transport_options),
        )
        broker = Client(url.render(address), keeps_reconnecting=reconnection, **arguments)
        if worker := FOLLOWING_WORKER.get():
            broker.properties[FOLLOWER] = worker
        try:
            if (call := current_call()) is None:
                broker.open(timeout)
            else:
                call.transport = chosen
                call.connect(broker, timeout)
        except RaftMQError as error:
            broker.collect()
            if not is_permanent(error):
                _failures.add(error)
            abort_if_shutting_down()
            raise translate_error(error) from error
        _failures.reset()
        if reconnection.is_worker or IS_BEAT.get():
            proven_logins.add(broker.address)
        return Connection(broker, chosen, client, reconnection)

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
        """Wait for one event and dispatch it. See `Connection.drain_events`."""
        connection.drain_events(timeout)

    def _collect(self, connection: Connection | None) -> None:
        # Kombu calls this after a fork or an error to discard the connection without any I/O.
        if connection is not None:
            connection.collect()

    # --- event loop and heartbeats --------------------------------------------------------

    def register_with_event_loop(self, connection: Connection, loop: Any) -> None:
        connection.register(loop)

    def unregister_from_event_loop(self, connection: Connection, loop: Any) -> None:
        connection.unregister()

    def get_heartbeat_interval(self, connection: Connection) -> float:
        """Return 0, because applications never need to send heartbeats."""
        return connection.heartbeat

    def heartbeat_check(self, connection: Connection, rate: float = 2) -> None:
        """Raise a recoverable connection error if the session has ended.

        No heartbeat is sent, because the client keeps the session alive in the background.
        """
        connection.check()

    # --- introspection --------------------------------------------------------------------

    def qos_semantics_matches_spec(self, connection: Connection) -> bool:
        """Return False, so that Celery sets `global` QoS. Prefetch limits apply per channel."""
        return False

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return a URL that lists all nodes, masking the password unless `include_password`."""
        if include_password:
            return url.render(url.address_of(self.client))
        return masked_url(url.address_of(self.client, password=mask), mask)

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {"hostname": url.LOCAL, "virtual_host": "/"}
