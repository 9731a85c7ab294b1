"""Adds the `raftmq_scope` header to outgoing tasks."""

import sys
from typing import Any, Final

from broker.client.scopes import hidden_tenant, request_with, selected_schema
from broker.wire.tenants import SCHEMA, SCOPE
from broker.wire.unique import UNIQUE, UNIQUE_PREFIX
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.publishing.sending import SENDING
from kombu_transport.runtime.tenants import (
    chosen_schema,
    scope_function,
    scope_of_call,
    tasks_keep_schemas,
)

_OF_ONE_CALL: Final = (UNIQUE_PREFIX, "x-deduplication-", "x-singleton-", "fencing_token")


def with_scope(headers: dict[str, Any]) -> dict[str, Any]:
    """Return the headers of a message with its scope added. The argument is not modified."""
    sending = SENDING.get()
    if sending is None or SCOPE in headers:
        return headers
    if SCHEMA not in headers and scope_function(sending.app) is None:
        return headers
    request = request_with(SCOPE)
    if request is None and _is_resent(headers) and tasks_keep_schemas(sending.app):
        return headers  # a schema that the run has selected must not change its lock or key
    is_finalized = request is not None and request.called_directly  # see `task_context`
    if is_finalized and not _names_other_schema(headers, request.headers):
        return {**headers, **_tenant_headers(request.headers)}
    scope = scope_of_call(sending.app, headers)
    may_merge = UNIQUE in headers or DEDUPLICATION_ID in headers
    if scope is None and may_merge and scope_function(sending.app) is selected_schema:
        scope = chosen_schema(hidden_tenant())  # an async task may select one for its queries
    return headers if scope is None else {**headers, SCOPE: scope}


def _is_resent(headers: dict[str, Any]) -> bool:
    """Return whether a message repeats the running task's call, as a retry does."""
    task = sys.modules["celery._state"].get_current_worker_task()
    call = headers.get("task"), headers.get("id")
    return task is not None and call == (task.name, task.request.id)


def _names_other_schema(headers: dict[str, Any], finalized: dict[str, Any]) -> bool:
    """Return whether an errback has left the finalized task's schema to send this message."""
    schema = headers.get(SCHEMA) or chosen_schema()
    return schema not in (None, finalized.get(SCHEMA, finalized[SCOPE]))


def _tenant_headers(headers: dict[str, Any]) -> dict[str, Any]:
    """Return a finalized task's scope, and the application's headers that have the same value.

    Without `raftmq_scope_context`, nothing selects the task's tenant in the worker's main process,
    so the application would send its follow-ups without a tenant, or with that of an earlier task.
    """
    return {
        name: value
        for name, value in headers.items()
        if value is not None
        and str(value) == str(headers[SCOPE])
        and not name.startswith(_OF_ONE_CALL)
    }
