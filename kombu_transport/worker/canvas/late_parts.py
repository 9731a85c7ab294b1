"""Repairs a chord that has counted a lost task as failed, although its cut-off run has continued.

The chord's part is the task itself, its retry or replacement, or the last step of its chain. A
chord ignores a part that it has already counted, so the part's stored result is passed on instead,
like that of an operator's retry. A chord with errbacks stays failed, because they may have undone
the work of its other parts.
"""

import time
from typing import Any, NamedTuple

from billiard.exceptions import WorkerLostError
from celery import states
from celery.app.task import Context

from broker.tasks.model.links import REPAIRS_PART
from broker.tasks.model.status import RUN_FIELD, SLACK_MS, result_time_ms
from broker.tasks.model.workflows import tasks_of_chain
from kombu_transport.worker.canvas.django_chords import reading_primary
from kombu_transport.worker.outcome.unsent_steps import (
    abilities_of,
    calls_errbacks,
    count_in_chord,
)


class LostRun(NamedTuple):
    backend: Any
    context: Any
    message_id: int
    since_ms: int  #: a result from before this time is that of an earlier call


def repair_chords(run: LostRun) -> bool:
    """Pass the late results on to their chords, or return False if a part has not ended yet."""
    if not abilities_of(run.backend).can_recount:
        return True
    read = reading_primary(run.backend).get_task_meta
    metas = {part: read(part[1], cache=False) for part in _repairable_parts(run.context)}
    # An operator's retry has no chord. What it has sent repairs the chord without this help.
    if part := run.context.get(REPAIRS_PART):
        own = read(run.context.id, cache=False)
        metas |= {tuple(part): own} if own["status"] == states.SUCCESS else {}
    if not all(_has_ended_late(meta, run) for meta in metas.values()):
        return False
    for part, meta in metas.items():
        if meta["status"] == states.SUCCESS:
            retry = Context({REPAIRS_PART: list(part)})
            count_in_chord(run.backend, retry, states.SUCCESS, meta["result"])
    return True


def _repairable_parts(context: Any) -> list[tuple[str, str]]:
    """Return the group ID and task ID of each part that the task's failure has failed."""
    own = {"chord": context.chord, "group_id": context.group, "task_id": context.id}
    steps = (own, *(task["options"] for task in tasks_of_chain(context.chain)))
    return [
        (step["group_id"], step["task_id"])
        for step in steps
        if step.get("chord") and not calls_errbacks(step["chord"])
    ]


def _has_ended_late(meta: dict[str, Any], run: LostRun) -> bool:
    writer = meta[RUN_FIELD][1] if meta.get(RUN_FIELD) else None
    is_loss = isinstance(meta["result"], WorkerLostError) and writer in (None, run.message_id)
    is_recent = (result_time_ms(meta, time.time()) or 0) + SLACK_MS >= run.since_ms
    is_final = meta["status"] in states.READY_STATES
    return is_final and not is_loss and (is_recent or writer == run.message_id)
