"""The HTTP server of a node, which serves the API and the dashboard.

`GET /` returns the dashboard's index.html to browsers and the list of routes to other clients. The
dashboard's assets are served under `/page/` and require no login, because they contain no cluster
data. The headers of index.html include the addresses of the other nodes only after a login.

`routes.py` defines the routes, and `access.py` authenticates and authorizes requests. Request
bodies must be JSON with the matching content type, and are limited to `BODY_BYTES_MAX` bytes by
default. Browsers are served only under known host names (`KnownHosts`). Together, these rules
prevent another website from reading or changing anything through a visitor's browser.

Errors are JSON: {"error": "..."}. A node that is waiting for a quorum reports healthy but not
ready, because restarting it would not help.
"""

import asyncio
import logging
import re
from collections.abc import Callable
from functools import partial

from aiohttp import web, web_app

from broker.config import Config
from broker.http.access import (
    ACCESS,
    PUBLIC_HANDLERS,
    HttpAuthenticator,
    UserDirectory,
    hide_versions,
    require_login,
    response_or_error,
)
from broker.http.auditing import ACCEPTED_FIELDS, AcceptedFields
from broker.http.client_pool import ClientPool, own_url
from broker.http.dashboard import Handler, add_dashboard, serve_dashboard
from broker.http.dot_segments import unescape_dot_segments
from broker.http.endpoints import BODY_BYTES_MAX, LARGE_BYTES_MAX, OPEN, large_bytes_max
from broker.http.known_hosts import KnownHosts
from broker.http.known_hosts import known_hosts as known_hosts
from broker.http.malformed_requests import requests_logger
from broker.http.node_handlers import DOCUMENT, EngineView, LazyOpenApiDocument, NodeHandlers
from broker.http.openapi import document
from broker.http.overview import ClusterHandlers
from broker.http.request_progress import report_progress
from broker.http.responses import error
from broker.http.routes import routes
from broker.text.formatting import excerpt

logger = logging.getLogger(__name__)

SHUTDOWN_S = 1.0
"""Grace period in seconds for open HTTP connections when the node shuts down."""

MISDIRECTED = 421

_HOSTS = web.AppKey("hosts", KnownHosts)


async def start_web(
    engine_view: EngineView,
    host: str,
    port: int,
    clients: str = "",
    hosts: KnownHosts | None = None,
    listen: Callable[[Callable[[], asyncio.BaseProtocol]], None] | None = None,
    ca: str | None = None,
    users: UserDirectory | None = None,
    config: Config | None = None,
) -> web.AppRunner:
    """Start the HTTP server on the running event loop.

    Args:
        engine_view: The node to report on.
        host: Address to listen on.
        port: Port to listen on.
        clients: The node's client address as host:port. If empty, routes that need a cluster
            client (messages, locks, caches and others) are omitted.
        hosts: Host names that browsers may use. By default, only IP addresses and local names.
        listen: If given, it is called with the protocol factory and no socket is opened.
        ca: CA file for node certificates; "" uses the system CAs and None disables TLS.
        users: The user accounts. None allows every request.
        config: The node's settings, which limit the size of a request. None uses the defaults.

    Returns:
        The runner. Call its `cleanup()` to stop the server.

    Raises:
        OSError: The address cannot be bound.
    """
    own_key = users.own_key if users is not None else b""
    made_by = ClientPool(partial(own_url, clients, ca), own_key) if clients else None
    app = application(engine_view, hosts, made_by, users, config)
    runner = web.AppRunner(
        app, access_log=None, shutdown_timeout=SHUTDOWN_S, logger=requests_logger()
    )
    await runner.setup()
    try:
        if listen is None:
            await web.TCPSite(runner, host, port).start()
        else:
            assert runner.server is not None
            listen(runner.server)
    except OSError:
        await runner.cleanup()
        raise
    return runner


def application(
    engine_view: EngineView,
    hosts: KnownHosts | None = None,
    clients: ClientPool | None = None,
    users: UserDirectory | None = None,
    config: Config | None = None,
) -> web.Application:
    """Build the aiohttp application without binding a socket."""
    app = web.Application(
        middlewares=[
            report_progress,
            _json_errors,
            _known_hosts,
            unescape_dot_segments,
            serve_dashboard,
            require_login,
            _json_posts,
        ],
        client_max_size=BODY_BYTES_MAX,
    )
    add_dashboard(app, lambda: engine_view.members())
    app[LARGE_BYTES_MAX] = large_bytes_max(config or Config())
    app[_HOSTS] = hosts or KnownHosts()
    app[ACCESS] = HttpAuthenticator(users)
    app.on_response_prepare.append(hide_versions)
    app[PUBLIC_HANDLERS] = set()
    app[ACCEPTED_FIELDS] = {}
    cluster = ClusterHandlers(engine_view)
    app.on_startup.append(cluster.bind_loop)
    table = routes(NodeHandlers(engine_view), cluster)
    app[DOCUMENT] = LazyOpenApiDocument(lambda: document(table))
    for route in table:
        if clients is not None or not route.needs_client:
            answer = route.handler(clients)
            # aiohttp's default pattern excludes braces, which a name may contain.
            pattern = re.sub(r"\{(\w+)\}", r"{\1:[^/]+}", route.path)
            app.add_routes([web.route(route.method, pattern, answer)])
            accepted = AcceptedFields(tuple(route.query or ()), route.body_fields)
            app[ACCEPTED_FIELDS][answer] = accepted
            if route.role is OPEN:
                app[PUBLIC_HANDLERS].add(answer)
    if clients is not None:
        app.on_shutdown.append(clients.close)
    app.on_cleanup.append(_release_handlers)
    return app


async def _release_handlers(_: web.Application) -> None:
    """Clear aiohttp's global cache, which would keep a rebuilt node's previous state in memory."""
    web_app._cached_build_middleware.cache_clear()


@web.middleware
async def _known_hosts(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject cross-site writes, and browser requests that use an unknown host name.

    With security on, any host name is allowed, because the browser does not send the login cookie
    to another site's host name.
    """
    if not request.app[ACCESS].is_security_off(request):
        return await handler(request)
    fault = request.app[_HOSTS].rejection_reason(request.method, request.path, request.headers)
    return error(MISDIRECTED, fault) if fault else await handler(request)


@web.middleware
async def _json_posts(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject non-JSON request bodies, which an HTML form on any website could send."""
    taken = request.match_info.http_exception is None
    if taken and request.method in ("POST", "PUT") and request.content_type != "application/json":
        return error(415, "the request must be JSON, with Content-Type: application/json")
    return await handler(request)


@web.middleware
async def _json_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await response_or_error(request, handler)
    except Exception as fault:
        if isinstance(fault, OSError) and request.transport is None:
            return error(400, "the connection closed before the request was complete")
        # A bug in a handler must not stop the node, but its traceback belongs in the log.
        logger.exception("%s %s failed", request.method, excerpt(request.path))
        return error(500, "internal server error; see the node's log for details")
