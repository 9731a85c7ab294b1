"""Separates the names that tenants use, and finds the tenant that django-tenants has selected.

Django is never imported for an application that has not loaded django-tenants' database backend.
"""

import sys
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, Final
from urllib.parse import quote

from broker.client.session.checks import truncate_with_hash
from broker.errors import ConfigError
from broker.wire.plain_values import plain
from broker.wire.tenants import SCOPE

_SEPARATOR: Final = " scope="
QUERY_THREAD_S: Final = 5.0
"""Time for which a blocked event loop waits for the thread that runs its Django queries."""
_ARE_QUERIES_PUBLIC: Final = ContextVar("raftmq_public_queries", default=False)


def scoped_name(name: str, scope: object, bytes_max: int) -> str:
    """Return a lock name, cache key or ID that only this scope uses."""
    if scope in (None, ""):
        if _SEPARATOR not in name:  # otherwise, it could spell a tenant's name
            return name
        scope = ""
    suffix = quote(str(plain(scope)), errors="surrogatepass")
    return truncate_with_hash(f"{name}{_SEPARATOR}{suffix}", bytes_max)


def has_django_tenants() -> bool:
    return "django_tenants.postgresql_backend.base" in sys.modules


def tenant_connection() -> Any:
    """Return this thread's connection to the tenants' database. Requires `has_django_tenants`."""
    alias = sys.modules["django_tenants.utils"].get_tenant_database_alias()
    return sys.modules["django.db"].connections[alias]


def selected_tenant() -> Any:
    """Return this thread's tenant, or None if the database does not use django-tenants' backend."""
    return getattr(tenant_connection(), "tenant", None) if has_django_tenants() else None


def selected_schema() -> str | None:
    """Return this thread's django-tenants schema, or None for the public one."""
    return scope_of_schema(getattr(selected_tenant(), "schema_name", None))


def callers_schema() -> str | None:
    """Return the schema that the calling thread or coroutine works in, or None if it is public."""
    tenant = hidden_tenant()
    return selected_schema() if tenant is None else str(tenant.schema_name)


def callers_scope() -> str | None:
    """Return the caller's tenant, for code that belongs to no Celery application.

    It combines the schema with the `raftmq_scope` of the running task's application, or else of
    every application that can be Celery's current one, which a web server's threads do not inherit.
    """
    schema, state = callers_schema(), sys.modules.get("celery._state")
    if state is None:
        return schema
    task = state.get_current_task()
    apps = [task.app] if task else [app for app in list(state._apps) if app.set_as_current]
    scopes = sorted(filter(None, {*map(_configured_scope, apps)} - {schema}))
    if len(scopes) > (0 if schema else 1):
        return repr((schema, *scopes))
    return scopes[0] if scopes else schema


def _configured_scope(app: Any) -> str | None:
    if (function := app.conf.get(SCOPE)) is None:
        return None
    scope = plain((resolve_name(function) if isinstance(function, str) else function)())
    if scope is None and (request := request_with(SCOPE)):
        scope = request.headers[SCOPE]
    return None if scope is None else str(scope)


def request_with(header: str) -> Any:
    """Return the request of the innermost running or finalized task with a header, or None."""
    tasks = getattr(sys.modules.get("celery._state"), "_task_stack", None)  # Celery is optional
    for task in reversed(tasks.stack) if tasks else ():
        if header in (task.request.headers or ()):
            return task.request
    return None


def hidden_tenant() -> Any:
    """Return the tenant that Django hides from the calling coroutine, or None.

    A coroutine gets a connection of its own, which starts in the public schema. Middleware selects
    the tenant in the thread that runs the coroutine's queries, for which this blocks the loop.
    Raises `ConfigError` if that thread is gone or stays busy.
    """
    asyncio = sys.modules.get("asyncio") if has_django_tenants() else None
    loop = asyncio and asyncio._get_running_loop()
    if asyncio is None or loop is None or selected_tenant() is None or selected_schema():
        return None
    if not _ARE_QUERIES_PUBLIC.get() and (tenant := _tenant_of_queries(asyncio, loop)) is not None:
        return tenant
    asyncio._set_running_loop(None)  # a synchronous view may have started the loop in its thread
    try:
        return _own_tenant()
    finally:
        asyncio._set_running_loop(loop)


@contextmanager
def public_queries() -> Iterator[None]:
    """Keep `hidden_tenant` from blocking, in a coroutine that has awaited its queries' schema."""
    with _ARE_QUERIES_PUBLIC.set(True):
        yield


def _tenant_of_queries(asyncio: Any, loop: Any) -> Any:
    answer: Future[Any] = Future()
    ask = import_module("asgiref.sync").sync_to_async(lambda: answer.set_result(_own_tenant()))
    asking = asyncio.Task(ask(), loop=loop, eager_start=True)  # its first step reaches the thread
    try:
        return answer.result(0 if asking.done() and asking.exception() else QUERY_THREAD_S)
    except TimeoutError:
        asking.cancel()
        raise ConfigError(
            "cannot determine the tenant of this call, because the thread for Django's queries is "
            "busy or has ended; use raftmq.aio.send or AsyncCache during the request, or select "
            "the tenant with schema_context"
        ) from None


def _own_tenant() -> Any:
    return selected_tenant() if selected_schema() else None


def scope_of_schema(schema: str | None) -> str | None:
    """Return a schema's name, or None for the public one, which belongs to no tenant."""
    if not schema:
        return None
    utils = sys.modules["django_tenants.utils"] if has_django_tenants() else None
    return None if schema == (utils.get_public_schema_name() if utils else "public") else schema
