"""The HTTP server of a node: its paths, the files of the web page, and the headers for browsers.

    GET / from a browser --> index.html        GET / from a program --> the list of all paths
    GET /page/...        --> the other files

The files of the web page need no login, because they contain no data of the cluster. Only after a
login do the headers of index.html have the addresses of the other nodes.

`routes.py` has the table of all paths, and `access.py` checks users and roles. Request bodies are
JSON with its content type, and have at most `BODY_BYTES_MAX` bytes. The node answers browsers only
under known host names (`KnownHosts`). So a web page of another site cannot read or change anything
through the browser of its visitor.

Errors are JSON: {"error": "..."}. A node that waits for a quorum is healthy but not ready, because
a restart would not help.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from urllib.parse import quote

from aiohttp import web

from broker.http.access import (
    ACCESS,
    OPEN_ANSWERS,
    Users,
    WebAccess,
    hide_versions,
    known_users,
    told_as_json,
)
from broker.http.answers import error, failure
from broker.http.audited import ACCEPTED_FIELDS, AcceptedFields
from broker.http.dot_segments import unescape_dot_segments
from broker.http.endpoints import BODY_BYTES_MAX, OPEN
from broker.http.known_hosts import KnownHosts
from broker.http.known_hosts import known_hosts as known_hosts
from broker.http.malformed_requests import requests_logger
from broker.http.node_pages import DOCUMENT, Documents, EngineView, NodePages
from broker.http.openapi import document
from broker.http.overview import ClusterPages
from broker.http.page_clients import WebClients
from broker.http.request_progress import report_progress
from broker.http.routes import routes
from broker.http.web_page import Handler, add_page, serve_page
from broker.wire.status import excerpt

logger = logging.getLogger(__name__)

SHUTDOWN_S = 1.0
"""How long open HTTP connections may still be served when the node stops."""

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
    users: Users | None = None,
) -> web.AppRunner:
    """Serve in the running event loop until the runner's `cleanup()`. Raise `OSError` if the node
    cannot listen there.

    clients: host:port where this node serves clients; "": leave out the paths that need a client,
    for example those for messages, locks and caches.
    hosts: the host names that browsers may use; None: addresses, and names without a dot.
    listen: called with the factory for the protocol of new connections, instead of listening here.
    ca: file with the CA for the nodes' certificates; "": the CAs of the system; None: no TLS.
    users: None allows every request.
    """
    scheme, query = ("raftmq", "") if ca is None else ("raftmqs", f"?ca={quote(ca)}" if ca else "")
    own_key = users.own_key if users is not None else b""
    made_by = (
        WebClients(lambda vhost: f"{scheme}://{clients}/{vhost}{query}", own_key)
        if clients
        else None
    )
    app = application(engine_view, hosts, made_by, users)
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
    clients: WebClients | None = None,
    users: Users | None = None,
) -> web.Application:
    """The application without a socket, as tests use it."""
    app = web.Application(
        middlewares=[
            report_progress,
            _json_errors,
            _known_hosts,
            unescape_dot_segments,
            serve_page,
            known_users,
            _json_posts,
        ],
        client_max_size=BODY_BYTES_MAX,
    )
    add_page(app, lambda: engine_view.members())
    app[_HOSTS] = hosts or KnownHosts()
    app[ACCESS] = WebAccess(users)
    app.on_response_prepare.append(hide_versions)
    app[OPEN_ANSWERS] = set()
    app[ACCEPTED_FIELDS] = {}
    cluster = ClusterPages(engine_view)
    app.on_startup.append(cluster.begin)
    table = routes(NodePages(engine_view), cluster)
    app[DOCUMENT] = Documents(lambda: document(table))
    for route in table:
        if clients is not None or not route.asks_cluster:
            answer = route.handler(clients)
            app.add_routes([web.route(route.method, route.path, answer)])
            accepted = AcceptedFields(tuple(route.query or ()), route.body_fields)
            app[ACCEPTED_FIELDS][answer] = accepted
            if route.role is OPEN:
                app[OPEN_ANSWERS].add(answer)
    if clients is not None:
        app.on_shutdown.append(clients.close)
    return app


@web.middleware
async def _known_hosts(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse browsers that use an unknown host name, and changes by pages of other sites.

    If users log in, every host name is allowed: the browser has no cookie for the name of another
    site.
    """
    if not request.app[ACCESS].is_off():
        return await handler(request)
    fault = request.app[_HOSTS].fault(request.method, request.path, request.headers)
    return error(MISDIRECTED, fault) if fault else await handler(request)


@web.middleware
async def _json_posts(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse bodies that are not JSON, because a form on any web page could send those."""
    taken = request.match_info.http_exception is None
    if taken and request.method in ("POST", "PUT") and request.content_type != "application/json":
        return error(415, "send JSON, as content type application/json")
    return await handler(request)


@web.middleware
async def _json_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except web.HTTPException as fault:
        return told_as_json(request, fault)
    except Exception as fault:
        if (told := failure(fault)) is not None:
            return told
        if isinstance(fault, OSError) and request.transport is None:
            return error(400, "the connection closed before the request was complete")
        # A bug in a handler must not stop the node, and its traceback must be in the log.
        logger.exception("%s %s failed", request.method, excerpt(request.path))
        return error(500, "this request failed because of a bug; the node's log has the details")
