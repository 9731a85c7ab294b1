"""Looks up who paused a queue and when, using the nodes' audit logs.

The replicated state records only that a queue is paused. The user and time are informational and
may be missing: nodes keep only recent records, a node may be down, and pausing through a policy
leaves no such record.
"""

from collections.abc import Iterable
from datetime import datetime

import msgspec

from broker.wire.access import GUEST, AuditRecord
from broker.wire.status import QueueStatus

PAUSE_ACTION = "pause queue"
"""The audit log's action name for both pausing and resuming a queue."""


class PauseDecision(msgspec.Struct, frozen=True, array_like=True):
    """An audited pause or resume of a queue."""

    vhost: str
    name: str
    at: str  #: ISO 8601 timestamp in UTC
    user: str
    paused: bool


def latest_pause_changes(records: Iterable[AuditRecord]) -> list[PauseDecision]:
    """Return each queue's latest pause or resume, given audit records sorted oldest first."""
    last: dict[tuple[str, str], PauseDecision] = {}
    for record in records:
        if record.did == PAUSE_ACTION and record.outcome.startswith("done"):
            vhost, name = str(record.what.get("vhost")), str(record.what.get("name"))
            is_pause = bool(record.what.get("paused"))
            last[vhost, name] = PauseDecision(vhost, name, record.at, record.user, is_pause)
    return list(last.values())


def with_pauses(
    queues: list[QueueStatus], known: Iterable[list[PauseDecision]]
) -> list[QueueStatus]:
    """Return `queues` with the time and user of the pause added to each paused queue.

    `known` contains the pauses and resumes that each node reported.
    """
    last: dict[tuple[str, str], PauseDecision] = {}
    for each in sorted((each for of_node in known for each in of_node), key=lambda one: one.at):
        last[each.vhost, each.name] = each
    if not last:
        return queues
    return [_with_pause(queue, last.get((queue.vhost, queue.name))) for queue in queues]


def _with_pause(queue: QueueStatus, last: PauseDecision | None) -> QueueStatus:
    if last is None or not (last.paused and queue.is_paused):
        return queue
    user = "" if last.user == GUEST else last.user
    since_ms = int(datetime.fromisoformat(last.at).timestamp() * 1000)
    return msgspec.structs.replace(queue, paused_since_ms=since_ms, paused_by=user)
