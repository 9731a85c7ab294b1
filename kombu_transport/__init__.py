"""RaftMQ for Kombu and Celery. Importing this package makes `raftmq://` URLs known to Kombu.

Celery loads the package by itself, see `kombu_transport.register`. For Celery applications it has:

    safe_defaults(app)       settings that prevent the loss of a task if its worker dies
    report_worker(app, ...)  workers report their state to the broker and keep a readiness file
    publish_together()       a block in which `delay()` does not wait, but its end does
    task_state(app, id)      the state of a task, from the result backend and the broker
    is_cancelled()           whether the task that runs here was revoked
    app_cache(app, name)     a cache for the tasks of all workers, with copies in each process
    SingletonTask, singleton tasks that run one at a time for each key
    Hold(seconds)            raised in a task: its key waits, and the other keys go on
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from kombu_transport.old_paths import install_old_paths
from kombu_transport.register import register

if TYPE_CHECKING:
    from kombu_transport.app.cache import app_cache
    from kombu_transport.app.settings import safe_defaults
    from kombu_transport.app.singleton import SingletonTask, singleton
    from kombu_transport.app.task_state import TaskState, task_state
    from kombu_transport.together import publish_together
    from kombu_transport.worker.cancellation import is_cancelled
    from kombu_transport.worker.hold import Hold
    from kombu_transport.worker.report import report_worker

__all__ = [
    "Hold",
    "SingletonTask",
    "TaskState",
    "app_cache",
    "is_cancelled",
    "publish_together",
    "report_worker",
    "safe_defaults",
    "singleton",
    "task_state",
]

register()
install_old_paths(sys.modules[__name__])

_LATE = {
    "Hold": "kombu_transport.worker.hold",
    "app_cache": "kombu_transport.app.cache",
    "is_cancelled": "kombu_transport.worker.cancellation",
    "safe_defaults": "kombu_transport.app.settings",
    "report_worker": "kombu_transport.worker.report",
    "SingletonTask": "kombu_transport.app.singleton",
    "singleton": "kombu_transport.app.singleton",
    "TaskState": "kombu_transport.app.task_state",
    "task_state": "kombu_transport.app.task_state",
    "publish_together": "kombu_transport.together",
}
"""These names are imported on first use. Kombu imports this package during its own import, and
Celery must not be imported at that moment."""


def __getattr__(name: str) -> Any:
    module = _LATE.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    from kombu_transport.name_collision import check_name_collision

    check_name_collision()
    return getattr(import_module(module), name)
