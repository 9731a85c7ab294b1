"""Notes in a chord's watch that a part has raised `Ignore`, without which no sweep fails it."""

import logging
from functools import partial
from typing import Any

from broker.client import Client
from broker.tasks.model.workflows import tasks_of_chain
from broker.wire.task_ends import REPLACED_TEXT
from kombu_transport.publishing.broker_requests import live_messages, with_broker
from kombu_transport.worker.deploys.checkpoints import Interrupted
from kombu_transport.worker.deploys.trial_runs import FailedTrial
from kombu_transport.worker.hold import Hold

logger = logging.getLogger(__name__)


def note_if_part(task: Any, context: Any, error: BaseException) -> None:
    """Handle the `Ignore` that ends a run, unless the task is going to continue."""
    if isinstance(error, Hold | Interrupted | FailedTrial) or error.args == (REPLACED_TEXT,):
        return
    if not (chords := _parts_by_chord(context)) or not hasattr(task.backend, "note_ignored"):
        return
    try:
        if cluster := with_broker(task.app, partial(_cluster_unless_resent, task_id=context.id)):
            for group, (body, parts) in chords.items():
                task.backend.note_ignored(group, body, str(context.id), parts, cluster)
    except Exception as problem:  # noqa: BLE001  it must not replace the task's outcome
        text = "Task %s[%s] was ignored, but its chord will not call its errbacks: %s"
        logger.warning(text, task.name, context.id, problem)


def _cluster_unless_resent(client: Client, task_id: str) -> str:
    """Return the cluster's ID, or "" if the task has sent itself again or the node is too old."""
    places = live_messages(client, task_id)
    if len(places) > 1 or any(each.state != "checked_out" for each in places):
        return ""
    return client.io_thread().core.cluster


def _parts_by_chord(context: Any) -> dict[str, tuple[Any, dict[str, str]]]:
    """Return the body and the parts of each chord that waits for a task or for its later steps."""
    own = {"task_id": context.id, "group_id": context.group, "group_index": context.group_index}
    later = (step["options"] for step in tasks_of_chain(context.chain))
    chords: dict[str, tuple[Any, dict[str, str]]] = {}
    for options in ({**own, "chord": context.chord}, *later):
        if options.get("chord") and options.get("group_id"):
            _, parts = chords.setdefault(str(options["group_id"]), (options["chord"], {}))
            parts[f"{options['task_id']}:{options.get('group_index')}"] = str(options["task_id"])
    return chords
