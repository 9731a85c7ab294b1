"""Detects an application module that hides RaftMQ's top-level package `broker`.

`broker` is a common name for an application's own module. Kombu and Celery load RaftMQ's entry
points whichever broker is configured, so the code that they load must not import `broker` until the
application uses RaftMQ. From then on, a collision is reported as one clear error.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec

_MARKER = "broker.lock_view"
"""A module directly in RaftMQ's package that no other has. As a released path, it never moves."""


def collision_message() -> str | None:
    """Return an explanation if `import broker` yields a module that is not RaftMQ's, else None.

    This does not execute that module.
    """
    loaded = sys.modules.get("broker")
    spec = find_spec("broker") if loaded is None else getattr(loaded, "__spec__", None)
    if spec is None or _is_raftmq(spec):
        return None
    path = next(iter(spec.submodule_search_locations or ()), spec.origin)
    return (
        f"{path} hides RaftMQ's own package 'broker'. To use RaftMQ, rename it (for example to "
        "'app_broker') or move it into your application's package, and update your imports"
    )


def check_name_collision() -> None:
    """Raise `ImportError` if another module hides RaftMQ's package `broker`."""
    message = collision_message()
    if message is not None:
        raise ImportError(message, name="broker")


def _is_raftmq(spec: ModuleSpec) -> bool:
    folders = list(spec.submodule_search_locations or ())
    # A frozen application may have no files to search, but it keeps both packages side by side.
    installed_in = os.path.dirname(os.path.dirname(__file__))
    is_beside = any(os.path.dirname(folder) == installed_in for folder in folders)
    return is_beside or PathFinder.find_spec(_MARKER, folders) is not None
