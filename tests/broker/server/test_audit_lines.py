"""Tests for the audit log: log lines, the in-memory list and the file kept across restarts."""

import json
import logging
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from broker.core.sessions.audit_log import merge_recent_records
from broker.server.audit_writer import FILE, FILE_RECORDS_MAX, MERGE_WINDOW_S, AuditWriter
from broker.server.log_format import configure_logging
from broker.wire.access import (
    AUDIT_ACTIONS_KEPT,
    AUDIT_REJECTIONS_KEPT,
    AUDIT_REVOCATIONS_KEPT,
    AuditRecord,
)

BEGAN = datetime(2030, 1, 1, 12, tzinfo=UTC)


class Time:
    """A manually advanced clock."""

    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s

    def record(self, did: str, outcome: str = "done", user: str = "ann", **what) -> AuditRecord:
        at = (BEGAN + timedelta(seconds=self.now_s)).isoformat(timespec="milliseconds")
        return AuditRecord(
            at=at, node="n1", user=user, address="", did=did, what=what, outcome=outcome
        )


@pytest.fixture
def time() -> Time:
    return Time()


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> Callable[[], list[dict]]:
    caplog.set_level(logging.INFO, "raftmq.audit")
    return lambda: [json.loads(record.getMessage()) for record in caplog.records]


def test_repeated_moves_are_merged_into_one_record(
    time: Time, lines: Callable[[], list[dict]]
) -> None:
    audit = AuditWriter(clock=time)
    audit.write(time.record("set limits", queues_max=5))
    for _ in range(1300):
        audit.write(time.record("move messages", "done: 1", queue="a", ids=1, exchange=""))
        time.now_s += 0.1
        audit.flush_due()
    first, moved = audit.records()
    assert first.did == "set limits"
    assert moved.what == {"queue": "a", "ids": 1300, "exchange": ""}
    assert moved.outcome == "done: 1300 (1300 times, the last at 12:02:09)"
    time.now_s += MERGE_WINDOW_S
    audit.flush_due()
    assert len(lines()) < 7, "only an occasional line is logged"
    assert lines()[-1]["outcome"] == moved.outcome
    audit.write(time.record("move messages", "done: 1", queue="a", ids=1, exchange=""))
    assert len(audit.records()) == 3, "a later move is a separate record"


def test_merged_queue_deletions_list_every_name(
    time: Time, lines: Callable[[], list[dict]]
) -> None:
    audit = AuditWriter(clock=time)
    names = [f"reply-{number}" for number in range(1000)]
    for name in names:
        audit.write(time.record("delete queue", "done: 0", name=name))
        time.now_s += 0.5
        audit.flush_due()
    audit.close()
    told = {each["at"]: each["what"] for each in lines()}
    assert [n for what in told.values() for n in (what["name"], *what["others"])] == names
    assert len(lines()) < 30


def test_alternating_changes_are_recorded_separately(time: Time) -> None:
    audit = AuditWriter(clock=time)
    for paused in (True, False, True):
        time.now_s += 1
        audit.write(time.record("pause queue", name="a", paused=paused))
    assert [record.what["paused"] for record in audit.records()] == [True, False, True]


def test_rejections_do_not_evict_successful_changes(time: Time) -> None:
    audit = AuditWriter(clock=time)
    for _ in range(3):
        audit.write(time.record("log in", "refused: the password is wrong", user="shop"))
    (record,) = audit.records()
    assert record.outcome.startswith("refused: the password is wrong (3 times")
    for number in range(AUDIT_ACTIONS_KEPT + 5):
        time.now_s += 0.01
        audit.write(time.record("log in", "refused: no such user", user=f"u{number}"))
        audit.write(time.record("delete user", name=f"u{number}"))
    kept = audit.records()
    assert len(kept) == AUDIT_ACTIONS_KEPT + AUDIT_REJECTIONS_KEPT
    assert sum(record.did == "delete user" for record in kept) == AUDIT_ACTIONS_KEPT


def test_cancellations_do_not_evict_other_changes(time: Time) -> None:
    audit = AuditWriter(clock=time)
    audit.write(time.record("delete user", name="bob"))
    for number in range(AUDIT_ACTIONS_KEPT):
        time.now_s += 1
        audit.write(time.record("cancel workflow", id=str(number)))
        audit.write(time.record("revoke tasks", keys=1))
    first, *others = audit.records()
    assert (first.did, len(others)) == ("delete user", AUDIT_REVOCATIONS_KEPT)
    merged = merge_recent_records(dict.fromkeys("abcdef", others) | {"g": [first]})
    assert (merged[-1], len(merged)) == (first, AUDIT_REVOCATIONS_KEPT + 1)


@pytest.mark.parametrize("outcome", ["not answered: the client disconnected", "failed: OSError"])
def test_repeated_failures_are_merged_into_one_record(time: Time, outcome: str) -> None:
    audit = AuditWriter(clock=time)
    for _ in range(3):
        time.now_s += 1
        audit.write(time.record("purge queue", outcome, name="a"))
    (record,) = audit.records()
    assert record.outcome == f"{outcome} (3 times, the last at 12:00:03)"


def test_recent_records_survive_restart(tmp_path: Path, time: Time) -> None:
    audit = AuditWriter(tmp_path, time)
    for queue in "aab":
        audit.write(time.record("purge queue", "done: 2", name=queue))
        audit.write(time.record("log in", "refused: wrong"))
    audit.close()
    kept = audit.records()
    assert len(kept) == 3
    assert (tmp_path / FILE).stat().st_mode & 0o77 == 0
    with (tmp_path / FILE).open("a") as file:
        file.write('{"at":"cut sho')
    audit = AuditWriter(tmp_path, time)
    assert audit.records() == kept
    time.now_s += 1
    audit.write(time.record("purge queue", "done: 2", name="c"))
    assert [record.what.get("name") for record in AuditWriter(tmp_path, time).records()][-1] == "c"


def test_audit_file_size_is_bounded(tmp_path: Path, time: Time) -> None:
    audit = AuditWriter(tmp_path, time)
    for number in range(FILE_RECORDS_MAX + 10):
        audit.write(time.record("delete user", name=str(number)))
    assert len((tmp_path / FILE).read_text().splitlines()) < AUDIT_ACTIONS_KEPT + 20
    assert AuditWriter(tmp_path, time).records() == audit.records()


def test_unwritable_audit_file_is_not_fatal(tmp_path: Path, time: Time) -> None:
    (tmp_path / FILE).mkdir()
    audit = AuditWriter(tmp_path, time)
    audit.write(time.record("delete user", name="bob"))
    assert len(audit.records()) == 1


@pytest.fixture
def levels() -> Iterator[None]:
    loggers = [logging.getLogger(name) for name in ("", "raftmq", "raftmq.audit")]
    before = [(logger, logger.level, logger.handlers[:]) for logger in loggers]
    yield
    for logger, level, handlers in before:
        logger.setLevel(level)
        logger.handlers[:] = handlers


@pytest.mark.parametrize("level", ["info", "warning", "error"])
def test_audit_log_is_enabled_at_every_log_level(levels: None, level: str) -> None:
    configure_logging("n1", level, as_json=False)
    assert logging.getLogger("raftmq.audit").isEnabledFor(logging.INFO)
    assert logging.getLogger("raftmq.node").isEnabledFor(logging.INFO) == (level == "info")
