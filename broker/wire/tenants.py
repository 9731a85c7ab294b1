"""The headers that identify the tenant of a call."""

from collections.abc import Mapping
from typing import Final

from broker.wire.keys import KEY

SCHEMA: Final = "_schema_name"
"""The header in which tenant-schemas-celery sends the PostgreSQL schema."""
SCOPE: Final = "raftmq_scope"
"""The Celery setting with a function that returns the tenant, and the header with its result."""
TENANT_HEADERS: Final = (KEY, SCHEMA, SCOPE)


def tenant_of(headers: Mapping[str, object]) -> dict[str, str]:
    """Return the tenant headers that have a value. A number is equivalent to its string."""
    return {
        name: str(value)
        for name in TENANT_HEADERS
        if (value := headers.get(name)) not in (None, "")
    }
