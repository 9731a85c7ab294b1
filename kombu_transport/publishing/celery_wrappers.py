"""Wrappers for the Celery methods that send groups and retries. See `install` for the reasons.

Applications on other brokers call these wrappers too, so the rest of RaftMQ is imported only for
RaftMQ connections and tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Final

DRIVER: Final = "raftmq"


def publishing_in_batch(apply_tasks: Callable[..., Iterator[Any]], _: object) -> Callable[..., Any]:
    @wraps(apply_tasks)
    def apply_in_batch(
        self: Any, tasks: Any, producer: Any = None, app: Any = None, *args: Any, **options: Any
    ) -> Iterator[Any]:
        app = app or self.app
        with app.producer_or_acquire(producer) as used:
            results = apply_tasks(self, tasks, used, app, *args, **options)
            transport = getattr(used.connection, "transport", None)
            if getattr(transport, "driver_name", "") == DRIVER:
                from kombu_transport.publishing.groups import publish_in_batch

                results = publish_in_batch(results, used, app, options)
            yield from results

    return apply_in_batch


def keeping_arguments_hidden(
    signature_from_request: Callable[..., Any], _: object
) -> Callable[..., Any]:
    @wraps(signature_from_request)
    def signature_with_reprs(self: Any, request: Any = None, *args: Any, **options: Any) -> Any:
        signature = signature_from_request(self, request, *args, **options)
        request = self.request if request is None else request
        if "fencing_token" in vars(request):  # only RaftMQ adds this header
            from kombu_transport.publishing.hidden_arguments import keep_hidden

            keep_hidden(self.app, request, signature)
        return signature

    return signature_with_reprs
