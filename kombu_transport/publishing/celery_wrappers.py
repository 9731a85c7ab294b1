"""Wrappers for the Celery methods that send tasks and groups.

Applications on other brokers call these wrappers too, so the rest of RaftMQ is imported only for
RaftMQ connections and tasks.
"""

import sys
from collections import UserList
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Final
lazy from asyncio import get_running_loop

from kombu_transport.patching import Patch, install
from kombu_transport.publishing.chord_sends import identifying_send, marking_inherited
from kombu_transport.publishing.sending import GROUP, SENDING, sending_once
from kombu_transport.runtime.scope_context import applying_in_scope
from kombu_transport.runtime.which_broker import is_raftmq_app
lazy from broker.tasks.model.chord_keys import LEADS_TO
lazy from broker.tasks.model.links import REPAIRS_PART
lazy from broker.tasks.model.mapped_tasks import MAPPED, mapped_calls
lazy from broker.tasks.model.progress import CALL
lazy from broker.tasks.model.workflows import chords_after
lazy from broker.wire.queues import DEATHS
lazy from kombu_transport.envelope import DEDUPLICATION_ID
lazy from kombu_transport.publishing.argument_policy import redact_headers
lazy from kombu_transport.publishing.groups import publish_group
lazy from kombu_transport.publishing.hidden_arguments import keep_hidden
lazy from kombu_transport.runtime.tenants import schema_headers

DRIVER: Final = "raftmq"
_REDACT: Final = "_raftmq_redact"


RETRY_HOOK: Final = "raftmq_on_retry"
"""The request attribute with a function that receives the signature of the run's retry."""
RETRY_OPTIONS: Final = "raftmq_retry_options"
"""The request attribute with further options for that signature."""


def publishing_in_batch(apply_tasks: Callable[..., Iterator[Any]], _: object) -> Callable[..., Any]:
    @wraps(apply_tasks)
    def apply_in_batch(
        self: Any, tasks: Any, producer: Any = None, app: Any = None, *args: Any, **options: Any
    ) -> Iterator[Any]:
        app = app or self.app
        outer = GROUP.get()
        if outer is not None and outer.includes(app, producer):
            producer = outer.producer
        with app.producer_or_acquire(producer) as used:
            transport = getattr(used.connection, "transport", None)
            if getattr(transport, "driver_name", "") != DRIVER:
                yield from apply_tasks(self, tasks, used, app, *args, **options)
                return

            def apply(tasks: Iterator[Any], app: Any) -> Iterator[Any]:
                return apply_tasks(self, tasks, used, app, *args, **options)

            is_lazy = isinstance(self.tasks, UserList)  # in which Celery wraps an iterator
            yield from publish_group(apply, tasks, used, app, options, is_lazy=is_lazy)

    return apply_in_batch


def redacting_arguments(as_task_v2: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(as_task_v2)
    def as_redacted_task(self: Any, task_id: str, name: str, *args: Any, **options: Any) -> Any:
        message = as_task_v2(self, task_id, name, *args, **options)
        if _REDACT not in vars(self):
            vars(self)[_REDACT] = _redaction_for(self.app)
        if (redact := vars(self)[_REDACT]) is not None:
            # `app.tasks` would finalize the application, which `send_task` must not do.
            task, headers = self.app._tasks.get(name), message.headers
            if str(headers["task"]).startswith("celery."):
                _name_mapped_task(headers, message.body[1])
            if message.body[2]["chain"] or message.body[2]["chord"]:
                _name_chords(message.properties, message.body[2])
            if (sending := SENDING.get()) is not None:
                sending.links = task_id, message.body[2]
            if redact(self.app, task, headers, *message.body[:2]) and message.sent_event:
                message.sent_event.update(args=headers["argsrepr"], kwargs=headers["kwargsrepr"])
        return message

    return as_redacted_task


def _name_mapped_task(headers: dict[str, Any], kwargs: object) -> None:
    if name := mapped_calls(headers["task"], kwargs)[0]:
        headers[MAPPED] = name


def _name_chords(properties: dict[str, Any], links: dict[str, Any]) -> None:
    if groups := chords_after(links):
        properties[LEADS_TO] = groups


def _redaction_for(app: Any) -> Callable[..., bool] | None:
    try:
        if not is_raftmq_app(app):
            return None
    except Exception:  # noqa: BLE001  from another transport, which the sender may not be using
        return None
    return redact_headers


def patching_subclass(on_init: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(on_init)
    def init_and_patch(self: Any, /, *args: Any, **options: Any) -> None:
        on_init(self, *args, **options)
        if "tenant_schemas_celery.app" in sys.modules:
            install(FIRST_APP_PATCHES)

    return init_and_patch


def sending_in_schema_of_view(send_task: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(send_task)
    def send_with_schema(self: Any, /, *args: Any, **options: Any) -> Any:
        headers = options.get("headers") or {}
        if _is_in_coroutine() and "_schema_name" not in headers and is_raftmq_app(self):
            options["headers"] = {**headers, **schema_headers()}
        return send_task(self, *args, **options)

    return send_with_schema


def _is_in_coroutine() -> bool:
    try:
        get_running_loop()
    except RuntimeError:
        return False
    return True


def preserving_retry_headers(
    signature_from_request: Callable[..., Any], _: object
) -> Callable[..., Any]:
    @wraps(signature_from_request)
    def signature_with_headers(self: Any, request: Any = None, *args: Any, **options: Any) -> Any:
        signature = signature_from_request(self, request, *args, **options)
        request = self.request if request is None else request
        if "fencing_token" in vars(request):  # only RaftMQ adds this header
            keep_hidden(self.app, request, signature)
            if call := (request.properties or {}).get(CALL):
                signature.set(headers={**(signature.options.get("headers") or {}), CALL: call})
            if request.chord and request.get(DEATHS):  # Celery drops this mark of a redriven task
                headers = signature.options.get("headers") or {}
                signature.set(headers={**headers, REPAIRS_PART: [request.group, request.id]})
        # Only the `retries` header, which protocol 1 lacks, keeps it from being a duplicate.
        is_exempt = RETRY_OPTIONS in vars(request) and self.app.conf.task_protocol != 1
        if not is_exempt and (headers := signature.options.get("headers")):
            signature.set(headers={k: v for k, v in headers.items() if k != DEDUPLICATION_ID})
        signature.options.update(vars(request).get(RETRY_OPTIONS, ()))
        if (claim := vars(request).pop(RETRY_HOOK, None)) is not None:
            claim(signature)
        return signature

    return signature_with_headers


FIRST_APP_PATCHES: Final = (
    Patch(
        "celery.canvas:group._apply_tasks",
        publishing_in_batch,
        "Validate a group before sending it, on one producer and without a commit per task.",
    ),
    Patch(
        "celery.canvas:chord.run",
        identifying_send,
        "Workers must tell a chord that a rerun repeats from one that is sent again on purpose.",
    ),
    Patch(
        "celery.canvas:chord.link_error",
        marking_inherited,
        "An inner chord must call its own errbacks, but leave those of the outer one to it.",
    ),
    Patch(
        "celery.app.amqp:AMQP.as_task_v2",
        redacting_arguments,
        "Secret arguments must not appear in queue listings, events or the runs that nodes record.",
    ),
    Patch(
        "celery.app.base:Celery.send_task",
        sending_once,
        "Kombu's retries have no overall deadline, and can queue a task twice.",
    ),
    Patch(
        "celery.app.base:Celery.on_init",
        patching_subclass,
        "An application may import tenant-schemas-celery after these patches are installed.",
    ),
    Patch(
        "tenant_schemas_celery.app:CeleryApp.send_task",
        sending_in_schema_of_view,
        "A task that an async view sends must run in the view's schema instead of the public one.",
    ),
    Patch(
        "celery.app.task:Task.apply",
        applying_in_scope,
        "An eager call must run in `raftmq_scope_context`, and leave its caller's tenant selected.",
    ),
)
"""Installed when the first application is created. The patched call may be the first use of the
broker, so waiting for the transport would be too late.
"""
