"""Wraps two methods of Celery that have no hook, before an application first calls them.

    group._apply_tasks            publishes a group in one batch: `groups`
    Task.signature_from_request   keeps hidden arguments hidden in a retry: `hidden_arguments`

Either call can be a process's first use of the broker, so the transport is created too late to
install the wrappers. The entry point runs too early, in the middle of Celery's own import. An
import hook therefore waits for the module that Celery loads when the first application is created.

Every Celery application loads this module. The wrappers import the rest of RaftMQ only for its own
connections and tasks, and otherwise call Celery's method unchanged.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any, Final

DRIVER: Final = "raftmq"
_LOADED_BY_FIRST_APP: Final = "celery.fixups.django"

_wrapped: set[str] = set()


def install_with_first_app() -> None:
    """Install the wrappers when the first Celery application is created, or now if one exists."""
    if _LOADED_BY_FIRST_APP in sys.modules:
        install()
    elif not any(isinstance(finder, _FirstAppFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _FirstAppFinder())


class _FirstAppFinder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == _LOADED_BY_FIRST_APP else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None  # in a frozen application, the transport installs the wrappers
        spec.loader = _InstallingLoader(name, spec.loader.path)
        return spec


class _InstallingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        try:
            install()
        except Exception:  # must not stop an application that uses another broker
            logging.getLogger(__name__).exception("cannot extend Celery for RaftMQ")


def install() -> None:
    """Install the wrappers, if Celery is installed. Later calls do nothing."""
    try:
        from celery.app.task import Task
        from celery.canvas import group
    except ImportError:  # Kombu alone
        return
    for owner, name, wrap in (
        (group, "_apply_tasks", _batching),
        (Task, "signature_from_request", _hiding),
    ):
        if name not in _wrapped and hasattr(owner, name):
            _wrapped.add(name)
            setattr(owner, name, wrap(getattr(owner, name)))


def _batching(apply_tasks: Callable[..., Iterator[Any]]) -> Callable[..., Any]:
    @wraps(apply_tasks)
    def apply_in_batch(
        self: Any, tasks: Any, producer: Any = None, app: Any = None, *args: Any, **options: Any
    ) -> Iterator[Any]:
        app = app or self.app
        with app.producer_or_acquire(producer) as used:
            results = apply_tasks(self, tasks, used, app, *args, **options)
            transport = getattr(used.connection, "transport", None)
            if getattr(transport, "driver_name", "") == DRIVER:
                from kombu_transport.groups import publish_in_batch

                results = publish_in_batch(results, used, app, options)
            yield from results

    return apply_in_batch


def _hiding(signature_from_request: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(signature_from_request)
    def signature_with_reprs(self: Any, request: Any = None, *args: Any, **options: Any) -> Any:
        signature = signature_from_request(self, request, *args, **options)
        request = self.request if request is None else request
        if "fencing_token" in vars(request):  # only RaftMQ delivers tasks with this header
            from kombu_transport.hidden_arguments import keep_hidden

            keep_hidden(self.app, request, signature)
        return signature

    return signature_with_reprs
