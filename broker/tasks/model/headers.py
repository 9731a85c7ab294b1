"""Reads the headers of a Celery message, which any publisher can fill with any value."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from msgspec.structs import astuple

from broker.text.secret_arguments import DEFAULT_SECRET_NAMES, NOT_KEPT
from broker.wire.queues import MessageView
from broker.wire.task_ends import (
    ARGUMENTS_MAX,
    UNKNOWN,
    EndState,
    RunReport,
    TaskEnd,
    sanitize_group_index,
    sanitize_name,
    truncate_text,
)
from broker.wire.unique import UNIQUE

type Headers = Mapping[str, Any]

DJANGO_RUNNER: Final = "raftmq.run_django_task"
"""The Celery task that runs every `django.tasks` task. Its `shadow` is the real task's name."""
KEEP_ARGUMENTS: Final = "raftmq_keep_arguments"
"""The header of a task with `keep_arguments=True`, whose arguments the history always shows."""


def string_in(headers: Headers, name: str) -> str:
    """Return a name or ID as the task history records it, or "" if it has an unexpected type."""
    value = headers.get(name)
    return sanitize_name(value) if type(value) in (str, int) else ""


def retries_in(headers: Headers) -> int:
    retries = headers.get("retries")
    return retries if type(retries) is int and 0 < retries <= 1 << 53 else 0


def parse_time_ms(value: object) -> int | None:
    """Convert an `eta` or `expires` header to Unix time in ms, or to None if invalid or naive.

    Only the worker can tell which time zone a naive value is in.
    """
    if not isinstance(value, str):
        return None
    try:
        moment = datetime.fromisoformat(value.upper())
    except ValueError:
        return None
    return None if moment.tzinfo is None else int(moment.timestamp() * 1000)


def has_expired(message: MessageView) -> bool:
    """Return whether a task's `expires` had passed when its message was read."""
    expiries = [parse_time_ms(message.headers.get("expires"))]
    if _has_shared_times(message):
        expiries.append(message.expires_ms)
    return all(ms is not None and ms < message.published_ms + message.age_ms for ms in expiries)


def eta_ms(message: MessageView) -> int | None:
    """Return a task's ETA, or None. Its message becomes due a few seconds earlier."""
    if message.held:
        return None
    if message.due_ms and _has_shared_times(message):
        return message.due_ms
    return parse_time_ms(message.headers.get("eta")) or message.due_ms


def _has_shared_times(message: MessageView) -> bool:
    """Return whether the queue combines a call's due time and expiry with those of other calls."""
    return message.calls > 1 or (message.headers.get(UNIQUE) is not None and not message.deaths)


def delay_delivery(options: dict[str, Any], due_ms: int, now_ms: int) -> None:
    """Change publish options so that the message is not delivered before `due_ms`."""
    delay_ms = due_ms - now_ms
    if delay_ms <= 0:
        return
    options["not_before_ms"] = due_ms
    for name in ("ttl_ms", "dead_ttl_ms"):
        if name in options:
            # `expiration` counts from the publish, but a TTL starts when the message becomes due.
            options[name] = max(0, options[name] - delay_ms)


def listed_task_name(headers: Mapping[str, Any]) -> str:
    """Return the name under which a task is listed. For a Django task, it is the function's."""
    name, shadow = headers.get("task"), headers.get("shadow")
    return sanitize_name(shadow if shadow and name == DJANGO_RUNNER else name)


def build_run_record(
    headers: Mapping[str, Any],
    state: EndState,
    sent_ms: int,
    worker: str = "",
    ran_us: int = UNKNOWN,
    waited_ms: int = UNKNOWN,
    *,
    is_redacted: bool = False,
) -> TaskEnd:
    """Build a run record, without error details, from unvalidated Celery message headers.

    Arguments with the default secret names are masked, unless `is_redacted` indicates that the
    application's own rules have been applied to the headers.
    """
    get = headers.get
    id, root_id = sanitize_name(get("id")), get("root_id")
    name, shadow = listed_task_name(headers), get("shadow")
    arguments = _arguments(get("argsrepr"), get("kwargsrepr"))
    if not is_redacted:
        arguments = truncate_text(DEFAULT_SECRET_NAMES.mask_named(arguments), ARGUMENTS_MAX)
    label = ""
    if shadow and shadow != name and get("task") != DJANGO_RUNNER and arguments != NOT_KEPT:
        # Celery's `shadow` name often differs for each call, so statistics cannot group by it.
        label = f" [{sanitize_name(shadow)}]"
        arguments = (truncate_text(arguments, ARGUMENTS_MAX - len(label)) + label).lstrip()
    end = TaskEnd(
        name,
        id,
        state,
        ran_us,
        waited_ms,
        sent_ms,
        sanitize_name(worker),
        arguments,
        retries_in(headers),
        sanitize_name(get("parent_id")),
        "" if root_id == id else sanitize_name(root_id),
        sanitize_name(get("group")),
        sanitize_name(get("x-key")),
        group_index=sanitize_group_index(get("group_index")),
    )
    shown_chars = len(arguments if get(KEEP_ARGUMENTS) is True else label)
    if not shown_chars:
        return end
    report = RunReport(*astuple(end))
    report.shown_chars = shown_chars
    return report


def _arguments(args: object, kwargs: object) -> str:
    if not kwargs or kwargs == "{}":
        return truncate_text(str(args or ""), ARGUMENTS_MAX)
    if not args or args in ("()", "[]"):
        return truncate_text(str(kwargs), ARGUMENTS_MAX)
    named = truncate_text(str(kwargs), max(ARGUMENTS_MAX // 2, ARGUMENTS_MAX - 1 - len(str(args))))
    return f"{truncate_text(str(args), ARGUMENTS_MAX - 1 - len(named))} {named}"
