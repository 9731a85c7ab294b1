"""Aliases that keep public names importable from where earlier releases defined them.

Editors auto-import a name from its defining module, and pickles refer to that module too.

This shares no code with `broker.old_paths`, because Kombu also loads it in applications that have
their own `broker` module.
"""

import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED_MODULES: Final = {
    "app_caches": "app.cache",
    "cancellation": "worker.cancellation",
    "celery_settings": "app.settings",
    "holds": "worker.hold",
    "plugin_defaults": "app.settings",
    "plugin_worker": "worker.monitoring.report",
    "singleton_task": "app.singleton",
    "task_states": "app.task_state",
    "worker_report": "worker.monitoring.report",
    "app.argument_policy": "publishing.argument_policy",
    "app.client": "runtime.client",
    "app.locks": "runtime.locks",
    "app.secret_values": "publishing.secret_values",
    "app.shared_caches": "runtime.shared_caches",
    "app.which_broker": "runtime.which_broker",
    "contrib.django_celery_beat_import": "django_support.celery_beat_import",
    "contrib.django_lock": "django_support.cache_lock",
    "contrib.django_source": "django_support.source",
    "contrib.django_task_records": "django_support.task_records",
    "contrib.import_schedules_command": "django_support.import_schedules_command",
    "publishing.batch": "batch",
    "results.ignored": "worker.recording.ignored_results",
    "results.link": "runtime.link",
    "results.retry_policy": "runtime.retry_policy",
    "worker.beat_thread": "worker.bootsteps.beat_thread",
    "worker.checkpoints": "worker.deploys.checkpoints",
    "worker.consumer": "worker.execution.consumer",
    "worker.crash_limit": "worker.failures.crash_limit",
    "worker.dead_letters": "worker.failures.dead_letters",
    "worker.declining": "worker.deploys.declining",
    "worker.details": "worker.monitoring.remote_control",
    "worker.django_chords": "worker.canvas.django_chords",
    "worker.expected_errors": "worker.recording.expected_errors",
    "worker.extended_results": "worker.recording.extended_results",
    "worker.fences": "worker.recording.fences",
    "worker.finalization": "worker.finalizing.callback_context",
    "worker.finalizer": "worker.finalizing.finalizer",
    "worker.follow_ups": "worker.canvas.follow_ups",
    "worker.gossip_pacing": "worker.bootsteps.gossip_pacing",
    "worker.hang_limits": "worker.monitoring.hang_limits",
    "worker.ignored_results": "worker.recording.ignored_results",
    "worker.keep_failed": "worker.bootsteps.keep_failed",
    "worker.late_runs": "worker.outcome.late_runs",
    "worker.lifecycle": "worker.execution.lifecycle",
    "worker.outbox_thread": "worker.bootsteps.outbox_thread",
    "worker.pending_results": "worker.recording.pending_results",
    "worker.prefetch": "worker.execution.prefetch",
    "worker.present_steps": "worker.bootsteps.start_order",
    "worker.records": "worker.recording.records",
    "worker.remote_control": "worker.monitoring.remote_control",
    "worker.report": "worker.monitoring.report",
    "worker.request": "worker.execution.request",
    "worker.request_hooks": "worker.execution.request_hooks",
    "worker.retry_state": "worker.recording.retry_state",
    "worker.run_privacy": "worker.recording.run_privacy",
    "worker.shared_memory": "runtime.shared_memory",
    "worker.shutdown": "runtime.shutdown",
    "worker.signatures": "worker.deploys.signatures",
    "worker.stacks": "worker.monitoring.stacks",
    "worker.subscription": "worker.execution.consumer",
    "worker.task_monitor": "worker.monitoring.task_monitor",
    "worker.time_budget": "worker.deploys.time_budget",
    "worker.time_limits": "worker.execution.time_limits",
    "worker.trial_runs": "worker.deploys.trial_runs",
    "worker.workflows": "worker.outcome.unsent_steps",
}


class MovedModuleFinder(Loader):
    """Imports a moved module under its former name. It is asked only after all other finders."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        package, _, module = name.partition(".")
        is_moved = package == "kombu_transport" and module in MOVED_MODULES
        return ModuleSpec(name, self) if is_moved else None

    def exec_module(self, module: ModuleType) -> None:
        package, _, name = module.__name__.partition(".")
        sys.modules[module.__name__] = import_module(f"{package}.{MOVED_MODULES[name]}")
