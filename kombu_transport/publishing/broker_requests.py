"""Requests that a running task makes of its broker, and that must not fail in an outage."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from broker.client import Client
from broker.errors import ConfigError, Unavailable
from broker.task_model.dead_letters import is_dead_place
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.publishing.sending import Sending
from kombu_transport.publishing.task_call import TaskCall
from kombu_transport.runtime.client import borrow_client

T = TypeVar("T")


def with_broker(app: Any, request: Callable[[Client], T]) -> T | None:
    """Make an idempotent request, waiting through an outage like a task that sends another."""
    call = TaskCall(app, {})
    while True:
        try:
            with Sending(app, {}, call), borrow_client(app) as client:
                call.connect(client, client.timeout)
                return call.run(request, client)
        except (Unavailable, BrokerUnavailable):
            continue
        except ConfigError:  # the application publishes to another kind of broker
            return None


def live_messages(client: Client, task_id: str) -> list[Any]:
    return [each for each in client.find_tasks([task_id])[task_id] if is_live(each)]


def is_live(place: Any) -> bool:
    """Return whether a message in the broker can still run, that is, it is not a dead letter."""
    return not is_dead_place(place.queue, place.state)
