"""Finds tasks of celery-batches whose batches cannot fill, because a worker reserves too few."""

from collections.abc import Iterator
from typing import Any

from kombu_transport.check.task_options import may_receive
from kombu_transport.config.findings import Finding, report
from kombu_transport.config.rules import Level, Rule
from kombu_transport.runtime.safe_settings import uses_safe_defaults


def check_batches(app: Any, consumer: Any = None) -> Iterator[Finding]:
    """Check a worker's actual limit, or without its `consumer`, the limit in the settings."""
    for name, task in app.tasks.items():
        if not any(
            each.__module__.split(".")[0] == "celery_batches" for each in type(task).__mro__
        ):
            continue
        limit = _prefetch_limit(app.conf, consumer)
        if 0 < limit < task.flush_every and (consumer is None or may_receive(app, task)):
            found = report(Rule.SMALL_BATCHES, f"task {name!r}")
            # Without the safe defaults, the batches did not fill with the previous broker either.
            yield found if uses_safe_defaults(app) else found._replace(level=Level.NOTE)


def _prefetch_limit(conf: Any, consumer: Any) -> int:
    if consumer is None:
        slots, multiplier = conf.worker_concurrency or 1, conf.worker_prefetch_multiplier
    else:
        worker = consumer.controller
        slots = getattr(worker, "max_concurrency", None) or worker.concurrency
        multiplier = consumer.prefetch_multiplier
    return int(slots) * (1 if conf.get("worker_disable_prefetch") else int(multiplier))
