"""Aliases that keep public names importable from where earlier releases defined them.

Editors auto-import a name from its defining module, and pickles refer to that module too.
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any, Final

OLD_PATHS: Final = {
    "app_caches": ("app_cache",),
    "cancellation": ("is_cancelled",),
    "celery_settings": ("safe_defaults",),
    "holds": ("Hold",),
    "plugin_defaults": ("safe_defaults",),
    "plugin_worker": ("report_worker",),
    "singleton_task": ("SingletonTask", "singleton"),
    "task_states": ("TaskState", "task_state"),
    "worker_report": ("report_worker",),
}
"""Former modules of this package and the public names that each one defined."""


class _FormerModule(ModuleType):
    """A stand-in for a module that existed in an earlier release.

    Its names are resolved lazily, because this package is loaded while Celery is being imported.
    """

    def __getattr__(self, name: str) -> Any:
        package, _, module = self.__name__.rpartition(".")
        if name not in OLD_PATHS[module]:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(sys.modules[package], name)


def install_old_paths(package: ModuleType) -> None:
    for name in OLD_PATHS:
        module = _FormerModule(f"{package.__name__}.{name}")
        sys.modules[module.__name__] = module
        setattr(package, name, module)
