"""Stops a Locust test run once enough messages have been published and received.

    locust -f benchmarks/load/locustfile.py,benchmarks/load/enough.py --headless ...

A fixed duration would be unreliable, because startup time depends on the machine.
"""

from collections import Counter
from typing import Any

import gevent
from locust import events
from locust.env import Environment

ENOUGH = 100
"""Number of publish and of consume events to wait for, including failures."""


@events.test_start.add_listener
def _count(environment: Environment, **_: Any) -> None:
    seen: Counter[str] = Counter()

    def on_request(request_type: str, **_: Any) -> None:
        seen[request_type] += 1
        if seen[request_type] == ENOUGH and min(seen["publish"], seen["consume"]) >= ENOUGH:
            assert environment.runner is not None
            # Quit from a new greenlet, because quitting also stops the calling user.
            gevent.spawn(environment.runner.quit)

    environment.events.request.add_listener(on_request)
