"""Detects that RaftMQ's scheduler takes the place of the application's own class."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, Final

from celery.utils.imports import load_extension_class_names
from celery.utils.log import get_logger

from kombu_transport.config.findings import Finding, enforce_findings, report
from kombu_transport.config.rules import Rule

logger = get_logger(__name__)

_STANDARD_PACKAGES: Final = ("celery", "raftmq", "kombu_transport")
_TENANT_AWARE: Final = "TenantAware"  #: in the names of tenant-schemas-celery's schedulers


def check_replaced_scheduler(app: Any, running: object = None) -> Iterator[Finding]:
    """Report a custom `beat_scheduler`, unless the `running` scheduler is an instance of it."""
    kind = app.conf.beat_scheduler
    if isinstance(kind, str):
        aliases = dict(load_extension_class_names("celery.beat_schedulers"))
        path = aliases.get(kind, kind).replace(":", ".")
        module, _, name = path.rpartition(".")
        # Not imported, because a scheduler's module can connect to beat's signals.
        kind = getattr(sys.modules.get(module), name, None)
    elif isinstance(kind, type):
        path = f"{kind.__module__}.{kind.__name__}"
    else:
        return
    if path.partition(".")[0] not in _STANDARD_PACKAGES and kind not in type(running).__mro__:
        yield report(Rule.REPLACED_SCHEDULER, "beat_scheduler", NAME=path)


def check_tenant_scheduler(app: Any, running: object = None) -> Iterator[Finding]:
    """Report a tenant-aware `beat_scheduler`, unless the `running` scheduler is one too."""
    if _TENANT_AWARE in str(app.conf.beat_scheduler) and not any(
        _TENANT_AWARE in kind.__name__ for kind in type(running).__mro__
    ):
        yield report(Rule.TENANT_SCHEDULE, "beat_scheduler")


def warn_of_replaced_scheduler(scheduler: Any) -> None:
    """Raises `ConfigError` if tenants would miss their periodic tasks."""
    enforce_findings(check_tenant_scheduler(scheduler.app, scheduler))
    for each in check_replaced_scheduler(scheduler.app, scheduler):
        logger.warning("beat: beat_scheduler is ignored: %s", each.advice)
