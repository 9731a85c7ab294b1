"""Helpers that run `celery inspect` and `celery control` in process against a test worker."""

import json
import uuid
from pathlib import Path
from typing import Any

from celery import Celery
from celery.bin.celery import celery
from celery.worker.control import Panel
from click.testing import CliRunner

from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster

TIMEOUT_S = 10
SETTINGS = {"worker_pool_restarts": True, "worker_prefetch_multiplier": 4}

#: A separate application, because the current one may belong to another test and have its
#: connections permanently closed.
app = Celery("remote", set_as_current=False)


class RemoteControl:
    """A single-process worker, with control command helpers and an app to send tasks."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        global app  # the previous app still points at another module's cluster
        app = Celery("remote", set_as_current=False)
        self.url, self.folder, self.queue = cluster.url, folder, f"remote-{uuid.uuid4().hex}"
        self.node = "remote@test"
        self.worker = Worker(
            self.url, folder, name="remote", queue=self.queue, configuration=SETTINGS, mingle=True
        )
        self.app = Celery("tests", broker=self.url, set_as_current=False)
        self.app.conf.task_ignore_result = True

    def inspect(self, command: str, *words: str) -> Any:
        """Run `celery inspect <command> <words>` and return the worker's reply."""
        replies = json.loads(self._run("inspect", command, *words))
        assert list(replies) == [self.node]
        return replies[self.node]

    def control(self, command: str, *words: str) -> Any:
        """Run `celery control <command> <words>` and return the worker's reply."""
        (reply,) = json.loads(self._run("control", command, *words))
        assert list(reply) == [self.node]
        return reply[self.node]

    def _run(self, kind: str, *words: str) -> str:
        return self.run(kind, *words, "--json", "--timeout", str(TIMEOUT_S))

    def run(self, *words: str) -> str:
        """Run `celery <words>` against this worker and return the output."""
        # Avoid --broker, because Celery would store it in this process's environment for all later
        # tests.
        runner = CliRunner(env={"CELERY_BROKER_URL": self.url})
        done = runner.invoke(celery, ["--app", __name__, *words, "--destination", self.node])
        assert done.exit_code == 0, (done.output, done.exception)
        return done.output


def commands(kind: str) -> list[str]:
    """Return the names of Celery's remote commands of one kind, "inspect" or "control"."""
    return sorted(name for name, of in Panel.meta.items() if of.type == kind and of.visible)
