"""Aliases for former modules of `broker`, like those in `broker.client.old_paths`.

Their names are resolved lazily, because importing any part of `broker` runs this module.
"""

import sys
from functools import cached_property
from importlib import import_module
from types import ModuleType

OLD_PATHS = {
    "broker.lock_view": ("LockView",),
    "broker.machines": (),
    "broker.machines.commands": ("Outcome",),
    "broker.message_view": ("MessageView",),
}
"""Former modules and the names of `broker.client` that each one defined."""

MOVED_MODULES = {
    "broker.wire.chord_keys": "broker.task_model.chord_keys",
    "broker.wire.followers": "broker.task_model.followers",
    "broker.wire.task_json": "broker.task_model.task_json",
}


class _FormerModule(ModuleType):
    @cached_property
    def __all__(self) -> list[str]:
        moved_to = MOVED_MODULES.get(self.__name__)
        names = dir(import_module(moved_to)) if moved_to else OLD_PATHS[self.__name__]
        return [each for each in names if not each.startswith("_")]

    def __getattr__(self, name: str) -> object:
        if name.startswith("_") or name not in self.__all__:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(import_module(MOVED_MODULES.get(self.__name__, "broker.client")), name)


def install_old_paths() -> None:
    for path in (*OLD_PATHS, *MOVED_MODULES):
        module = sys.modules[path] = _FormerModule(path)
        parent, _, name = path.rpartition(".")
        setattr(import_module(parent), name, module)
