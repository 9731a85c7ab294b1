"""Queue statistics for Flower's "Broker" page.

Flower selects a broker class by URL scheme and has no hook for additional schemes. This module
wraps the selection and intercepts only RaftMQ's schemes.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

from kombu import Connection

from broker.client import Client
from broker.client.session.url import TLS_SCHEME
from kombu_transport.patching import Patch
from kombu_transport.url import SCHEME


class FlowerBroker:
    """RaftMQ's implementation of Flower's broker interface."""

    def __init__(
        self,
        broker_url: str,
        *_: Any,
        broker_options: Any = None,
        broker_use_ssl: Any = None,
        **__: Any,
    ) -> None:
        self._url, self._ssl = broker_url, broker_use_ssl or False
        self._options = dict(broker_options or {})

    async def queues(self, names: Iterable[str]) -> list[dict[str, Any]]:
        """Return statistics for the named queues that exist, using RabbitMQ's field names."""
        return await asyncio.to_thread(self._queues, set(names))

    def _queues(self, names: set[str]) -> list[dict[str, Any]]:
        with Connection(self._url, ssl=self._ssl, transport_options=self._options) as connection:
            client: Client = connection.default_channel.connection.broker
            seen = client.inspect("queues")
            vhost = client.address.vhost
        return [
            {
                "name": queue["name"],
                "messages": queue["ready"] + queue["checked_out"] + queue["scheduled"],
                "messages_ready": queue["ready"],
                "messages_unacknowledged": queue["checked_out"],
                "consumers": queue["consumers"],
            }
            for queue in seen
            if queue["name"] in names and queue["vhost"] == vhost
        ]


def choosing_raftmq(choose_other: Callable[..., Any], _: object) -> Callable[..., Any]:
    def choose(cls: type, broker_url: str, *args: Any, **options: Any) -> Any:
        if broker_url.partition(":")[0] in (SCHEME, TLS_SCHEME):
            return FlowerBroker(broker_url, *args, **options)
        return choose_other(cls, broker_url, *args, **options)

    return choose


FLOWER_PATCHES: Final = (
    Patch(
        "flower.utils.broker:Broker.__new__",
        choosing_raftmq,
        "Flower has a fixed list of URL schemes.",
    ),
)
