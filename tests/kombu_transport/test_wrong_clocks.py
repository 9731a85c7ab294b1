"""Tests of countdowns when the sender's or the worker's clock is wrong."""

import time

import pytest
import time_machine
from celery import Celery

from tests.kombu_transport import application
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = [pytest.mark.slow, pytest.mark.timing]


@pytest.mark.parametrize(
    ("sender_offset_s", "worker_offset_s", "countdown_s", "expected_s"),
    [long_case(3, 0, 1, 4), (-3600, 0, 3601, 1), (0, 3600, 7, 2), long_case(0, -3, 1, 4)],
    ids=["sender ahead", "sender behind", "worker ahead", "worker behind"],
)
def test_wrong_clock_shifts_countdown(
    single, tmp_path, sender_offset_s, worker_offset_s, countdown_s, expected_s
):
    path, queue = tmp_path / "lines", tmp_path.name
    worker = Worker(
        single.url,
        tmp_path,
        queue=queue,
        application="tests.kombu_transport.skewed_application",
        environment={"CLOCK_OFFSET_S": str(worker_offset_s)},
    )
    with worker, Celery(broker=single.url, set_as_current=False) as app:
        worker.wait_ready()
        sent = time.time()
        with time_machine.travel(sent + sender_offset_s):
            app.send_task(application.note.name, (str(path), 1), queue=queue, countdown=countdown_s)
        ((_, started, *_),) = eventually(lambda: lines_of(path), 30, "the task to run")
    assert expected_s - 0.5 < float(started) - worker_offset_s - sent < expected_s + 2.5
