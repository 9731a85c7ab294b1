"""Serves a coroutine as an async view, through Django's handlers and the tenant middleware."""

import asyncio
import json

from asgiref.testing import ApplicationCommunicator
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import connection
from django.http import JsonResponse
from django.test import RequestFactory, override_settings
from django.urls import path

from tests.kombu_transport.tenants.project import SOON_S, TENANTS

HANDLERS = ["asgi", "asgi with sync middleware", "wsgi", "wsgi with asyncio.run"]
MIDDLEWARE = [
    "django_tenants.middleware.main.TenantMainMiddleware",
    "django.middleware.common.CommonMiddleware",
]
urlpatterns = []


def sync_only(get_response):
    return lambda request: get_response(request)


def serve(handler, answer):
    """Return what `answer(schema)` returns in a coroutine, for a request of each tenant."""

    async def view(request):
        return JsonResponse(answer(request.tenant.schema_name), safe=False)

    urlpatterns[:] = [path("", (lambda r: asyncio.run(view(r))) if "run" in handler else view)]
    middleware = MIDDLEWARE + ([f"{__name__}.sync_only"] if "middleware" in handler else [])
    with override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=middleware, ALLOWED_HOSTS=TENANTS):
        bodies = asyncio.run(_asgi()) if "asgi" in handler else list(map(_wsgi, TENANTS))
    return list(map(json.loads, bodies))


def _wsgi(host):
    try:
        return WSGIHandler()(RequestFactory().get("/", HTTP_HOST=host).environ, print).content
    finally:
        connection.set_schema_to_public()


async def _asgi():
    async def get(host):
        scope = {"type": "http", "method": "GET", "path": "/"}
        scope["headers"] = [(b"host", host.encode())]
        request = ApplicationCommunicator(ASGIHandler(), scope)
        await request.send_input({"type": "http.request"})
        assert (await request.receive_output(SOON_S))["status"] == 200
        body = (await request.receive_output(SOON_S))["body"]
        await request.wait(SOON_S)
        return body

    return await asyncio.gather(*map(get, TENANTS))
