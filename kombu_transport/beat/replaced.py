"""Detects that RaftMQ's scheduler takes the place of the application's own class."""

import sys
from collections.abc import Iterator
from typing import Any, Final

from celery.utils.imports import load_extension_class_names
from celery.utils.log import get_logger
lazy from django.apps import apps
lazy from django.db import Error
lazy from django.db.models import Q

from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import DATABASE_IGNORED
from kombu_transport.beat.extensions import has_django_celery_beat
from kombu_transport.beat.standby import ScheduleConflict
from kombu_transport.config.findings import Finding, enforce_findings, report
from kombu_transport.config.rules import Rule
from kombu_transport.runtime.locks import get_app_link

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


def require_imported_rows(scheduler: Any) -> None:
    """Raise `ScheduleConflict` if django-celery-beat has periodic tasks, and none was imported.

    After an import, a row without an entry may have been deleted on purpose.
    """
    if not has_django_celery_beat():
        return
    in_code = {*scheduler.schedule, "celery.backend_cleanup"}
    finished = Q(total_run_count__gt=0) & (Q(one_off=True) | Q(clocked__isnull=False))
    try:
        rows = apps.get_model("django_celery_beat", "PeriodicTask").objects
        names = rows.values_list("name", flat=True)
        if not (active := set(names.filter(enabled=True).exclude(finished)) - in_code):
            return
        importable = set(names) - in_code
    except LookupError, Error:  # an unused or unavailable database must not stop the schedule
        return
    client = get_app_link(scheduler.app, "schedules").client()
    store = ScheduleStore(client, scheduler.options.name)
    if importable.isdisjoint(name for name, _ in store.entries()):
        raise ScheduleConflict(
            f"this scheduler {DATABASE_IGNORED} If they must not run, disable them or only remove "
            f"the app. One of them is {min(active)!r}."
        )
