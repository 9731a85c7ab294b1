"""Generates the API reference from the `__all__` lists of the `raftmq` package."""

import inspect
import pkgutil
from importlib import import_module
from types import ModuleType
from typing import get_args

import django
from celery import Task
from django.conf import settings

import raftmq

OWN_PACKAGES = ("broker.", "kombu_transport.")
RETURNED = [
    "broker.client.cache.admin.Caches",
    "broker.client.locks.admin.Locks",
    "broker.client.cache.memoized.Memoized",
    "kombu_transport.beat.api.Schedules",
    "broker.client.tasks.calls.Tasks",
]


def api_pages() -> dict[str, str]:
    """Return a page for each public module, and one for each name in `raftmq` itself."""
    settings.configure(INSTALLED_APPS=["raftmq.outbox"])  # required to import a model
    django.setup()
    pages = {"api/raftmq.rst": _heading("raftmq", "module:: raftmq")}
    exported = [f"raftmq.{name}" for name in sorted(raftmq.__all__, key=str.lower)]
    for introduction, paths in (
        ("Import these names from `raftmq`:", exported),
        ("The API also returns objects of these classes, which you do not import:", RETURNED),
    ):
        rows = "".join(f"   ~{path.removeprefix('raftmq.')}\n" for path in paths)
        pages["api/raftmq.rst"] += (
            f"{introduction}\n\n.. autosummary::\n   :nosignatures:\n\n{rows}\n"
        )
        for path in paths:
            source, _, name = path.rpartition(".")
            heading = ":orphan:\n\n" + _heading(name, f"currentmodule:: {source}")
            pages[f"api/raftmq/{name}.rst"] = heading + _entry(import_module(source), name)
    for found in pkgutil.walk_packages(raftmq.__path__, "raftmq."):
        if found.name.endswith("_plugin"):  # loaded by pytest or Celery, and exports no names
            continue
        module = import_module(found.name)
        if entries := "".join(_entry(module, name) for name in getattr(module, "__all__", ())):
            heading = _heading(found.name, f"automodule:: {found.name}")
            pages[f"api/{found.name}.rst"] = heading + entries
    return pages


def _heading(title: str, directive: str) -> str:
    return f"{title}\n{'=' * len(title)}\n\n.. {directive}\n\n"


def _entry(module: ModuleType, name: str) -> str:
    value = getattr(module, name)
    if inspect.isfunction(value):
        return f".. autofunction:: {name}\n\n"
    if not inspect.isclass(value):
        shown = " | ".join(member.__name__ for member in get_args(value)) or repr(value)
        return f".. py:data:: {name}\n   :value: {shown}\n\n"
    if issubclass(value, BaseException):
        return f".. autoexception:: {name}\n   :members:\n   :show-inheritance:\n\n"
    entry = f".. autoclass:: {name}\n   :members:\n   :undoc-members:\n"
    if issubclass(value, Task):  # Celery copies its options to each subclass
        entry += f"   :exclude-members: {', '.join(dir(Task))}\n"
    # Show inherited members only if they are RaftMQ's, and not those of Celery or Django.
    inherits = value.__mro__[1].__module__.startswith(OWN_PACKAGES)
    option = "inherited-members" if inherits else "show-inheritance"
    return f"{entry}   :{option}:\n\n"
