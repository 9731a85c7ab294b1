"""Reports what `safe_defaults=1` in a URL has changed, and where it has no effect."""

from collections.abc import Iterator
from typing import Any

from kombu_transport.check.task_options import declares, own_tasks
from kombu_transport.config.findings import Finding, report
from kombu_transport.config.rules import Rule
from kombu_transport.internals import SAFE_OPTION
from kombu_transport.patching import missing_names
from kombu_transport.runtime.safe_settings import SAFE_SETTINGS, has_safe_option, own_settings


def check_safe_option(app: Any) -> Iterator[Finding]:
    conf = app.conf
    if not has_safe_option(conf.broker_read_url) or missing_names(SAFE_OPTION):
        for name in ("broker_url", "broker_read_url", "broker_write_url", "result_backend"):
            if has_safe_option(getattr(conf, name)):
                yield report(Rule.SAFE_IGNORED, name)
                break
        return
    for name in SAFE_SETTINGS:
        if own_settings(conf).get(name, ...) is ...:
            yield report(Rule.SAFE_APPLIED, name)
    for option in ("acks_late", "reject_on_worker_lost"):
        for task in own_tasks(app):
            if conf[f"task_{option}"] and not (getattr(task, option) or declares(task, option)):
                yield report(Rule.SAFE_TOO_LATE, f"task {task.name!r}")
