"""Tests of which tasks a worker marks and starts. See also `test_committed_starts`."""

from unittest.mock import MagicMock

import pytest

from broker.client.queues.read_ahead import EXTRA_MAX
from kombu_transport.runtime.run_states import Event, Phase, RunState
from kombu_transport.worker.execution import start_gate
from kombu_transport.worker.execution.start_gate import Pace, StartGate


def paced(interval_s, trip_s, count=1000):
    pace = Pace()
    for number in range(1 - count, 1):
        pace.record_trip(trip_s)
        pace.record_end(number * interval_s)
    return pace


@pytest.mark.parametrize(
    ("interval_s", "trip_s", "ahead"),
    [
        (0.001, 0.0075, (13, 28)),
        (0.01, 0.004, (1, 2)),
        (0.03, 0.005, (1, 1)),
        (0.1, 0.005, (0, 0)),
        (60, 0.1, (0, 0)),
    ],
)
def test_a_round_trip_of_tasks_and_a_batch_are_marked_ahead_while_runs_end_often(
    interval_s, trip_s, ahead
):
    assert paced(interval_s, trip_s).ahead(0) == ahead


def test_nothing_is_marked_ahead_once_runs_stop_ending():
    assert paced(0.001, 0.005).ahead(0.051) == (0, 0)


def test_marks_ahead_are_limited():
    assert paced(0.0001, 30).ahead(0) == (EXTRA_MAX // 2, EXTRA_MAX)


@pytest.mark.parametrize(("is_committed", "expected"), [(True, "start"), (False, Event.WITHDRAW)])
def test_task_starts_only_after_its_mark_is_committed(monkeypatch, is_committed, expected):
    """A shard rejects a mark only in the moment between a session's end and its disconnection."""
    marks, events = [], []
    monkeypatch.setattr(start_gate, "mark_start", lambda _, mark: marks.append(mark))
    monkeypatch.setattr(start_gate, "report", lambda _, event: events.append(event))
    request = MagicMock(**{"task.acks_late": False, "message.run_state": RunState()})
    request.message.delivery.consumer.channel._call_from_loop = lambda call: call()
    gate = StartGate(MagicMock(**{"pool.limit": 1}), runs_in_process=False)
    gate.submit(request, lambda: events.append("start"))
    [mark] = marks
    assert events == []
    mark.is_committed = is_committed
    mark.on_answer()
    assert events == [expected]


def test_acknowledged_task_occupies_no_slot(monkeypatch):
    marks, gate = [], StartGate(MagicMock(**{"pool.limit": 1}), runs_in_process=False)
    monkeypatch.setattr(start_gate, "mark_start", lambda message, _: marks.append(message))
    for state in (RunState(Phase.UNTRACKED), RunState()):
        request = MagicMock(**{"task.acks_late": False, "message.run_state": state})
        gate.submit(request, lambda: None)
    assert marks == [request.message]
