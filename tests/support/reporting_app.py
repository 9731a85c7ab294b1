"""The Celery app for tests, with workers that report their status every 0.25 s."""

import os

from kombu_transport import report_worker
from tests.support.celery_app import app

report_worker(app, ready_file=os.environ["RAFTMQ_TEST_READY"], interval=0.25)
