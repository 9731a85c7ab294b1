"""Settings of Celery that prevent the loss of a task if its worker dies.

docs/celery.md explains the reason and the cost of each.
"""

from __future__ import annotations

from typing import Any

SAFE: dict[str, Any] = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "worker_prefetch_multiplier": 1,
    "task_publish_retry": True,
}
"""Settings of Celery. `safe_defaults` also sets the transport option `confirm_publish`."""


def safe_defaults(app: Any, *, keep_failed: bool = False) -> None:
    """Apply the safe settings to a Celery application. Settings that the program changes later take
    effect.

    A worker acknowledges a task when it is done and reserves one task at a time. If the process
    that runs a task dies, another worker gets the task. Every publish waits for its confirm.

    So a task that crashes its worker is delivered to one worker after the other. Only a delivery
    limit stops it, which is a setting of the queue: see docs/celery.md.

    keep_failed: keep the message of each task that failed for good in the queue `celery.failed`,
    and the task's name and arguments in its result, so that people can run it again.
    """
    from kombu_transport.cancellation import offer_to_tasks  # late: see `__init__`

    offer_to_tasks()  # a worker does so too, but a task may also be called directly
    app.conf.update(SAFE)
    options = dict(app.conf.broker_transport_options or {})
    options["confirm_publish"] = True
    app.conf.broker_transport_options = options
    if keep_failed:
        from kombu_transport.failed_tasks import KeepFailedTasks  # it imports Celery's worker

        app.conf.result_extended = True
        app.steps["consumer"].add(KeepFailedTasks)
