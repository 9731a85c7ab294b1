"""Computes the priority and the options that the broker gets with a message.

    from the properties   priority                    0 to 9, by which the broker sorts
                          expiration                  ttl_ms; dead_ttl_ms for Celery's tasks,
                                                      because a worker must report their expiry
    from the headers      task and id: Celery's       key, to find the message by the task's id
                          group, of Celery's tasks    another kind of key: others wait for the task
                          eta, of Celery's messages   not_before_ms: held until shortly before it;
                                                      with an `x-key`, until that time
                          x-deduplication-id          dedup_id
                          x-deduplication-window      dedup_ms

The payload does not change. The worker sees the headers as the program wrote them.
"""

from __future__ import annotations

import time
from datetime import datetime
from typing import Any
from uuid import UUID

from broker.errors import Code
from broker.protocol import task_key
from broker.wire.keys import KEY
from broker.wire.plain_values import plain
from kombu_transport.errors import refusal

PRIORITY_MAX = 9
MS_MAX = (1 << 53) - 1
"""The broker accepts no longer time."""

DEDUPLICATION_ID = "x-deduplication-id"
DEDUPLICATION_WINDOW = "x-deduplication-window"

Options = dict[str, Any]
"""`Publish.options`."""


def envelope_priority(properties: dict[str, Any]) -> int:
    """Return the priority for the broker, 0 to 9. Raise a channel error 406 if it is not a whole
    number."""
    priority: int = properties.get("priority") or 0
    if type(priority) is not int and type(priority := plain(priority)) is not int:
        text = f"priority must be a whole number, not {priority!r}"
        raise refusal(text, Code.PRECONDITION_FAILED)
    return priority if 0 <= priority <= PRIORITY_MAX else min(max(priority, 0), PRIORITY_MAX)


def envelope_options(
    properties: dict[str, Any], headers: dict[str, Any], eta_lead_ms: int
) -> Options | None:
    """Return the options for the broker; None if the message needs none.

    eta_lead_ms: how long before its `eta` a Celery message is delivered. Raise a channel error 406
    if `expiration` or a header is not valid.
    """
    # Hot path: for a message without options this costs only a few lookups in two small dicts.
    expiration = properties.get("expiration")
    options: Options | None = None if expiration is None else {"ttl_ms": _ttl_ms(expiration)}
    if not headers:
        return options
    task_id = headers.get("id")
    if type(task_id) is not str:
        task_id = _as_received(task_id)
    if type(task_id) is str and "task" in headers:
        if options is None:
            options = {}
        elif headers.get("expires") is not None:
            options["dead_ttl_ms"] = options.pop("ttl_ms")
        options["key"] = task_key(task_id, awaited=headers.get("group") is not None)
        eta = headers.get("eta")
        if eta is not None:
            # While a worker waits for the `eta`, the task would count as running for its key.
            _hold(eta, 0 if headers.get(KEY) else eta_lead_ms, options)
        # A retry has the same headers as the first attempt, but it is not a duplicate.
        if headers.get("retries"):
            return options
    if headers.get(DEDUPLICATION_ID) is not None:
        if options is None:
            options = {}
        _deduplicate(headers, options)
    return options


def _as_received(value: Any) -> Any:
    """Return an id as the worker receives it, so that equal ids have the same key."""
    value = plain(value)
    return str(value) if isinstance(value, UUID) else value


def _ttl_ms(expiration: Any) -> int:
    """Return `expiration` in milliseconds. In AMQP it is a string."""
    try:
        ttl_ms = int(plain(expiration))
    except (TypeError, ValueError, OverflowError):
        ttl_ms = -1
    if not 0 <= ttl_ms <= MS_MAX:
        text = f"expiration must be a number of milliseconds, not {expiration!r}"
        raise refusal(text, Code.PRECONDITION_FAILED)
    return ttl_ms


def _hold(eta: Any, lead_ms: int, options: Options) -> None:
    """Let the broker hold the message until shortly before its `eta`.

    An `eta` without a time zone depends on the time zone of the worker, and the worker refuses an
    invalid one. So in both cases the message is delivered at once.
    """
    due_ms = _unix_ms(eta)
    if due_ms is None:
        return
    now_ms = int(time.time() * 1000)
    hold_ms = due_ms - lead_ms - now_ms
    if hold_ms <= 0:
        return
    options["not_before_ms"] = now_ms + hold_ms
    for name in ("ttl_ms", "dead_ttl_ms"):
        if name in options:
            # `expiration` counts from the publish, but the broker's time to live begins when the
            # hold ends.
            options[name] = max(0, options[name] - hold_ms)


def _unix_ms(eta: Any) -> int | None:
    if not isinstance(eta, str):
        return None
    if eta.endswith(("Z", "z")):
        eta = eta[:-1] + "+00:00"  # Python 3.10 does not accept "Z"
    try:
        time_of = datetime.fromisoformat(eta)
    except ValueError:
        return None
    return None if time_of.tzinfo is None else int(time_of.timestamp() * 1000)


def _deduplicate(headers: dict[str, Any], options: Options) -> None:
    id = _as_received(headers[DEDUPLICATION_ID])
    window_ms = plain(headers.get(DEDUPLICATION_WINDOW))
    if type(id) is not str or not id:
        text = f"header {DEDUPLICATION_ID} must be a string, not {id!r}"
        raise refusal(text, Code.PRECONDITION_FAILED)
    options["dedup_id"] = id
    if window_ms is not None:
        if type(window_ms) is not int or not 0 <= window_ms <= MS_MAX:
            text = f"header {DEDUPLICATION_WINDOW} must be a number of milliseconds: {window_ms!r}"
            raise refusal(text, Code.PRECONDITION_FAILED)
        options["dedup_ms"] = window_ms
