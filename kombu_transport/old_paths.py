"""Keeps public names importable from the modules that defined them in a release.

Editors import a name from the module that defines it, and pickles refer to that module.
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
"""Former modules of this package, each with the public names that it had."""


class _FormerModule(ModuleType):
    """Resolves its names on first use, because the package is imported during Celery's import."""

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
