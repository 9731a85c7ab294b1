"""Detects application customizations that affect the beat scheduler."""

import sys
from typing import Any, Final

from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import BaseSchedule, crontab, schedule, solar

_STANDARD_IS_DUE: Final = frozenset(
    kind.is_due for kind in (Scheduler, ScheduleEntry, BaseSchedule, schedule, crontab, solar)
)


def overrides_is_due(scheduler: Any, entry: Any) -> bool:
    """Return whether the entry, its schedule or the scheduler has a custom `is_due` method."""
    methods = (getattr(each, "is_due", None) for each in (entry.schedule, entry, scheduler))
    return any(
        method is not None and getattr(method, "__func__", None) not in _STANDARD_IS_DUE
        for method in methods
    )


def has_django_celery_beat() -> bool:
    """Return whether django-celery-beat is an installed app of the current Django project."""
    module = sys.modules.get("django.apps")
    return bool(module and module.apps.ready and module.apps.is_installed("django_celery_beat"))
