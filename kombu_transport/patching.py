"""Replaces the methods of Celery that have no public extension point.

Each layer lists its own patches, with their reasons, in a table named `*_PATCHES`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from functools import reduce
from importlib import import_module
from types import ModuleType
from typing import Any, Final, NamedTuple


class Patch(NamedTuple):
    target: str
    """The attribute to replace, written as `module:attribute`. For an object that belongs to one
    worker, the form is `app:attribute` or `consumer:attribute`.
    """
    wrapper: Callable[[Any, Any], Any]
    """Builds the replacement from the original attribute and its root object (the module, `app` or
    `consumer`).
    """
    reason: str
    #: Celery versions that have the target; unless this is "all", the target may be missing
    versions: str = "all"
    only_if_imported: bool = False


_MARK: Final = "patched_by_raftmq"

_installed: set[str] = set()
"""Module-level targets that are already patched. Per-worker objects are tagged with `_MARK`."""


def install(patches: Iterable[Patch], **roots: Any) -> None:
    """Install the patches that are not installed yet.

    `roots` supplies the `app` and `consumer` objects for patches that target them.
    """
    for patch in patches:
        if patch.target in _installed:
            continue
        if patch.only_if_imported and patch.target.partition(":")[0] not in sys.modules:
            continue
        try:
            root, owner, name = _resolve(patch.target, roots)
            original = _child(owner, name)
        except (ImportError, AttributeError, KeyError):  # no Celery, or a different version
            continue
        if not getattr(original, _MARK, False):
            replacement = patch.wrapper(original, root)
            setattr(replacement, _MARK, True)
            if isinstance(owner, dict):
                owner[name] = replacement
            else:
                setattr(owner, name, replacement)
        if isinstance(root, ModuleType):
            _installed.add(patch.target)


def missing_patches(patches: Iterable[Patch]) -> list[str]:
    """Return the module-level targets that `install` has not patched."""
    return [each.target for each in patches if each.target not in _installed]


def missing_names(patches: Iterable[Patch], *others: str, **roots: Any) -> list[str]:
    """Return the required targets, and the `others`, that the installed Celery lacks."""
    targets = [each.target for each in patches if each.versions == "all"]
    missing = []
    for target in (*targets, *others):
        try:
            _child(*_resolve(target, roots)[1:])
        except (ImportError, AttributeError, KeyError):
            missing.append(target)
    return missing


def _resolve(target: str, roots: dict[str, Any]) -> tuple[Any, Any, str]:
    """Return a target's root object, the object that owns the attribute, and the attribute name."""
    root_name, _, path = target.partition(":")
    root = roots[root_name] if root_name in roots else import_module(root_name)
    *parents, name = path.split(".")
    return root, reduce(_child, parents, root), name


def _child(owner: Any, name: str) -> Any:
    return owner[name] if isinstance(owner, dict) else getattr(owner, name)
