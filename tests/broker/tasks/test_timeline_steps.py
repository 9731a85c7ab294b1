"""Tests of the layout of later steps, for message bodies that Celery would not send."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.tasks.workflow.steps import DEPTH_MAX, Layout

FIELDS = ("chain", "chord", "options", "kwargs", "tasks", "header", "body", "subtask_type", "task")
VALUES = st.recursive(
    st.none() | st.integers() | st.sampled_from(("chain", "group", "chord")),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(FIELDS), inner),
)


@pytest.mark.slow
@given(VALUES)
def test_layout_accepts_any_json(value: Any) -> None:
    assert all(stage.tasks for stage in Layout({"chain": [value], "chord": value}).stages)


def test_layout_reports_steps_beyond_depth_limit() -> None:
    links: dict[str, Any] = {}
    for depth in range(1, DEPTH_MAX + 2):
        links = {"chain": [{"task": "step", "options": {**links, "task_id": depth}}]}
        layout = Layout(links)
        assert (len(layout.stages), layout.is_complete) == (
            min(depth, DEPTH_MAX),
            depth <= DEPTH_MAX,
        )
