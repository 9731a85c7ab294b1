"""Extends Celery when the first application is created, whichever broker it uses.

Kombu loads this module while Celery is being imported, so it imports neither Celery nor `broker`.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any, Final

logger = logging.getLogger(__name__)


_LOADED_BY_FIRST_APP: Final = "celery.fixups.django"


@cache
def install_for_apps() -> None:
    """Install the hooks, and have workers load the `django.tasks` backend."""
    try:
        from celery import signals
    except ImportError:  # Celery is not installed
        return
    from kombu_transport.hooks import install_hooks

    install_hooks()
    signals.import_modules.connect(_on_import_modules, weak=False)


def _on_import_modules(**_: Any) -> None:
    """Register the Celery task that runs `django.tasks` tasks, if the project uses that backend."""
    if "django.conf" not in sys.modules or "DJANGO_SETTINGS_MODULE" not in os.environ:
        return
    from django.conf import settings

    # `TASKS` was not reserved before Django 6.0, so a project may use it for something else.
    setting = getattr(settings, "TASKS", None)
    backends = setting.values() if isinstance(setting, Mapping) else ()
    paths = [str(each.get("BACKEND")) for each in backends if isinstance(each, Mapping)]
    if any(
        path.startswith(("raftmq.django_tasks", "kombu_transport.django_tasks")) for path in paths
    ):
        import kombu_transport.django_tasks  # noqa: F401


def install_with_first_app() -> None:
    """Call `install_for_apps` when the first application is created, or now if one exists.

    Kombu loads the entry point while Celery is still being imported, which is too early. An import
    hook therefore waits for a module that Celery loads when it creates its first application.
    """
    if _LOADED_BY_FIRST_APP in sys.modules:
        install_for_apps()
    elif not any(isinstance(finder, _FirstAppFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _FirstAppFinder())


class _FirstAppFinder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == _LOADED_BY_FIRST_APP else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None  # frozen application: the transport calls `install_for_apps` instead
        spec.loader = _InstallingLoader(name, spec.loader.path)
        return spec


class _InstallingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        try:
            install_for_apps()
        except Exception:  # must not break an application that uses another broker
            logger.exception("cannot install RaftMQ's Celery extensions")
