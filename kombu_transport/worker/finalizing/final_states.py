"""Keeps a repeated run from replacing the outcome of a task that has ended in the meantime.

Such a run stores `STARTED`, its progress or `RETRY`. If an earlier run has already sent the same
retry or replacement, queues drop the new one, so nothing would store the final state again.
"""

import time
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from billiard.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery import states

from broker.tasks.model.original_task import ORIGINAL
from broker.tasks.model.status import RUN_FIELD, SLACK_MS, result_time_ms
from kombu_transport.message import RUN_PROPERTY
from kombu_transport.runtime.thread_parents import HAS_ENDED
from kombu_transport.worker.failures.dead_letters import requeues_on_timeout
from kombu_transport.worker.finalizing.original_results import store_for_original
from kombu_transport.worker.outcome.unsent_steps import abilities_of
from kombu_transport.worker.recording.extended_results import omitting_unserializable_arguments
from kombu_transport.worker.recording.retry_state import REPEATS_RETRY_STATE
from kombu_transport.worker.recording.stored_failures import note_stored_state
from kombu_transport.worker.step_keys import BEGAN, HAS_FAILED, REDRIVEN_PROPERTY, has_message

_HAS_STORED: Final = "raftmq_has_stored"  #: the run itself has stored a final state


def keeping_later_outcome(store_result: Callable[..., Any], root: object) -> Callable[..., Any]:
    """Wrap `Backend.store_result`."""
    store = omitting_unserializable_arguments(store_result, root)

    @wraps(store_result)
    def store_unless_outdated(
        self: Any, /, task_id: Any, result: Any, state: Any, *args: Any, **options: Any
    ) -> Any:
        context: Any = options.get("request")
        if has_message(context) and context.id == task_id:
            if state in states.READY_STATES and not _is_provisional(self, context, result):
                setattr(context, _HAS_STORED, True)
                is_running = hasattr(context, BEGAN) and not hasattr(context, HAS_ENDED)
                if state == states.FAILURE and not is_running:
                    setattr(context, HAS_FAILED, True)
            elif not hasattr(context, _HAS_STORED) and _is_outdated(self, context, state):
                return result
            if hasattr(context, ORIGINAL) and state == states.SUCCESS:
                store_for_original(self, context, result)
        note_stored_state(context, task_id, state, result)
        return store(self, task_id, result, state, *args, **options)

    return store_unless_outdated


def _is_outdated(backend: Any, context: Any, state: str) -> bool:
    abilities, (sent_ms, message) = abilities_of(backend), context.properties[RUN_PROPERTY]
    is_redelivered = (context.delivery_info or {}).get("redelivered")
    is_repeated = is_redelivered or hasattr(context, REPEATS_RETRY_STATE)
    if is_repeated or state == states.FAILURE:
        since_ms = context.properties.get(REDRIVEN_PROPERTY, sent_ms - SLACK_MS)
    elif hasattr(context, BEGAN) and not abilities.names_runs:  # or a redelivery has fenced it
        since_ms = getattr(context, BEGAN) * 1000
    else:
        return False
    try:
        meta = backend.get_task_meta(context.id, cache=False) if abilities.is_readable else {}
    except SoftTimeLimitExceeded:
        raise
    except Exception:  # noqa: BLE001  Celery cannot decode a FAILURE or RETRY with custom data
        return False
    stored, (_, writer, retries) = meta.get("status"), meta.get(RUN_FIELD) or (0, None, None)
    if stored == state == states.RETRY:  # the retry may end between this read and a write
        return bool(is_repeated) and (retries is None or retries >= context.retries)
    if stored not in states.READY_STATES or (writer, retries) == (message, context.retries):
        return False
    is_later = (result_time_ms(meta, time.time()) or 0) > since_ms
    return is_later and not _is_provisional(backend, context, meta["result"])


def _is_provisional(backend: Any, context: Any, result: Any) -> bool:
    """Return whether a result is the failure that Celery stores although the task runs again."""
    task = isinstance(result, TimeLimitExceeded) and backend.app.tasks.get(context.get("task"))
    return bool(task) and requeues_on_timeout(task)
