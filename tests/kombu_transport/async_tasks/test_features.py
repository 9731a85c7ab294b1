"""Tests that Celery's methods and RaftMQ's task features work in async tasks."""

import pytest
from celery import Celery

from broker.client import Client, EndState, TaskFilter
from raftmq import async_task, unique
from raftmq.pytest_plugin import _raftmq_node, raftmq_url, raftmq_worker
from tests.kombu_transport.async_tasks.deployment import WAIT_S, Deployment
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

__all__ = ["_raftmq_node", "raftmq_url", "raftmq_worker"]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["threads", long_case("prefork")])
def shared(request, single, tmp_path_factory):
    with Deployment(single.url, tmp_path_factory.mktemp("async")) as deployment:
        deployment.process = deployment.worker(request.param)
        deployment.process.wait_ready()
        yield deployment


@pytest.mark.parametrize("way", ["directly", "in_group", "to_thread", "run_sync"])
def test_blocking_methods_work_in_a_coroutine(shared, way):
    methods = ("retry", "replace", "update_state", "update_state")
    results = [shared.app.send_task("calls", (way, method)) for method in methods]
    assert [each.get(WAIT_S) for each in results] == [42] * 4


def test_task_awaits_a_subtask_only_if_it_asks_to(shared):
    assert shared.app.send_task("awaits", (True,)).get(WAIT_S) == 42
    with pytest.raises(RuntimeError, match="within a task"):
        shared.app.send_task("awaits", (False,)).get(WAIT_S)


def test_singleton_holds_its_lock_until_the_coroutine_ends(shared):
    results = [shared.app.send_task("alone") for _ in range(4)]
    assert len({each.get(WAIT_S) for each in results} - {0}) == 4
    assert shared.events("alone") == ["enters", "leaves"] * 4


def test_call_with_other_arguments_is_declined(shared):
    shared.app.send_task("double", (1, "new argument"))
    eventually(lambda: "does not accept its arguments" in shared.process.log(), WAIT_S, "the log")


def test_unique_task_merges_calls_and_masks_arguments(raftmq_url, raftmq_worker):
    app = Celery(broker=raftmq_url, backend=raftmq_url, set_as_current=False)

    @unique(app.task, key="user", bind=True, shared=False)
    @async_task
    async def log_in(self, user, password):
        raise PermissionError(f"{user} cannot log in with {password}")

    results = [log_in.delay("ada", password) for password in ("first-secret", "last-secret")]
    raftmq_worker(app)
    for result in results:
        with pytest.raises(PermissionError):
            result.get(WAIT_S)
    with Client(raftmq_url) as client:
        failed = TaskFilter(task=log_in.name, states=(EndState.FAILURE,))
        (run,) = eventually(lambda: list(client.tasks.runs(failed)), WAIT_S, "the run")
    assert run.message == "ada cannot log in with ***"
