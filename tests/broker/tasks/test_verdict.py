"""Tests that the shortcut for unrelated failures agrees with the verdict of a whole graph."""

from hypothesis import example, given, settings
from hypothesis import strategies as st

from broker.tasks.workflow.graph import Graph
from broker.tasks.workflow.traces import trace_of_row
from broker.tasks.workflow.verdict import Verdict, evident_failure
from broker.tasks.workflow.views import GROUP, UNLOCK
from broker.wire.task_ends import CHORD_ERROR, REPLACED_TEXT, EndState, Follower, TaskEnd
from broker.wire.tasks import EndedTask

IDS = st.sampled_from("abcdef")
GROUPS = st.sampled_from(["", "g", "h"])
NAMES = st.sampled_from(["t", "u", UNLOCK, GROUP])
ENDS = st.builds(
    TaskEnd,
    task=NAMES,
    task_id=IDS,
    state=st.just(EndState.FAILURE) | st.sampled_from(EndState),
    sent_ms=st.integers(0, 3),
    parent_id=st.just("") | IDS,
    group_id=GROUPS,
    group_index=st.integers(-1, 1),
    error=st.sampled_from(["", CHORD_ERROR]),
    message=st.sampled_from(["", REPLACED_TEXT, "expired"]),
    followers=st.lists(st.builds(Follower, IDS, NAMES, header_id=GROUPS), max_size=2).map(tuple),
)


def failure(id: str, ended_ms: int, task: str = "t", **more: object) -> EndedTask:
    return EndedTask(ended_ms, "/", "q", TaskEnd(task, id, EndState.FAILURE, **more))


PART = failure("a", 2, sent_ms=1)
ERRBACK = failure("b", 4, "u", sent_ms=3, parent_id="a", group_id="g", arguments="('a',)")


@settings(max_examples=300)
@given(st.lists(st.builds(EndedTask, st.integers(1, 4), st.just("/"), st.just("q"), ENDS)))
@example([ERRBACK, PART])
@example([EndedTask(4, "/", "q", TaskEnd("t", "a", EndState.SUCCESS, sent_ms=3)), PART])
def test_evident_failure_is_the_failed_run_of_the_graph(rows: list[EndedTask]) -> None:
    runs = list(map(trace_of_row, rows))
    if found := evident_failure(runs):
        assert found.line is Verdict(Graph(runs, {})).failed_run


def test_failed_parts_and_their_unsent_body_need_no_graph() -> None:
    rows = [failure("body", 4, error=CHORD_ERROR), failure("b", 3, sent_ms=1), PART]
    runs = list(map(trace_of_row, rows))
    assert evident_failure(runs) is runs[1]
