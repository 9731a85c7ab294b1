"""Tests of a warm shutdown that coincides with the start of a task."""

import psutil
import pytest

from tests.support import celery_app
from tests.support.celery_worker import Worker, lines_of, send
from tests.support.cluster import eventually
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("acks_late", [False, *long_cases([True])])
def test_task_that_pool_process_has_not_accepted_yet_runs_once(single, tmp_path, acks_late):
    queue, runs = f"stopping-{acks_late}", tmp_path / "runs"
    with Worker(
        single.url,
        tmp_path,
        queue=queue,
        configuration={"task_acks_late": acks_late, "worker_prefetch_multiplier": 2},
        arguments=("--without-gossip",),
    ) as worker:
        worker.wait_ready()
        (child,) = psutil.Process(worker.process.pid).children()
        child.suspend()
        for number in range(2):  # the first has reached the pool when the second is received
            send(single.url, celery_app.record, str(runs), number, queue=queue)
            eventually(lambda n=number: worker.log().count("] received") > n, 30, "the task")
        worker.process.terminate()
        eventually(lambda: not single.queue(queue).consumers, 30, "the shutdown to begin")
        child.resume()
        assert worker.process.wait(15) == 0
    assert [words[0] for words in lines_of(runs)] == ["0"]
    eventually(lambda: single.queue(queue).ready, 30, "the second task to be requeued")
    assert (single.queue(queue).ready, single.queue(queue).checked_out) == (1, 0)
