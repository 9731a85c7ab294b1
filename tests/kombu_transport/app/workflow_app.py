"""Tasks that wait for a file, so that a test decides when each step of a workflow ends."""

import os
import time

from celery import Celery, group

from tests.support.celery_app import URL, append


def create_app(url, **options):
    app = Celery("workflows", broker=url, set_as_current=False, **{"backend": url, **options})

    @app.task(name="watched.step", bind=True, shared=False)
    def step(self, gate="", fails=False):
        if gate:
            append(f"{gate}.started", self.request.id)
            self.update_state(state="PROGRESS", meta={"current": 3, "total": 7})
            while not os.path.exists(gate):
                time.sleep(0.01)
        if fails:
            raise ValueError("bad page")

    @app.task(name="split", bind=True, shared=False)
    def split(self, count):
        return self.replace(group(step.si() for _ in range(count)) | step.si())

    return app


if URL in os.environ:
    app = create_app(os.environ[URL])
    app.set_default()
