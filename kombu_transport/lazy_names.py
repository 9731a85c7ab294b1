"""Leaves a module's pending lazy imports out of `dir()`.

Tools such as freezegun read every name in `dir()` of every loaded module. Each read would resolve
a lazy import, until an application on any broker had loaded all of RaftMQ, with its side effects.
"""

import sys
from functools import partial
from types import LazyImportType, ModuleType


def hide_lazy_imports(name: str) -> None:
    """Hide them in the module `name` and in its present and future submodules."""
    module = sys.modules[name]
    vars(module)["__dir__"] = partial(_loaded_names, module)
    if "__path__" in vars(module):
        module.__class__ = _Package
        for path in [*sys.modules]:
            if path.rpartition(".")[0] == name:
                hide_lazy_imports(path)


def _loaded_names(module: ModuleType) -> list[str]:
    return [name for name, value in [*vars(module).items()] if type(value) is not LazyImportType]


class _Package(ModuleType):
    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        # The import system sets each new submodule as an attribute of its package.
        if value is sys.modules.get(path := f"{self.__name__}.{name}", self):
            hide_lazy_imports(path)
