"""Determines the current tenant, from the `raftmq_scope` setting and from the running task."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from urllib.parse import quote
from uuid import UUID

from kombu.utils.imports import symbol_by_name

from broker.client.session.checks import truncate_with_hash
from broker.errors import ConfigError
from broker.wire.keys import key_error
from broker.wire.plain_values import plain
from broker.wire.tenants import SCHEMA, SCOPE

_FUNCTION: Final = "_raftmq_scope_function"


def scope_function(app: Any) -> Callable[[], object] | None:
    """Return the function that `raftmq_scope` names. Raises `ConfigError` if it is invalid.

    Like Celery's own settings for publishing, it is read only once, because a lookup is slow.
    """
    if _FUNCTION not in vars(app):
        setting = app.conf.get(SCOPE)
        try:
            found = symbol_by_name(setting)
        except (ImportError, AttributeError, ValueError) as error:
            raise ConfigError(f"{SCOPE}: cannot import {setting!r}: {error}") from error
        if not (found is None or callable(found)):
            raise ConfigError(f"{SCOPE} is {setting!r}; it must be a function or its import path")
        vars(app)[_FUNCTION] = found
    function: Callable[[], object] | None = vars(app)[_FUNCTION]
    return function


def current_scope(app: Any) -> Any:
    """Return the result of the scope function, or else the running task's scope, or None."""
    function = scope_function(app)
    scope = None if function is None else plain(function())
    if scope is None:
        return (request := request_with(SCOPE)) and request.headers[SCOPE]
    if fault := key_error(str(scope) if isinstance(scope, UUID) else scope):
        raise ConfigError(f"the result of the {SCOPE} function {fault}")
    return str(scope)


def scope_of_call(app: Any, headers: Mapping[str, Any]) -> Any:
    """Return the scope of a call with these headers, which may name another tenant's schema."""
    if SCOPE in headers:
        return headers[SCOPE]
    if SCHEMA not in headers or scope_function(app) is None:
        return current_scope(app)
    with in_schema_of(headers):
        return current_scope(app)


def scoped_name(name: str, scope: object, bytes_max: int) -> str:
    """Return a lock name, cache key or ID that only this scope uses."""
    if scope in (None, ""):
        return name
    suffix = quote(str(plain(scope)), errors="surrogatepass")
    return truncate_with_hash(f"{name} scope={suffix}", bytes_max)


def request_with(header: str) -> Any:
    """Return the request of the innermost running or finalized task with a header, or None."""
    tasks = getattr(sys.modules.get("celery._state"), "_task_stack", None)  # Celery is optional
    for task in reversed(tasks.stack) if tasks else ():
        if header in (task.request.headers or ()):
            return task.request
    return None


def uses_schemas() -> bool:
    """Return whether the application uses tenant-schemas-celery."""
    return "tenant_schemas_celery.task" in sys.modules


def schema_headers() -> dict[str, str]:
    """Return the header that tenant-schemas-celery would add to a task that is sent now."""
    return {SCHEMA: sys.modules["django.db"].connection.schema_name} if uses_schemas() else {}


@contextmanager
def in_schema_of(headers: Mapping[str, Any], task: Any = None) -> Iterator[None]:
    """Select the django-tenants schema that a call names, if any, without a query."""
    with ExitStack() as stack:
        if (schema := headers.get(SCHEMA)) and uses_schemas():
            from django.db import connections
            from django_tenants.utils import tenant_context

            for alias in getattr(task, "get_tenant_databases", lambda: ["default"])():
                if connections[alias].schema_name != schema:
                    stack.enter_context(tenant_context(_lazy_tenant(schema), database=alias))
        yield


def _lazy_tenant(schema: str) -> Any:
    """Return a schema's tenant, which is loaded only if more than its name is read."""
    from django.utils.functional import SimpleLazyObject
    from django_tenants.postgresql_backend.base import FakeTenant
    from django_tenants.utils import get_tenant_model

    tenants = get_tenant_model().objects
    tenant = SimpleLazyObject(
        lambda: tenants.filter(schema_name=schema).first() or FakeTenant(schema)
    )
    vars(tenant)["schema_name"] = schema
    return tenant
