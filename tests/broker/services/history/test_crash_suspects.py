"""Tests for attributing lost workers to a task's message."""

from broker.services.history.crash_suspects import CrashSuspects
from broker.wire.tasks import DAY_MS, GoneWorker, LostTask

NOW_MS = DAY_MS + 3


def lost_with(*messages: int) -> list[GoneWorker]:
    """Return one worker for each message. They were lost one after another, after a day."""
    return [
        GoneWorker(
            worker="w",
            host="web1",
            pid="1",
            vhost="shop",
            session=number,
            since_ms=0,
            at_ms=DAY_MS + number,
            went_back=[LostTask(queue="q", message=message)],
        )
        for number, message in enumerate(messages)
    ]


def test_old_workers_are_a_crash_loop_only_if_they_had_same_message() -> None:
    suspects = CrashSuspects()
    for message in (1, 2, 3):
        suspects.add("shop", "q", message, "pay")
    assert suspects.crash_loops(lost_with(1, 1, 1), NOW_MS) == {("shop", "pay"): 3}
    assert suspects.crash_loops(lost_with(1, 2, 3), NOW_MS) == {}


def test_report_from_another_virtual_host_is_ignored() -> None:
    suspects = CrashSuspects()
    suspects.add("other", "q", 1, "pay")
    assert suspects.crash_loops(lost_with(1, 1, 1), NOW_MS) == {}
