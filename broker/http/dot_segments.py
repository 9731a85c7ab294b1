"""Lets a path contain the names "." and "..", which are written as `=.` and `=..`.

Browsers and most HTTP clients resolve dot segments before they send a request, even percent-encoded
ones, so the request would reach another route. A name that really is `=..` is written `%3D..`, as
URL encoders do anyway.
"""

from __future__ import annotations

from typing import Final

from aiohttp import web

from broker.http.web_page import Handler

ESCAPES: Final = {"=.": ".", "=..": ".."}


@web.middleware
async def unescape_dot_segments(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Replace the escapes in the path parameters. It must run before authorization and auditing."""
    resource = request.match_info.route.resource
    if resource is not None:
        segments = request.rel_url.raw_path.split("/")
        for pattern, segment in zip(resource.canonical.split("/"), segments, strict=False):
            if segment in ESCAPES and (name := pattern.strip("{}")) in request.match_info:
                request.match_info[name] = ESCAPES[segment]
    return await handler(request)
