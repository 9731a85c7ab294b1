"""A patch that disables Celery's delayed delivery for RabbitMQ quorum queues.

If an AMQP broker has a queue with `x-queue-type: quorum`, Celery routes ETA tasks through its own
delay exchanges and queues, and uses a fixed prefetch count.

An application that migrated from RabbitMQ may still declare quorum queues. RaftMQ delays ETA tasks
natively in every queue, so if Celery delayed them too, they would run after about twice their
delay. Celery detects quorum queues with a single function, which receives the transport's driver
type. This module makes that function report no quorum queues for RaftMQ.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any


class DriverType(str):
    """A string that compares equal to "amqp" but whose type identifies the RaftMQ transport."""


def without_quorum_queues(detect: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(detect)
    def detect_quorum_queues(app: Any, driver_type: str, *args: Any, **options: Any) -> Any:
        if isinstance(driver_type, DriverType):
            return False, ""
        return detect(app, driver_type, *args, **options)

    return detect_quorum_queues
