"""Keeps the progress of a killed or lost run from overwriting the task's final state.

Another process stores that state, through another session, while the run's writes may still be in
flight. It also raises a fence, below which the cluster discards unfinished states. A later delivery
has a higher fencing token, so it can report progress again. See `PutResult`.
"""

from typing import Any, Final

from celery import states

from kombu_transport.message import FENCING_TOKEN, RUN_PROPERTY

_IS_KILLED: Final = "raftmq_is_killed"


def fence_run(context: Any) -> None:
    """Have the state that is stored for this request context fence its run and earlier ones."""
    setattr(context, _IS_KILLED, True)


def fencing_of(context: Any, state: str) -> tuple[int, int, int]:
    """Return the message, token and fence for a write. `SUCCESS` is final, and needs none."""
    message, token = context.properties[RUN_PROPERTY][1], getattr(context, FENCING_TOKEN, None)
    if not token:
        return 0, 0, 0
    if hasattr(context, _IS_KILLED):
        return message, 0, token + 1
    fence = token if (context.delivery_info or {}).get("redelivered") else 0
    if state in states.READY_STATES:
        return message, 0, fence
    return message, token, fence if state == states.RETRY else 0
