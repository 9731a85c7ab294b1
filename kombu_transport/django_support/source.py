"""Identifies the release of a Django project by its source code.

Django has no registry of tasks, and a task's module may not be imported until its first call, so
the signatures cannot be listed as they are for Celery tasks.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from hashlib import blake2b
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured


@cache  # a deploy may replace the files while this process still runs the old code
def source_version() -> str:
    """Return a hash of the Python files in the installed apps and in the project's package."""
    configs = apps.get_app_configs() if apps.ready else ()
    roots = {each.path for each in configs if not each.name.startswith("django.")}
    # The runner is a shared task, so workers without a Django project can have it too.
    with suppress(ImproperlyConfigured):
        package = (getattr(settings, "SETTINGS_MODULE", "") or "").partition(".")[0]
        roots.update(getattr(sys.modules.get(package), "__path__", ()))
    digests = set()
    for root in roots:
        for path in _source_files(root):
            with suppress(OSError):
                name = os.fsencode(path.relative_to(root))
                digests.add(blake2b(name + b"\0" + path.read_bytes()).digest())
    return blake2b(b"".join(sorted(digests))).hexdigest()


def _source_files(root: str) -> Iterator[Path]:
    for folder, folders, files in os.walk(root):
        folders[:] = [each for each in folders if _may_define_tasks(each)]
        for file in files:
            if file.endswith(".py") and _may_define_tasks(file.removesuffix(".py")):
                yield Path(folder, file)


def _may_define_tasks(name: str) -> bool:
    """Exclude large directories, and settings because they can differ between hosts."""
    is_settings = name in ("settings", "local_settings")
    return name.isidentifier() and not is_settings and name not in ("migrations", "node_modules")
