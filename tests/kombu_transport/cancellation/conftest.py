import uuid
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError

from broker.client import Client
from broker.tasks.cancel import cancel_workflow
from tests.kombu_transport.cancellation import app as tasks
from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually

WAIT_S = 30.0


def assert_canceled(result: Any) -> None:
    """`get()` also raises the errors of earlier steps, so the states are checked too."""
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WAIT_S)
    wait_until_revoked(result)


def wait_until_revoked(result: Any) -> None:
    members = getattr(result, "results", [result])
    eventually(lambda: all(each.ready() for each in members), WAIT_S, "final states")
    assert members[-1].state == "REVOKED"


class Site:
    """An application in a virtual host of its own, with the workers that a test starts."""

    def __init__(self, url: str, folder: Any, settings: dict[str, Any], stack: ExitStack) -> None:
        self.url, self.folder, self._stack, self._settings = url, folder, stack, settings
        self.app = stack.enter_context(Celery(set_as_current=False))
        self.app.conf.update(settings)
        self.client = stack.enter_context(Client(url))

    def worker(self, **options: Any) -> Worker:
        worker = Worker(
            self.url,
            self.folder,
            application=tasks.__name__,
            configuration={**self._settings, **options.pop("configuration", {})},
            environment={tasks.FOLDER: str(self.folder), **options.pop("environment", {})},
            **options,
        )
        self._stack.enter_context(worker).wait_ready()
        return worker

    def s(self, task: str, *arguments: Any, **options: Any) -> Any:
        name = getattr(tasks, task).name
        return self.app.signature(name, arguments, immutable=task != "errback", **options)

    def with_errbacks(self, workflow: Any) -> Any:
        """Link an errback that Celery calls directly, and one that it sends."""
        workflow.link_error(self.s("errback", "errback"))
        workflow.link_error(self.s("step", "sent-errback"))
        return workflow

    def cancel(self, result: Any, **options: Any) -> Any:
        return cancel_workflow(self.client, getattr(result, "id", result), **options)

    def events(self) -> list[str]:
        return [words[0] for words in lines_of(self.folder / "events")]

    def wait_for(self, *events: str) -> None:
        eventually(lambda: set(events) <= set(self.events()), WAIT_S, f"the events {events}")

    def open(self, *gates: str) -> None:
        for name in gates:
            (self.folder / name).touch()

    def drained_events(self) -> list[str]:
        """Return the events, once the workers have settled every message of their queue."""

        def is_drained() -> bool:
            (queue,) = self.client.inspect("queues", vhost=self.client.address.vhost, name="celery")
            return not any(queue[each] for each in ("ready", "checked_out", "scheduled"))

        eventually(is_drained, WAIT_S, "an empty queue")
        return self.events()

    def reset(self) -> None:
        for name in (*self.events(), "events"):
            (self.folder / name).unlink(missing_ok=True)


@contextmanager
def running_site(url: str, folder: Any, backend: str = "raftmq", vhost: str = "") -> Any:
    url = f"{url.rstrip('/')}/{vhost or uuid.uuid4().hex}"
    with ExitStack() as stack:
        yield Site(url, folder, stack.enter_context(backend_settings(backend, url, folder)), stack)


@pytest.fixture
def site(single, tmp_path):
    with running_site(single.url, tmp_path) as site:
        yield site
