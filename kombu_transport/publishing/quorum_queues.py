"""Turns off Celery's own delays for RabbitMQ's quorum queues, because this broker delays messages
itself.

    a queue with `x-queue-type: quorum` and a broker of the driver type "amqp"
        --Celery--> ETAs through exchanges and queues of its own, and a fixed prefetch

An application that used RabbitMQ before may have such queues. RaftMQ holds a task with an ETA in
any queue. If Celery delayed it too, it would run after about twice its delay. Celery calls one
function to find out whether there are quorum queues, and passes it the driver type of the
transport. For RaftMQ this module makes the function answer no.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any


class DriverType(str):
    """A string that equals "amqp" for Celery and Kombu. Its type shows that it belongs to
    RaftMQ."""


def without_quorum_queues(detect: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(detect)
    def detect_quorum_queues(app: Any, driver_type: str) -> Any:
        return (False, "") if isinstance(driver_type, DriverType) else detect(app, driver_type)

    return detect_quorum_queues
