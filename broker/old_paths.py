"""Aliases for former modules of `broker`, like those in `broker.client.old_paths`.

Their names are resolved lazily, because importing any part of `broker` runs this module.
"""

import sys
from importlib import import_module
from types import ModuleType

OLD_PATHS = {
    "broker.lock_view": ("LockView",),
    "broker.machines": (),
    "broker.machines.commands": ("Outcome",),
    "broker.message_view": ("MessageView",),
}
"""Former modules and the names of `broker.client` that each one defined."""


class _FormerModule(ModuleType):
    def __getattr__(self, name: str) -> object:
        if name not in OLD_PATHS[self.__name__]:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(import_module("broker.client"), name)


def install_old_paths() -> None:
    for path, names in OLD_PATHS.items():
        module = sys.modules[path] = _FormerModule(path)
        vars(module)["__all__"] = names
        parent, _, name = path.rpartition(".")
        setattr(sys.modules[parent], name, module)
