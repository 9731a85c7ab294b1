"""Aliases that keep public names importable from where earlier releases defined them.

Editors auto-import a name from its defining module, and pickles refer to that module too.

This shares no code with `broker.old_paths`, because Kombu also loads it in applications that have
their own `broker` module.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED_MODULES: Final = {
    "app_caches": "app.cache",
    "cancellation": "worker.cancellation",
    "celery_settings": "app.settings",
    "holds": "worker.hold",
    "plugin_defaults": "app.settings",
    "plugin_worker": "worker.report",
    "singleton_task": "app.singleton",
    "task_states": "app.task_state",
    "worker_report": "worker.report",
    "app.argument_policy": "publishing.argument_policy",
    "app.client": "runtime.client",
    "app.locks": "runtime.locks",
    "app.secret_values": "publishing.secret_values",
    "app.shared_caches": "runtime.shared_caches",
    "app.which_broker": "runtime.which_broker",
    "contrib.django_celery_beat_import": "django_support.celery_beat_import",
    "contrib.django_lock": "django_support.cache_lock",
    "contrib.django_source": "django_support.source",
    "contrib.django_task_records": "django_support.task_records",
    "contrib.import_schedules_command": "django_support.import_schedules_command",
    "publishing.batch": "batch",
    "results.ignored": "worker.ignored_results",
    "results.link": "runtime.link",
    "results.retry_policy": "runtime.retry_policy",
    "worker.shared_memory": "runtime.shared_memory",
    "worker.shutdown": "runtime.shutdown",
}


class MovedModuleFinder(Loader):
    """Imports a moved module under its former name. It is asked only after all other finders."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        package, _, module = name.partition(".")
        is_moved = package == "kombu_transport" and module in MOVED_MODULES
        return ModuleSpec(name, self) if is_moved else None

    def exec_module(self, module: ModuleType) -> None:
        package, _, name = module.__name__.partition(".")
        sys.modules[module.__name__] = import_module(f"{package}.{MOVED_MODULES[name]}")
