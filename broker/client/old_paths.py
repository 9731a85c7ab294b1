"""Keeps public names importable from the modules that defined them in earlier releases.

Editors auto-import a class from its defining module, and pickles refer to that module, so
applications depend on these paths even though they are undocumented.
"""

import sys
from importlib import import_module
from types import ModuleType

OLD_PATHS = {
    "cache": ("Cache", "CacheStats"),
    "channel": ("Channel",),
    "client": ("QueueInfo",),
    "consumer": ("Consumer", "ConsumerCancelled", "Delivery", "Event"),
    "election": ("Election", "Leadership"),
    "holds": ("LockState",),
    "lock": ("Lock",),
    "locks.leases": ("LockState",),
    "locks.lock": ("Election", "Leadership"),
    "messages": ("Found", "Page", "Revoked"),
    "pipeline": ("Pending", "Pipeline"),
    "queues.calls": ("Channel", "Policy", "QueueInfo"),
    "queues.deliveries": ("Event",),
    "rwlock": ("RWLock",),
    "session.checks": ("Address", "parse_url"),
    "topology": ("Policy",),
    "url": ("Address", "parse_url"),
    "watcher": ("Watcher",),
}
"""Maps submodules of `broker.client` to the public names that have moved out of them."""

RENAMED_MODULES = {
    "tasks.again": "broker.client.tasks.retry",
    "tasks.numbers": "broker.client.tasks.stats",
    "tasks.status": "broker.task_model.status",
    "tasks.surroundings": "broker.client.tasks.status_context",
}
"""Maps the old name of a submodule that defines public types to its current name."""


def install_old_paths(package: ModuleType) -> None:
    """Make the names in `OLD_PATHS` and `RENAMED_MODULES` importable from their former paths."""
    for path, names in OLD_PATHS.items():
        try:
            module = import_module(f"{package.__name__}.{path}")
        except ModuleNotFoundError:
            module = ModuleType(f"{package.__name__}.{path}")
            sys.modules[module.__name__] = module
            setattr(package, path, module)
        for name in names:
            setattr(module, name, getattr(package, name))
    for old, new in RENAMED_MODULES.items():
        module = import_module(new)
        sys.modules[f"{package.__name__}.{old}"] = module
        parent, _, name = f"{package.__name__}.{old}".rpartition(".")
        setattr(sys.modules[parent], name, module)
