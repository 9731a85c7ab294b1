"""Tests for showing when and by whom a queue was paused, based on the audit logs."""

import msgspec

from broker.core.sessions.pauses import latest_pause_changes, with_pauses
from broker.wire.access import AuditRecord
from broker.wire.status import QueueStatus
from tests.broker.health.samples import QUEUE


def record(minute: int, user: str, *, paused: bool, outcome: str = "done") -> AuditRecord:
    return AuditRecord(
        at=f"2026-12-22T13:{minute:02}:00.000+00:00",
        node="n1",
        user=user,
        address="",
        did="pause queue",
        what={"vhost": QUEUE.vhost, "name": QUEUE.name, "paused": paused},
        outcome=outcome,
    )


def shown(*nodes: list[AuditRecord], paused: bool = True) -> str:
    queue = msgspec.structs.replace(QUEUE, settings={"paused": True} if paused else {})
    found: list[QueueStatus] = with_pauses([queue], map(latest_pause_changes, nodes))
    return found[0].pause_text


def test_latest_successful_pause_from_any_node_is_shown() -> None:
    old, new = record(2, "ann", paused=True), record(7, "bob", paused=True)
    assert shown([old], [new]) == shown([new], [old]) == " since 2026-12-22 13:07:00 UTC by bob"
    assert shown([old, record(8, "eve", paused=True, outcome="refused: 403")]).endswith("by ann")


def test_guest_user_is_not_shown_for_pause() -> None:
    assert shown([record(2, "guest", paused=True)]) == " since 2026-12-22 13:02:00 UTC"


def test_pause_details_are_omitted_when_unknown() -> None:
    own = record(2, "ann", paused=True)
    assert shown() == shown([own], paused=False) == ""
    assert shown([own, record(3, "ann", paused=False)]) == "", "a policy pauses it now"
