"""Tests the orders of runs and readings that a real cluster produces only by chance."""

import time

import pytest

from broker.tasks.model.status import Status
from broker.tasks.watch import tracker as module
from broker.tasks.watch import watcher
from broker.tasks.watch.tracker import Tracker, Urgency
from broker.tasks.watch.updates import WorkflowUpdates
from broker.tasks.workflow.status import IdKind, Workflow
from broker.tasks.workflow.status_views import WorkflowState, WorkflowStatus
from broker.tasks.workflow.views import TaskLine
from broker.wire.run_feed import FollowedRun
from broker.wire.task_ends import EndState

STEPS = "abc"  # a chain


def reading(done, state=WorkflowState.RUNNING):
    status = WorkflowStatus(id="c", state=state, done=len(done), total=3)
    ids = frozenset(STEPS)
    return Workflow(status, IdKind.UNSENT, "c", open_ids=ids - set(done), step_ids=ids)


def run(id, state=EndState.SUCCESS, has_message=False):
    return FollowedRun(id, "step", state, has_message, id != "c", ("c",))


def read(tracker, done, during=(), **options):
    tracker.begin_reading()
    for each in during:
        tracker.add_run(each, 0)
    tracker.end_reading(reading(done, **options), 0, 0, 30)
    return tracker


@pytest.mark.parametrize("counted", ["", "a", "ab"])
def test_step_counts_once_whether_or_not_reading_has_it(counted):
    tracker = read(Tracker("c", 0), counted, during=[run("a")])
    for id in "bab":
        tracker.add_run(run(id), 0)
    assert tracker.status(0).done == 2 and tracker.due == (Urgency.ROUTINE, 30)


def test_failure_during_reading_causes_another():
    tracker = read(Tracker("c", 0), "", during=[run("a", EndState.FAILURE)])
    assert tracker.due.urgency is Urgency.ENDING


def test_workflow_with_merged_call_is_read_again_soon():
    (tracker := Tracker("c", 0)).begin_reading()
    merged = TaskLine(task_id="c", state=Status.QUEUED)
    tracker.end_reading(reading("ab")._replace(waiting=(merged,)), 0, 0, 30)
    assert tracker.due == (Urgency.OUTDATED, module.RECHECK_S)


def test_retries_cause_no_reading():
    tracker = read(Tracker("c", 0), "", state=WorkflowState.QUEUED)
    tracker.add_run(run("a", EndState.RETRY), 0)
    assert tracker.status(0).state == "running" and tracker.due.urgency is Urgency.ROUTINE


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize(
    "event",
    [
        None,
        lambda tracker: tracker.add_run(run("c", EndState.IGNORED), 0),
        lambda tracker: tracker.add_run(run("b", has_message=True), 0),
        lambda tracker: tracker.add_run(run("unlisted"), 0),
        lambda tracker: tracker.note_canceled(0),
    ],
)
def test_success_is_inferred_only_if_nothing_else_has_happened(event, position):
    tracker = read(Tracker("c", 0), "ab")
    events = [lambda tracker: tracker.add_run(run("c"), 0)]
    events.insert(position, event)
    for each in filter(None, events):
        each(tracker)
    assert not tracker.status(0).is_finished
    assert tracker.status(module.CONFIRM_S).is_finished == (event is None)


@pytest.mark.parametrize(
    ("event", "state"),
    [
        (lambda tracker: tracker.add_run(run("a"), 0), "running"),
        (lambda tracker: tracker.add_run(run("c"), 0), "succeeded"),
        (lambda tracker: tracker.add_run(run("a", EndState.FAILURE), 0), "failed"),
        (lambda tracker: tracker.note_canceled(0), "canceled"),
    ],
)
def test_state_changes_before_delayed_reading(event, state):
    for tracker in Tracker("c", 0), read(Tracker("c", 0), ""):
        event(tracker)
        assert (tracker.status(1).state, tracker.status(1).is_finished) == (state, False)


def test_only_first_failures_bypass_throttle():
    tracker, prompt = Tracker("c", 0), []
    for _ in range(5):
        read(tracker, "").add_run(run("a", EndState.FAILURE), 0)
        prompt.append(tracker.is_prompt)
    assert prompt == [True, True, True, False, False]


def test_reading_for_new_link_id_waits_for_poll_that_lacks_it():
    follower, watched = watcher.Watcher(None, None), watcher.Watched("c")  # in its first poll
    watched.is_followed = True
    follower._adopt(watched, reading("a")._replace(link_ids=frozenset(["c", "retry"])), 0)
    assert watched.tracker.due.urgency is Urgency.OUTDATED and not watched.is_followed


def test_unknown_id_is_read_in_small_batches_until_it_is_found():
    tracker = read(Tracker("c", 0), "", state=WorkflowState.UNKNOWN)
    assert tracker.batch_max == module.UNKNOWN_BATCH_MAX
    assert read(tracker, "").batch_max >= module.BATCH_MAX


def test_waiting_is_not_charged_as_cost():
    cost = watcher._start_meter(0)
    time.sleep(0.05)
    assert cost() < 0.05


def test_done_never_decreases_if_reading_lacks_runs():
    updates = WorkflowUpdates("c", None)
    shown = [updates._unless_repeated(reading(done).status) for done in ("ab", "a", "abc")]
    assert [each and each.done for each in shown] == [2, None, 3]
