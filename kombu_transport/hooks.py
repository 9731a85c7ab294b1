"""The patches and signal handlers that every Celery application gets.

Applications on other brokers load this module, so it must not import `broker`. The worker's modules
are imported only when a worker starts.
"""

from functools import cache
from typing import Any

from celery import signals
from celery.app.task import Task

from kombu_transport.patching import install
from kombu_transport.publishing.celery_wrappers import FIRST_APP_PATCHES
from kombu_transport.publishing.sending import IS_BEAT
from kombu_transport.runtime.safe_settings import SETTINGS_PATCHES
from kombu_transport.runtime.which_broker import has_raftmq_transport
lazy from broker.errors import ConfigError
lazy from kombu_transport.beat.presence import start_presence
lazy from kombu_transport.runtime.client import address_of_app
lazy from kombu_transport.worker.cancellation import has_revoked_request
lazy from kombu_transport.worker.startup import add_bootsteps, prepare_pool_process


@cache
def install_hooks() -> None:
    """Patch how tasks are sent, and hook into workers that this process starts later."""
    install((*FIRST_APP_PATCHES, *SETTINGS_PATCHES))
    if not hasattr(Task, "is_cancelled"):  # also without a worker, because tests call tasks
        Task.is_cancelled = _is_cancelled
    signals.worker_init.connect(_on_worker_init, weak=False)
    signals.worker_process_init.connect(_on_pool_process_init, weak=False)
    signals.beat_init.connect(_on_beat_init, weak=False)


def _is_cancelled(task: Any) -> bool:
    """Return whether the task's current run was revoked. See `raftmq.is_cancelled`."""
    return has_revoked_request(task)


def _on_worker_init(sender: Any, **_: Any) -> None:
    add_bootsteps(sender)


def _on_pool_process_init(**_: Any) -> None:
    prepare_pool_process()


def _on_beat_init(sender: Any = None, **_: Any) -> None:
    IS_BEAT.set(True)
    if sender is not None and has_raftmq_transport(sender.app.connection_for_write()):
        try:
            address_of_app(sender.app)
        except ConfigError as error:  # Celery would log it and continue
            raise SystemExit(f"beat: {error}") from None
        start_presence(sender.scheduler)
