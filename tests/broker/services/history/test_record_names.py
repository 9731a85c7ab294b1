"""Tests for the task name and IDs under which a run is recorded."""

import pytest

from broker.tasks.model.headers import DJANGO_RUNNER, build_run_record
from broker.wire.task_ends import ARGUMENTS_MAX, NAME_MAX, EndState
from broker.wire.tasks import TaskFilter
from tests.broker.services.history.task_cluster import TaskCluster


@pytest.mark.parametrize(
    ("task", "shadow", "name", "arguments"),
    [
        ("shop.pay", None, "shop.pay", "(7,)"),
        ("shop.pay", "shop.pay", "shop.pay", "(7,)"),
        ("shop.pay", "pay order 4711", "shop.pay", "(7,) [pay order 4711]"),
        (DJANGO_RUNNER, "shop.tasks.pay", "shop.tasks.pay", "(7,)"),
    ],
)
def test_shadow_name_is_recorded_as_label(task, shadow, name: str, arguments: str) -> None:
    record = build_run_record(
        {"task": task, "shadow": shadow, "argsrepr": "(7,)"}, EndState.SUCCESS, 1
    )
    assert (record.task, record.arguments) == (name, arguments)


def test_shadow_name_is_kept_when_long_arguments_are_truncated() -> None:
    record = build_run_record(
        {"task": "t", "shadow": "label", "argsrepr": "a" * 2000}, EndState.SUCCESS, 1
    )
    assert len(record.arguments) == ARGUMENTS_MAX and record.arguments.endswith("… [label]")


@pytest.mark.parametrize(
    ("header", "field"),
    [("id", "task_id"), ("root_id", "root_id"), ("group", "group_id"), ("parent_id", "parent_id")],
)
def test_long_ids_stay_distinct_and_searchable(header: str, field: str) -> None:
    worker = TaskCluster(nodes=("n1",)).worker()
    ids = {name: "x" * 300 + name for name in ("first", "second")}
    worker.run(
        [build_run_record({"task": n, header: id}, EndState.FAILURE, 1) for n, id in ids.items()]
    )
    (run,) = worker.tasks.runs(TaskFilter(**{field: ids["first"]}))
    assert run.task == "first" and len(getattr(run, field)) == NAME_MAX
    assert list(worker.tasks.runs(TaskFilter(**{field: getattr(run, field)}))) == [run]
