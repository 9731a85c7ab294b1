"""Settings of Celery that prevent the loss of a task if its worker dies.

docs/celery.md explains the reason and the cost of each.
"""

from __future__ import annotations

import logging
from typing import Any

logger = logging.getLogger(__name__)

SAFE: dict[str, Any] = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "worker_prefetch_multiplier": 1,
    "task_publish_retry": True,
}
"""Settings of Celery. `safe_defaults` also sets the transport option `confirm_publish`."""

_OPTIONS = "broker_transport_options"
_UNSET = object()


def safe_defaults(app: Any, *, keep_failed: bool = False) -> None:
    """Apply the safe settings to a Celery application.

    A value in the application's configuration source, such as Django's `CELERY_*` settings, takes
    precedence, and so does one assigned to `app.conf` after this call. A different value that was
    assigned to `app.conf` before is replaced, with a warning.

    A worker acknowledges a task when it is done and reserves one task at a time. If the process
    that runs a task dies, another worker gets the task. Every publish waits for its confirm.

    A task that crashes its worker therefore runs again, until it reaches the transport option
    `crash_limit` or its queue's delivery limit.

    keep_failed: keep the message of each task that failed for good in the queue `celery.failed`,
    and the task's name and arguments in its result, so that people can run it again.
    """
    from kombu_transport.worker.cancellation import offer_to_tasks  # late: see `__init__`

    offer_to_tasks()  # a worker does so too, but a task may also be called directly
    defaults = {**SAFE, "result_extended": True} if keep_failed else SAFE

    def apply(**_: Any) -> None:
        _apply_defaults(app.conf, defaults)

    app.conf.finalize()
    apply()
    # A later `config_from_object` builds the configuration again.
    app.on_after_configure.connect(apply, weak=False)
    if keep_failed:
        from kombu_transport.worker.keep_failed import KeepFailedTasks  # it imports Celery's worker

        app.steps["consumer"].add(KeepFailedTasks)


def assign_setting(conf: Any, name: str, value: object) -> None:
    """Set a Celery setting so that it takes precedence over the configuration source.

    Before Celery 5.7, a name with the namespace, as in Django's settings, hides an assignment to
    the plain name.
    """
    from celery.utils.text import match_case  # late: see `__init__`

    namespaced = match_case(conf.prefix + name, conf.prefix) if conf.prefix else name
    conf[namespaced if namespaced in conf else name] = value


def _apply_defaults(conf: Any, defaults: dict[str, Any]) -> None:
    # The first map has the values assigned to `app.conf`, and the last one Celery's defaults. The
    # views also find a setting under its namespace and its old name.
    assigned = type(conf)({}, conf.maps[:1], conf._keys, conf.prefix)
    source = type(conf)({}, conf.maps[1:-1], conf._keys, conf.prefix)
    for name, safe in defaults.items():
        before, configured = assigned.get(name, _UNSET), source.get(name, _UNSET)
        if configured is _UNSET:
            _warn_if_replaced(name, before, safe)
            conf[name] = safe
        elif before is _UNSET and conf[name] != configured:
            conf[name] = configured  # before 5.7, Celery prefers its default to some old names
    if "confirm_publish" not in (source.get(_OPTIONS) or {}):
        options = conf.get(_OPTIONS) or {}
        _warn_if_replaced("confirm_publish", options.get("confirm_publish", _UNSET), True)
        assign_setting(conf, _OPTIONS, {**options, "confirm_publish": True})


def _warn_if_replaced(name: str, before: object, safe: object) -> None:
    if before is not _UNSET and before != safe:
        logger.warning(
            "safe_defaults changes %s from %r to %r. To keep your value, set it after the call.",
            name,
            before,
            safe,
        )
