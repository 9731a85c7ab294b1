"""The project's Celery application."""

import os

from celery import Celery

from tests.support.celery_app import URL

url = os.environ.get(URL, "raftmq://127.0.0.1//")
app = Celery("project", broker=url, backend=url)
