"""A self-contained Celery application with a resumable task, for workers of any release."""

import os
import time
from pathlib import Path
from typing import Any

from celery import Celery

import kombu_transport

app = Celery("resuming", broker=os.environ["RESUMING_URL"], backend=os.environ["RESUMING_URL"])
kombu_transport.safe_defaults(app)
RELEASE = os.environ["RESUMING_RELEASE"]


@kombu_transport.resumable(app.task, bind=True, name="export")
def export(self: Any, folder: str, count: int) -> str:
    """Record each item, and wait while it has a file. Return the path of the transport."""
    for item in range(self.progress or 0, count):
        with Path(folder, "items").open("a") as items:
            items.write(f"{RELEASE} {item}\n")
        while Path(folder, str(item)).exists():
            time.sleep(0.01)
        self.checkpoint(item + 1)
    return kombu_transport.__file__
