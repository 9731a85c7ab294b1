"""A virtual host whose tasks get lost and are kept."""

import itertools
import json
from contextlib import suppress
from pathlib import Path

from celery import Celery

from broker.client import Client, Content, TaskFilter
from broker.errors import NotFound
from broker.protocol import task_key
from broker.tasks.selection import redrive
from broker.wire.queues import DEATHS, LOST_TASKS
from kombu_transport.publishing.broker_requests import MESSAGE_FIELD
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually

APP = "tests.kombu_transport.worker.failures.kept_app"
NUMBERS = itertools.count()
LARGE = "x" * 5_000_000


class Site:
    """A virtual host with an application, a client and any number of workers."""

    def __init__(self, cluster, directory, stack):
        self.url = f"raftmq://{cluster.nodes[0].address}/kept{next(NUMBERS)}"
        self.directory, self.stack, self.paths = directory, stack, {}
        self.app = stack.enter_context(
            Celery(broker=self.url, backend=self.url, set_as_current=False)
        )
        self.client = stack.enter_context(Client(self.url))

    def worker(self, **options):
        name = f"w{next(NUMBERS)}"
        worker = Worker(self.url, self.directory, application=APP, name=name, **options)
        return self.stack.enter_context(worker)

    def send(self, task, how, times=1, padding="", **options):
        path = self.directory / f"runs{next(NUMBERS)}"
        result = self.app.send_task(task, [str(path), how, times, padding], **options)
        self.paths[result.id] = path
        return result

    def runs(self, result):
        return len(lines_of(self.paths[result.id]))

    def states(self, result):
        return [run.state for run in self.client.tasks.runs(TaskFilter(task_id=result.id))]

    def wait_for(self, result, *states):
        """Wait for the history, which records a run after its message has been kept."""
        eventually(lambda: self.states(result) == list(states), 40, f"the runs {states}")

    def wait_running(self, result):
        def is_running():
            with suppress(NotFound):
                held = self.client.browse("celery", state="checked_out").messages
                return any(each.running and each.task_id == result.id for each in held)

        eventually(lambda: self.runs(result) and is_running(), 40, "the run")

    def finish(self, result):
        Path(f"{self.paths[result.id]}.gate").touch()

    def kept(self, queue=LOST_TASKS):
        with suppress(NotFound):
            pages = [self.client.browse(queue, preview=0)]
            while pages[-1].next:  # large messages fill a page
                pages.append(self.client.browse(queue, after=pages[-1].next, preview=0))
            return [each for page in pages for each in page.messages]
        return []

    def kept_ids(self, queue=LOST_TASKS):
        return sorted(each.task_id for each in self.kept(queue))

    def redrive(self, queue=LOST_TASKS):
        redrive(self.client, queue)(self.kept(queue))


def lose(site, task="run", **options):
    result = site.send(task, "kill", **options)
    site.wait_for(result, "lost")
    return result


def keep(client, *ids, task="pay", queue=LOST_TASKS, argument="", links=None, message=None):
    """Publish kept messages whose runs are not in the history."""
    client.declare_queue("celery")
    client.declare_queue(queue)
    body = json.dumps([[argument], {}, links or {}]).encode()
    death = {"queue": "celery", "reason": "lost" if queue == LOST_TASKS else "oversized"}
    if message is not None:
        death[MESSAGE_FIELD] = str(message)
    pipeline = client.pipeline()
    confirms = [
        pipeline.publish(
            Content(
                {"content_type": "application/json"},
                {"task": task, "id": id, DEATHS: [death]},
                body,
            ),
            routing_key=queue,
            options={"key": task_key(id)},
        )
        for id in ids
    ]
    for each in confirms:
        each.wait()
