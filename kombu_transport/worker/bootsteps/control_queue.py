"""Gives each worker a control queue of its own, so that its name need not be unique.

Celery names the queue after the worker. Replicas would then share it, so that a command reaches
only one of them, or lock each other out, as would a killed predecessor.
"""

import logging
import re
import secrets
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from broker.client import Client
from broker.errors import RaftMQError

logger = logging.getLogger(__name__)

TIMEOUT_S: Final = 2.0
_TOKEN_BYTES: Final = 4

_own_names: Final[deque[str]] = deque(maxlen=16)  #: the last queues of this process


def naming_uniquely(get_queue: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `Mailbox.get_queue`, which Celery calls each time that a worker starts to listen."""

    def get_own_queue(hostname: str, *args: Any, **options: Any) -> Any:
        queue = get_queue(f"{hostname}.{secrets.token_hex(_TOKEN_BYTES)}", *args, **options)
        if queue.durable:  # it keeps commands for a restarted worker, which finds it by name
            queue = get_queue(hostname, *args, **options)
        _own_names.append(queue.name)
        return queue

    return get_own_queue


def warn_of_shared_name(consumer: Any, client: Client) -> None:
    """Log a warning if another worker has this worker's name."""
    name = consumer.hostname
    with suppress(RaftMQError):  # the consumer handles an outage
        if _is_shared(client, name, consumer.app.control.mailbox.exchange.name):
            logger.warning(
                "Another worker is also named %s. Both run tasks and control commands, but "
                "`celery inspect`, Flower and the task history cannot tell them apart. Give each "
                "its own name with --hostname.",
                name,
            )


def _is_shared(client: Client, name: str, exchange: str) -> bool:
    vhost = client.address.vhost
    pattern = re.compile(rf"{re.escape(name)}(\.\w{{{2 * _TOKEN_BYTES}}})?\.{re.escape(exchange)}")
    bindings = client.inspect("bindings", timeout=TIMEOUT_S, vhost=vhost, exchange=exchange)
    others = {each["queue"] for each in bindings if pattern.fullmatch(each["queue"])}
    others.difference_update(list(_own_names))
    # One queue may be that of a killed predecessor. The sessions show that, but a large fleet
    # cannot afford to list them for each worker.
    if len(others) != 1:
        return bool(others)
    return any(
        each["connected"] and each["id"] != client.session and each["info"].get("worker") == name
        for each in client.inspect("sessions", timeout=TIMEOUT_S)
        if each["vhost"] == vhost
    )
