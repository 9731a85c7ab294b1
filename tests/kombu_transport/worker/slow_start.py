"""Gives a worker a `worker_ready` handler that waits for the file named in the environment."""

import os
from pathlib import Path

from celery.signals import worker_ready

from tests.support.cluster import eventually


@worker_ready.connect
def load_model(**_):
    path = Path(os.environ["MODEL_FILE"])
    path.with_suffix(".loading").touch()
    eventually(path.exists, 120, "the model")
