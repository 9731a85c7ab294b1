"""Tests of the limits of a workflow's layout, and of records that contradict each other."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.actions.tasks.stages_as_text import stages_text
from broker.tasks.workflow import layout
from broker.tasks.workflow.graph import REPLACED_TEXT, Graph
from broker.tasks.workflow.stage_views import WorkflowStages
from broker.tasks.workflow.traces import trace_of_row
from broker.tasks.workflow.tree import TREE_ROWS_MAX
from broker.wire.task_ends import EndState, Follower, TaskEnd
from broker.wire.tasks import EndedTask


def stages_of(ends: list[TaskEnd], links: Any = None) -> WorkflowStages:
    traces = [trace_of_row(EndedTask(9, "/", "q", end))._replace(links=links) for end in ends]
    return layout.lay_out(Graph(traces, {}), "0", [])


def run(id: int, parent: int, *, fails: bool = False) -> TaskEnd:
    return TaskEnd(f"t{id}", str(id), EndState(fails), sent_ms=1, parent_id=str(max(0, parent)))


def test_deep_workflow_has_bounded_stages_and_exact_counts() -> None:
    found = stages_of([run(at, at - 1, fails=at % 2 == 1) for at in range(3000)])
    assert (len(found.stages), found.stages[-1].number) == (layout.STAGES_MAX, 3000)
    assert sum(each.boxes[0].states.get("failure", 0) for each in found.stages) == 1500


def test_wide_stage_shows_its_failure_first() -> None:
    boxes = stages_of([run(at, 0, fails=at == 99) for at in range(101)]).stages[1].boxes
    assert (len(boxes), boxes[0].failures[0].task_id) == (layout.BOXES_MAX, "99")
    assert (len(boxes[-1].rows), boxes[-1].omitted_rows) == (layout.ROWS_MAX, 87)


def test_parallel_branches_do_not_cross() -> None:
    stages = stages_of([run(0, 0), run(1, 0), run(2, 0), run(3, 2), run(4, 1)]).stages
    assert [box.rows[0].task for box in stages[1].boxes] == [box.after for box in stages[2].boxes]


def test_box_follows_only_boxes_that_lead_to_it() -> None:
    stages = stages_of([run(0, 0), run(1, 0), run(2, 0), run(3, 2), run(4, 2)]).stages
    assert [box.rows[0].task for box in stages[1].boxes] == ["t2", "t1"]
    assert [[box.follows for box in each.boxes] for each in stages] == [[[]], *[[[0], [0]]] * 2]


def test_tree_is_depth_first_with_siblings_by_start() -> None:
    ends = [run(0, 0), run(1, 0), run(2, 0), run(3, 2, fails=True), run(4, 1)]
    ends[1].ran_us, ends[2].ran_us, ends[3].error, ends[3].message = 1000, 5000, "E", "a\nb"
    rows = stages_of(ends).tree
    assert [f"{row.task}/{row.depth}" for row in rows] == ["t0/0", "t2/1", "t3/2", "t1/1", "t4/2"]
    assert (rows[0].is_current, rows[2].error) == (True, "E: a b")


def test_tree_keeps_path_to_failure_at_its_limit() -> None:
    wide = [run(at, 0) for at in range(500)] + [run(500, 499), run(501, 500, fails=True)]
    deep = [run(at, at - 1, fails=at == 501) for at in range(502)]
    for ends, depth in ((wide, 3), (deep, TREE_ROWS_MAX - 1)):
        rows = stages_of(ends).tree
        assert (len(rows), sum(row.omitted for row in rows)) == (TREE_ROWS_MAX, 502 - TREE_ROWS_MAX)
        assert (rows[-1].task_id, rows[-1].depth) == ("501", depth)


def test_missing_parent_follower_or_member_is_not_a_success() -> None:
    cases: list[dict[str, Any]] = [
        {"parent_id": "gone"},
        {"followers": (Follower("gone", "t"),)},
        {"followers": (Follower("gone", "celery.group"),)},
        {"group_id": "g", "group_index": 1},
    ]
    for fields in cases:
        found = stages_of([TaskEnd("t", "0", EndState.SUCCESS, **fields)])
        assert found.state == "unknown" and found.gaps


IDS = st.sampled_from(["", "0", "1", "2", "3"])
NAMES = st.sampled_from(["a", "\x1b[2J", "celery.group", "celery.chord_unlock"])
INDEXES = st.integers(-1, 2)
KEYS = st.sampled_from(["chain", "chord", "callbacks", "errbacks", "options", "task_id", "task"])
ENDS = st.builds(
    TaskEnd,
    NAMES,
    IDS,
    st.sampled_from(EndState),
    sent_ms=st.sampled_from([0, 1, 20]),
    parent_id=IDS,
    root_id=IDS,
    group_id=IDS,
    group_index=INDEXES,
    error=st.sampled_from(["", "ChordError"]),
    message=st.sampled_from(["", REPLACED_TEXT]),
    followers=st.lists(st.builds(Follower, IDS, NAMES, IDS, IDS, INDEXES), max_size=3).map(tuple),
)


@given(
    st.lists(ENDS, max_size=6),
    st.recursive(IDS, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner), max_leaves=6),
)
def test_cycles_and_malformed_links_are_laid_out(ends: list[TaskEnd], links: Any) -> None:
    found = stages_of(ends, links)
    assert "\x1b" not in stages_text(found)
    assert found.state != "success" or set(found.states) <= {
        "success",
        "replaced",
        "ignored",
        "merged",
    }


@pytest.mark.parametrize(("arguments", "steps"), [("(7, '***')", 1), ("(8, '***')", 2)])
def test_forced_retry_is_recognized_by_its_identifiers(arguments: str, steps: int) -> None:
    failed = TaskEnd("t", "0", EndState.FAILURE, sent_ms=1, arguments="(7, 'ann')")
    later = TaskEnd("t", "1", EndState.SUCCESS, sent_ms=10, arguments=arguments, parent_id="0")
    traces = [trace_of_row(EndedTask(9, "/", "q", end)) for end in (failed, later)]
    assert len(Graph(traces, {}).nodes) == steps
