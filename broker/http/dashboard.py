"""Serves the dashboard's static files and sets browser security headers."""

import gzip
import re
from collections.abc import Awaitable, Callable
from functools import cached_property
from hashlib import sha256
from importlib.resources import files
from typing import Final, NamedTuple

from aiohttp import web

from broker.http.access import ACCESS
from broker.http.responses import error
from broker.wire.status import ClusterStatus

TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}

POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self' data:; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
)
"""The dashboard's Content Security Policy.

It allows only this node's files, so a script injected through a name or task argument cannot run.
"""

_COMMENTS_AND_INDENTATION: Final = re.compile(
    rb"^ */[/*][^\n]*(?:\n \*[^\n]*)*\n"  # whole-line comments
    rb"|^\s+"
    rb"|(?<=[;{,]) // [^\n]*",
    re.MULTILINE,
)
"""Matches indentation and comments, about 10% of the source, which are stripped before serving.

Newlines are kept so that line numbers in browser errors match the source.
"""

_AUTHORITY: Final = re.compile(r"[\w.-]+:\d+", re.ASCII)

HEADERS: Final = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}


class StaticFile:
    """A dashboard file held in memory."""

    def __init__(self, name: str, content: bytes) -> None:
        self.content_type = TYPES[name.rpartition(".")[2]]
        self.content = content
        self.etag = sha256(content).hexdigest()[:32]

    @cached_property
    def compressed(self) -> bytes:
        """The gzip-compressed content."""
        return gzip.compress(self.content, mtime=0)

    def respond(self, request: web.Request) -> web.Response:
        """Return the file, or 304 if the browser's cached copy is current."""
        # Browsers must revalidate on every load, because an upgrade changes the files.
        headers = {"Cache-Control": "no-cache", "Vary": "Accept, Accept-Encoding"}
        if any(tag.value in (self.etag, "*") for tag in request.if_none_match or ()):
            answer = web.Response(status=304, headers=headers)
        else:
            body = self.content
            if "gzip" in request.headers.get("Accept-Encoding", ""):
                body, headers["Content-Encoding"] = self.compressed, "gzip"
            answer = web.Response(
                body=body, headers=headers, content_type=self.content_type, charset="utf-8"
            )
        answer.etag = self.etag
        return answer


def read_files() -> dict[str, StaticFile]:
    """Load all dashboard files, keyed by their path relative to `broker/dashboard/`."""
    page = files("broker") / "dashboard"
    return {
        folder + each.name: StaticFile(
            each.name, _strip_comments(folder + each.name, each.read_bytes())
        )
        for folder, place in (("", page), ("vendor/", page / "vendor"))
        for each in place.iterdir()
        if each.name.rpartition(".")[2] in TYPES
    }


def _strip_comments(name: str, content: bytes) -> bytes:
    is_own_code = name.endswith((".js", ".css")) and "/" not in name
    if not is_own_code:
        return content
    return _COMMENTS_AND_INDENTATION.sub(lambda found: b"\n" * found[0].count(b"\n"), content)


class Dashboard(NamedTuple):
    """The state that an application needs to serve the dashboard."""

    files: dict[str, StaticFile]
    members: Callable[[], ClusterStatus]


PAGE: Final = web.AppKey("page", Dashboard)


def add_dashboard(app: web.Application, members: Callable[[], ClusterStatus]) -> None:
    """Add the dashboard to an application, which must also use `serve_dashboard` middleware."""
    app[PAGE] = Dashboard(read_files(), members)
    app.on_response_prepare.append(_add_headers)


async def _add_headers(request: web.Request, answer: web.StreamResponse) -> None:
    for name, value in HEADERS.items():
        answer.headers.setdefault(name, value)


def _policy(cluster: ClusterStatus) -> str:
    """Return a Content Security Policy that also allows connections to the other nodes.

    If its own node stops responding, the dashboard probes the others and redirects to one that is
    up. It cannot read their responses.
    """
    pages = [node.page for node in cluster.nodes if _AUTHORITY.fullmatch(node.page)]
    return POLICY.replace("connect-src 'self'", " ".join(["connect-src 'self'", *pages]))


@web.middleware
async def serve_dashboard(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Serve dashboard files and pass all other requests to the next handler."""
    if request.method not in ("GET", "HEAD"):
        return await handler(request)
    if request.path == "/" and "text/html" in request.headers.get("Accept", ""):
        answer = request.app[PAGE].files["index.html"].respond(request)
        if request.app[ACCESS].may_see_nodes(request):
            answer.headers["Content-Security-Policy"] = _policy(request.app[PAGE].members())
        return answer
    if not request.path.startswith("/page/"):
        return await handler(request)
    file = request.app[PAGE].files.get(request.path.removeprefix("/page/"))
    return file.respond(request) if file else error(404, f"Not Found: {request.path}")


Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
