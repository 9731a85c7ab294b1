"""Workers for the tasks in `app`, and a producer for them."""

import uuid
from contextlib import ExitStack

from celery import Celery

from tests.kombu_transport.async_tasks.app import EVENTS
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually

WAIT_S = 30


class Deployment(ExitStack):
    """Each worker has a queue of its own."""

    def __init__(self, url, folder, module="app"):
        super().__init__()
        self.application = f"tests.kombu_transport.async_tasks.{module}"
        self.url, self.folder, self.queue = url, folder, uuid.uuid4().hex
        self.app = Celery(broker=url, backend=url, set_as_current=False)
        self.app.conf.task_default_queue = self.queue
        self.enter_context(self.app)

    def worker(self, pool, *arguments, **settings):
        options = {"hung_task_after": 1} if self.url.startswith("raftmq") else {}
        worker = Worker(
            self.url,
            self.folder,
            name=self.queue,
            pool=pool,
            concurrency=2 if pool == "prefork" else 8,
            queue=self.queue,
            application=self.application,
            arguments=("--without-gossip", *arguments),
            configuration={
                "result_backend": self.url,
                "task_ignore_result": False,
                "task_default_queue": self.queue,
                "broker_transport_options": options,
                **settings,
            },
            environment={EVENTS: str(self.folder / "events")},
        )
        return self.enter_context(worker)

    def start(self, *args, name="wait", **options):
        """Send a task, and return its result once it has started."""
        result = self.app.send_task(name, args, **options)
        self.wait_for(result.id, "started")
        return result

    def events(self, subject):
        return [event for name, event in lines_of(self.folder / "events") if name == str(subject)]

    def wait_for(self, subject, event, seconds=WAIT_S):
        eventually(lambda: event in self.events(subject), seconds, f"{subject} to be {event}")

    def release(self):
        (self.folder / "events-release").touch()
