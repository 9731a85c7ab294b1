"""Cancels workflows, so that no further step starts and no errback is called.

Revoking the queued steps cannot promise that, because a step may send its successor at any moment.
So the workers decide, in three stages:

1. The ID is added to the list of canceled workflows, which a worker loads before its first task.
2. Each worker that has a session acknowledges the new entry, or loses that session.
3. The waiting steps are revoked, so that they get a final state without waiting for their turn.
   Any earlier, a worker could take that for a chord's failure, and call its errbacks.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from broker.errors import CancellationUnconfirmed, InvalidArgument
from broker.tasks.cancellations import append_canceled
from broker.tasks.model.status import Status
from broker.tasks.workflow.own_progress import ReadResult
from broker.tasks.workflow.status import (
    IdKind,
    Workflow,
    find_sent_workflows,
    resolve_id,
)
from broker.tasks.workflow.status_views import WorkflowState
from broker.text.formatting import count_text
from broker.wire.cancellations import ACK_KEY, FOLLOWER, Cancellation
from broker.wire.features import Release
lazy from broker.client.client import Client

TIMEOUT_S: Final = 30.0
RELIST_S: Final = 0.5
"""Interval at which the sessions are listed again, to notice those that have ended."""
NAMED_MAX: Final = 10
"""Maximum number of workers in an error message."""

type RevokeResult = Callable[[str], None]
type _Session = Mapping[str, Any]


def cancel_workflow(
    client: Client,
    id: str,
    *,
    timeout: float = TIMEOUT_S,
    read_result: ReadResult | None = None,
    revoke_result: RevokeResult | None = None,
) -> Cancellation:
    """Cancel the task or group with this ID, and every task that leads to it.

    Running steps are left to finish, and a workflow that has ended is left alone. Otherwise, the ID
    stays canceled for seven days, even if no step is found or the call raises
    `CancellationUnconfirmed`. It is safe to call this again.

    Args:
        client: A client with the `app` role.
        id: The ID that `delay()` has returned.
        timeout: Seconds to wait for the workers.
        read_result: As for `read_status`.
        revoke_result: Stores `REVOKED` for a task without a final state. It is called for those
            that no worker will finalize, because a step has raised `Ignore` or dropped its chain.

    Raises:
        CancellationUnconfirmed: A worker may still start steps.
        InvalidArgument: The ID is empty, or the timeout is not positive.
        ResourceExhausted: The list of canceled workflows is full.
    """
    _check_arguments([id], timeout)
    workflow = resolve_id(client, id, read_result)
    was_finished = workflow.status.is_finished and workflow.kind is not IdKind.UNKNOWN
    if not was_finished or _may_continue(workflow):
        _inform_workers(client, [id], timeout)
        workflow = resolve_id(client, id, read_result)
    if revoke_result is not None:
        for task_id in workflow.abandoned_ids:
            revoke_result(task_id)
    return _revoke_steps(client, workflow, was_finished=was_finished)


def cancel_workflows(
    client: Client, ids: Iterable[str], *, timeout: float = TIMEOUT_S
) -> list[Cancellation]:
    """Cancel workflows that the caller has found to be open, and wait for the workers only once."""
    if isinstance(ids, str):
        raise InvalidArgument("ids must be a list of IDs, not a single string")
    _check_arguments(ids := list(ids), timeout)
    if ids:
        _inform_workers(client, ids, timeout)
    return [_revoke_steps(client, resolve_id(client, id), was_finished=False) for id in ids]


def _check_arguments(ids: list[str], timeout: float) -> None:
    if invalid := [id for id in ids if type(id) is not str or not id]:
        raise InvalidArgument(f"a workflow's ID must be a non-empty string, not {invalid[0]!r}")
    if type(timeout) not in (int, float) or not 0 < timeout < math.inf:
        raise InvalidArgument(f"timeout is {timeout!r}; it must be a positive number of seconds")


def _may_continue(finished: Workflow) -> bool:
    """An application can resume a chain that has ended early, and a lost run can still succeed."""
    has_loss = any(each.state == Status.LOST for each in finished.status.failures)
    return has_loss or finished.status.state is WorkflowState.ENDED_EARLY


def _inform_workers(client: Client, ids: list[str], timeout: float) -> None:
    """Record the IDs, and wait until no worker starts their steps."""
    deadline = time.monotonic() + timeout
    number = append_canceled(client, ids, deadline)
    sessions = _list_sessions(client)
    if late := _wait_for_workers(client, sessions, number, deadline):
        text = f"did not confirm it within {timeout:g} s"
        raise _unconfirmed(late, text, "Cancel it again, or stop such workers", is_outdated=False)
    if outdated := _outdated_workers(sessions):
        advice = f"Upgrade RaftMQ there to {Release.V0_6.version} or later, and cancel it again"
        raise _unconfirmed(outdated, "cannot cancel workflows", advice, is_outdated=True)


def _list_sessions(client: Client) -> list[_Session]:
    """Return at least the virtual host's sessions that were opened before the call, and remain."""
    vhost = client.address.vhost
    # A node lists the sessions from its own replica. This read waits until that is up to date.
    client.inspect("policies", vhost=vhost)
    return [each for each in client.inspect("sessions") if each["vhost"] == vhost]


def _wait_for_workers(
    client: Client, sessions: list[_Session], number: int, deadline: float
) -> list[str]:
    """Return the names of the workers that have neither acknowledged an entry nor left."""
    late = _followers(sessions)
    watcher, listed_at = client.results.watcher(), time.monotonic()
    try:
        watcher.add(late)
        while late and (now := time.monotonic()) < deadline:
            if now >= listed_at + RELIST_S:
                present, listed_at = _followers(_list_sessions(client)), time.monotonic()
                late = {key: name for key, name in late.items() if key in present}
            elif event := watcher.next(min(deadline, listed_at + RELIST_S) - now):
                key, value = event
                if value.isdigit() and int(value) >= number:
                    late.pop(key, None)
    finally:
        watcher.close()
    return list(late.values())


def _followers(sessions: list[_Session]) -> dict[str, str]:
    """Return the names of the workers that follow the list, by the key of their acknowledgment."""
    return {
        f"{ACK_KEY}{each['id']}": each["client"][FOLLOWER]
        for each in sessions
        if FOLLOWER in each["client"]
    }


def _outdated_workers(sessions: list[_Session]) -> list[str]:
    """Return the names of the workers that do not follow the list."""
    others = [each for each in sessions if FOLLOWER not in each["client"]]
    if reported := [str(each["info"]["worker"]) for each in others if "worker" in each["info"]]:
        return reported
    # A worker has no report just after it has started, or after its node has failed.
    return [
        f"{about.get('hostname')} (process {about.get('pid')})"
        for about in (each["client"] for each in others)
        if about.get("program") == "celery worker"
        and about.get("version", "").startswith("0.5.")
        and about.get("name") not in ("results", "cache", "locks")
    ]


def _unconfirmed(
    workers: list[str], problem: str, advice: str, *, is_outdated: bool
) -> CancellationUnconfirmed:
    workers = sorted(set(workers))
    names = ", ".join(workers[:NAMED_MAX]) + (", …" if len(workers) > NAMED_MAX else "")
    text = (
        f"the cancellation is recorded, but steps may still start, because "
        f"{count_text(len(workers), 'worker')} {problem}: {names}. {advice}"
    )
    return CancellationUnconfirmed(text, workers=workers, is_outdated=is_outdated)


def _revoke_steps(client: Client, workflow: Workflow, *, was_finished: bool) -> Cancellation:
    # A running step is only marked. It stops at a checkpoint, and is dropped if it is requeued.
    client.revoke_tasks({step.task_id for step in (*workflow.waiting, *workflow.running)})
    return Cancellation(
        id=workflow.status.id,
        found=workflow.kind is not IdKind.UNKNOWN,
        was_finished=was_finished,
        revoked=len(workflow.waiting),
        running=[step.task_id for step in workflow.running],
        other_workflows=find_sent_workflows(client, workflow),
        gaps=list(workflow.status.gaps),
    )
