"""Tests that each run's slot reflects exactly that run's writes."""

import queue

import pytest
from celery.app.task import Context

from kombu_transport.runtime import shared_memory
from kombu_transport.worker.recording import pending_results as pending
from kombu_transport.worker.recording.pending_results import WriteOutcome


class Run:
    def __init__(self):
        self.slot = pending.reserve_slot(self)


@pytest.fixture(autouse=True)
def two_slots(monkeypatch):
    monkeypatch.setattr(shared_memory, "current", None)
    monkeypatch.setattr(pending, "RESULT_SLOTS", 2)
    monkeypatch.setattr(pending._Marks, "owners", type(pending._Marks.owners)())
    shared_memory.create()


def test_slot_is_not_reused_while_its_run_or_write_exists():
    first, second = Run(), Run()
    assert {first.slot, second.slot} == {0, 1}
    assert Run().slot is None
    pending.mark(slot := first.slot, 1)
    del first
    assert Run().slot is None
    pending.mark(slot, -1, WriteOutcome.REJECTED)
    assert Run().slot == slot
    assert pending.is_stored(slot)


@pytest.mark.parametrize("outcome", list(WriteOutcome))
def test_outcome_of_write_is_not_hidden_by_other_confirms(outcome):
    run, other, settled = Run(), Run(), queue.Queue()
    for slot in (run.slot, run.slot, other.slot):
        pending.mark(slot, 1)
    pending.mark(other.slot, -1)
    pending.mark(run.slot, -1, outcome)
    assert pending.is_stored(other.slot)
    assert not pending.is_stored(run.slot)
    pending.mark(run.slot, -1)
    pending.when_done(run.slot, settled.put)
    assert settled.get(timeout=10) is outcome


def test_task_is_settled_after_an_error_in_the_polling_thread(monkeypatch, caplog):
    checks = [{}.popitem, lambda: False]
    monkeypatch.setattr(pending, "LIVENESS_CHECK_S", 0.01)
    run, settled = Run(), queue.Queue()
    monkeypatch.setattr(pending, "_is_alive", lambda _: checks.pop(0)())
    pending.mark(run.slot, 1)
    pending.when_done(run.slot, settled.put)
    assert settled.get(timeout=10) is WriteOutcome.UNKNOWN
    pending.mark(run.slot, -1)
    assert "raftmq-ends failed: KeyError" in caplog.text


def test_process_without_shared_memory_ignores_its_slot():
    context = Context(properties={pending.SLOT_PROPERTY: 0})
    assert pending.result_slot(context) == 0
    shared_memory.current = None
    assert pending.result_slot(context) is None


def test_overdue_write_is_checked_until_it_has_an_outcome(monkeypatch):
    monkeypatch.setattr(pending, "LIVENESS_CHECK_S", 0.01)
    run, checks, settled = Run(), queue.Queue(), queue.Queue()
    pending.mark(run.slot, 1)
    pending.when_done(run.slot, settled.put, lambda: checks.put(settled.empty()))
    assert [checks.get(timeout=10) for _ in range(3)] == [True] * 3
    pending.mark(run.slot, -1)
    assert settled.get(timeout=10) is WriteOutcome.STORED
