"""Mutants of what surrounds a task's code: its scope, its signals and its calls to the cluster."""

import pytest

from kombu_transport.app import waiting_cache
from kombu_transport.app.waiting_cache import WaitingCache
from kombu_transport.check import application, batches
from kombu_transport.publishing import pools
from kombu_transport.results import receivers, unconfirmed
from kombu_transport.runtime import client, scope_context
from kombu_transport.worker import scoped_runs
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import _run_tests
from tests.mutants.mutant import Judge, mutant


def _tests(path: str, selection: str = "") -> Judge:
    arguments = f"tests/kombu_transport/{path}.py", "-k", selection
    return Judge(path.rpartition("test_")[2], lambda _: _run_tests(*arguments), seeds=1)


@mutant(_tests("interruptions/test_task_threads", "cache"))
def cache_read_of_task_gives_up(patch: pytest.MonkeyPatch) -> None:
    """A task that reads its cache in an outage fails."""
    edit(patch, waiting_cache, "_repeat", "not is_safe()", "True")


@mutant(_tests("interruptions/test_task_threads", "idempotent"))
def cache_increment_is_repeated(patch: pytest.MonkeyPatch) -> None:
    """An increment whose confirm was lost with its session counts twice."""
    edit(patch, WaitingCache, "run", "self._is_idempotent(plan)", "True")


@mutant(_tests("tenants/test_scope_context", "restores"))
def scope_is_never_left(patch: pytest.MonkeyPatch) -> None:
    """The caller of an eager task continues as that task's tenant."""
    edit_everywhere(
        patch, "leave_scope", "entered.close()", "entered.pop_all()", scope_context, scoped_runs
    )


@mutant(_tests("results/test_unconfirmed", "postrun"))
def postrun_precedes_result(patch: pytest.MonkeyPatch) -> None:
    """A `task_postrun` receiver announces a result that cannot be read yet."""
    old = "_receivers_of(task_postrun, task)"
    edit_everywhere(patch, "has_result_receivers", old, "[]", receivers, unconfirmed)


@mutant(_tests("app/test_exhausted_pool", "task_state"))
def request_waits_for_pool(patch: pytest.MonkeyPatch) -> None:
    """A request waits for a pooled connection that its own caller holds."""
    old, new = "acquire(block=False)", "acquire(block=True)"
    edit_everywhere(patch, "idle_connection", old, new, client, pools)


@mutant(_tests("test_check_batches", "compares"))
def small_batches_go_unreported(patch: pytest.MonkeyPatch) -> None:
    """A batch that is larger than the prefetch limit is not reported."""
    old = "limit < task.flush_every"
    edit_everywhere(patch, "check_batches", old, "limit < 1", batches, application)
