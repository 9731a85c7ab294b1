"""Determines the current tenant, from `raftmq_scope` or django-tenants and from the running task.

This is also the only module that selects django-tenants' schemas.
"""

import copy
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from uuid import UUID

from kombu.utils.imports import symbol_by_name
lazy from asgiref.sync import sync_to_async
lazy from django.db import connections
lazy from django.utils.functional import SimpleLazyObject

from broker.client.scopes import (
    has_django_tenants,
    hidden_tenant,
    public_queries,
    request_with,
    scope_of_schema,
    selected_schema,
    selected_tenant,
    tenant_connection,
)
from broker.errors import ConfigError
from broker.wire.keys import key_error
from broker.wire.plain_values import plain
from broker.wire.tenants import SCHEMA, SCOPE

_FUNCTION: Final = "_raftmq_scope_function"
_LEFT_OVER: Final = "_raftmq_left_over"  #: holds the tenant's `id`, so that no copy has the mark


def scope_function(app: Any) -> Callable[[], object] | None:
    """Return the function that `raftmq_scope` names, or else `selected_schema` if it applies.

    Like Celery's own settings for publishing, the setting is read only once, because a lookup is
    slow. Django may be set up after that. Raises `ConfigError` if the setting is invalid.
    """
    if _FUNCTION not in vars(app):
        vars(app)[_FUNCTION] = function_in_setting(app, SCOPE)
    function: Callable[[], object] | None = vars(app)[_FUNCTION]
    return selected_schema if function is None and has_django_tenants() else function


def function_in_setting(app: Any, name: str) -> Any:
    """Return the function that a setting holds or names, or None. Raises `ConfigError`."""
    setting = app.conf.get(name)
    try:
        found = symbol_by_name(setting)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(f"{name}: cannot import {setting!r}: {error}") from error
    if not (found is None or callable(found)):
        raise ConfigError(f"{name} is {setting!r}; it must be a function or its import path")
    return found


def current_scope(app: Any) -> Any:
    """Return the result of the scope function, or else the running task's scope, or None."""
    function = scope_function(app)
    scope: object
    if function is None:
        scope = None
    elif function is selected_schema:
        scope = chosen_schema(tenant_of_view())
    elif (tenant := tenant_of_view()) is None:
        scope = plain(function())
    else:
        with in_schema(tenant):
            scope = plain(function())
    if scope is None:
        if function is selected_schema and uses_schemas():
            return None  # the task has left its schema, and what it sends runs in the public one
        return (request := request_with(SCOPE)) and request.headers[SCOPE]
    if fault := key_error(str(scope) if isinstance(scope, UUID) else scope):
        raise ConfigError(f"the result of the {SCOPE} function {fault}")
    return str(scope)


def chosen_schema(hidden: Any = None) -> str | None:
    """Return the schema of a hidden or else the selected tenant, unless it is left over."""
    tenant = selected_tenant() if hidden is None else hidden
    if tenant is None or is_left_over(tenant):
        return None
    return scope_of_schema(str(tenant.schema_name))


def is_left_over(tenant: Any) -> bool:
    """Return whether a tenant is selected only because an earlier task did not reset it."""
    return bool(getattr(tenant, "__dict__", {}).get(_LEFT_OVER) == id(tenant))


def tasks_keep_schemas(app: Any) -> bool:
    """Return whether the scope is the selected schema, which nothing resets between tasks."""
    return scope_function(app) is selected_schema and not uses_schemas()


@contextmanager
def marking_left_over() -> Iterator[None]:
    """Keep a schema that the block leaves selected from becoming the scope of later calls.

    It stays selected, as on other brokers. The mark is on a copy, because the application may
    select the same tenant object again, and `schema_context` restores the object that it found.
    """
    before = selected_tenant()
    try:
        yield
    finally:
        if chosen_schema() not in (None, None if before is None else chosen_schema(before)):
            connection = tenant_connection()
            connection.tenant = tenant = copy.copy(connection.tenant)
            vars(tenant)[_LEFT_OVER] = id(tenant)


def tenant_of_view() -> Any:
    """Return `hidden_tenant`, or None in a task that has its tenant in a header."""
    if not has_django_tenants() or request_with(SCOPE) or request_with(SCHEMA):
        return None
    return hidden_tenant()


def scope_of_call(app: Any, headers: Mapping[str, Any]) -> Any:
    """Return the scope of a call with these headers, which may name another tenant's schema."""
    if SCOPE in headers:
        return headers[SCOPE]
    if SCHEMA not in headers:
        return current_scope(app)
    if scope_function(app) in (None, selected_schema):
        return scope_of_schema(headers[SCHEMA])
    with in_schema_of(headers):
        return current_scope(app)


def delivered_scope(app: Any, headers: Mapping[str, Any]) -> Any:
    """Return the scope in which a message was sent, whichever schema the worker has selected."""
    if SCOPE not in headers and SCHEMA not in headers and scope_function(app) is selected_schema:
        return None
    return scope_of_call(app, headers)


def uses_schemas() -> bool:
    """Return whether tasks carry their schema in a header, which tenant-schemas-celery adds."""
    return "tenant_schemas_celery.task" in sys.modules


def schema_headers() -> dict[str, str]:
    """Return the header of tenant-schemas-celery for a task that is sent now."""
    if not uses_schemas():
        return {}
    tenant = tenant_of_view()
    return {SCHEMA: (sys.modules["django.db"].connection if tenant is None else tenant).schema_name}


def other_schemas() -> list[str]:
    """Query the schemas of all django-tenants tenants except the current one."""
    if (tenant := selected_tenant()) is None:
        return []
    from django_tenants.utils import get_tenant_model

    others = get_tenant_model().objects.exclude(schema_name=tenant.schema_name)
    return list(others.values_list("schema_name", flat=True))


async def in_callers_schema(call: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap `call` so that another thread runs it with the caller's django-tenants tenant.

    That is the tenant of the thread in which Django runs the caller's queries.
    """
    if not has_django_tenants():
        return call
    tenant = await sync_to_async(selected_tenant)()
    with public_queries():
        if tenant is not None and not scope_of_schema(tenant.schema_name):
            tenant = tenant_of_view() or tenant
    return call if tenant is None else in_schema(tenant)(call)


@contextmanager
def in_schema_of(headers: Mapping[str, Any], task: Any = None) -> Iterator[None]:
    """Select the django-tenants schema that a call names, if any, without a query."""
    with ExitStack() as stack:
        if (schema := headers.get(SCHEMA)) and uses_schemas():
            for alias in getattr(task, "get_tenant_databases", lambda: ["default"])():
                if connections[alias].schema_name != schema:
                    stack.enter_context(in_schema(schema, alias))
        yield


@contextmanager
def in_schema(tenant: Any, alias: str | None = None) -> Iterator[None]:
    """Select a tenant, given as an object or by its schema's name, for a database alias."""
    from django_tenants.utils import get_tenant_database_alias, tenant_context

    if issubclass(type(tenant), str):  # `isinstance` would load a lazy tenant
        tenant = _lazy_tenant(tenant)
    with tenant_context(tenant, database=alias or get_tenant_database_alias()):
        yield


def _lazy_tenant(schema: str) -> Any:
    """Return a schema's tenant, which is loaded only if more than its name is read."""
    from django_tenants.postgresql_backend.base import FakeTenant
    from django_tenants.utils import get_tenant_model

    tenants = get_tenant_model().objects
    tenant = SimpleLazyObject(
        lambda: tenants.filter(schema_name=schema).first() or FakeTenant(schema)
    )
    vars(tenant)["schema_name"] = schema
    return tenant
