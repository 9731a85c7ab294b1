"""Separates the names that tenants use, and finds the tenant that django-tenants has selected.

Django is never imported for an application that has not loaded django-tenants' database backend.
"""

from __future__ import annotations

import sys
from typing import Any, Final
from urllib.parse import quote

from broker.client.session.checks import truncate_with_hash
from broker.wire.plain_values import plain

_SEPARATOR: Final = " scope="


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


def selected_tenant() -> Any:
    """Return this thread's tenant, or None if the database does not use django-tenants' backend."""
    if not has_django_tenants():
        return None
    alias = sys.modules["django_tenants.utils"].get_tenant_database_alias()
    return getattr(sys.modules["django.db"].connections[alias], "tenant", None)


def selected_schema() -> str | None:
    """Return this thread's django-tenants schema, or None for the public one."""
    return scope_of_schema(getattr(selected_tenant(), "schema_name", None))


def scope_of_schema(schema: str | None) -> str | None:
    """Return a schema's name, or None for the public one, which belongs to no tenant."""
    if not schema:
        return None
    utils = sys.modules["django_tenants.utils"] if has_django_tenants() else None
    return None if schema == (utils.get_public_schema_name() if utils else "public") else schema
