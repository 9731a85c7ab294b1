"""Supports the names "." and ".." in URL paths, escaped as `=.` and `=..`.

Browsers and most HTTP clients resolve dot segments, even percent-encoded ones, before sending a
request, which would then reach a different route. A literal `=..` is written `%3D..`, as URL
encoders do anyway.
"""

from typing import Final

from aiohttp import web

from broker.http.dashboard import Handler

ESCAPES: Final = {"=.": ".", "=..": ".."}


@web.middleware
async def unescape_dot_segments(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Unescape dot segments in path parameters. Must run before authorization and auditing."""
    resource = request.match_info.route.resource
    if resource is not None:
        segments = request.rel_url.raw_path.split("/")
        for pattern, segment in zip(resource.canonical.split("/"), segments, strict=False):
            if segment in ESCAPES and (name := pattern.strip("{}")) in request.match_info:
                request.match_info[name] = ESCAPES[segment]
    return await handler(request)
