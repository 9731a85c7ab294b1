"""Keeps the headers from an application's task router when RaftMQ adds its own.

Celery discards a route's headers, such as a fairness key, if the call has any headers.
"""

from typing import Any


def with_headers(app: Any, options: dict[str, Any], headers: dict[str, Any]) -> dict[str, Any]:
    """Return a call's options with `headers`, which must include the call's own, if it has any."""
    if options.get("headers") is None:
        options = keeping_route_headers(app, options)
    return {**options, "headers": headers}


def keeping_route_headers(app: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Return a call's options, such that its headers are added to those of its route."""
    router = options.get("router")
    if isinstance(router, _MergingRouter) or not (router or app.conf.task_routes):
        return options
    return {**options, "router": _MergingRouter(router or app.amqp.router)}


class _MergingRouter:
    """Wraps a Celery router, so that the application's routing functions still run only once."""

    def __init__(self, router: Any) -> None:
        self._router = router

    def route(self, options: dict[str, Any], *args: Any, **kwargs: Any) -> dict[str, Any]:
        options = dict(options)
        headers = options.pop("headers", None) or {}
        route = self._router.route(options, *args, **kwargs)
        return {**route, "headers": {**(route.get("headers") or {}), **headers}}
