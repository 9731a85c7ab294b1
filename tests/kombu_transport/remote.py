"""`celery inspect` and `celery control`, run in this process as Celery's command line runs them,
and a worker that they are for."""

from __future__ import annotations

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

#: Another test's application is the current one, perhaps with its connections closed for ever.
app = Celery("remote", set_as_current=False)


class Remote:
    """A worker with a pool of one process, the commands for it, and an application to send with."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        global app  # the last one keeps the nodes of another module's cluster
        app = Celery("remote", set_as_current=False)
        self.url, self.folder, self.queue = cluster.url, folder, f"remote-{uuid.uuid4().hex}"
        self.node = "remote@test"
        self.worker = Worker(
            self.url, folder, name="remote", queue=self.queue, configuration=SETTINGS
        )
        self.app = Celery("tests", broker=self.url, set_as_current=False)
        self.app.conf.task_ignore_result = True

    def inspect(self, command: str, *words: str) -> Any:
        """What the worker replied to `celery inspect command words`."""
        replies = json.loads(self._run("inspect", command, *words))
        assert list(replies) == [self.node]
        return replies[self.node]

    def control(self, command: str, *words: str) -> Any:
        """What the worker replied to `celery control command words`."""
        (reply,) = json.loads(self._run("control", command, *words))
        assert list(reply) == [self.node]
        return reply[self.node]

    def _run(self, kind: str, *words: str) -> str:
        return self.run(kind, *words, "--json", "--timeout", str(TIMEOUT_S))

    def run(self, *words: str) -> str:
        """What `celery words` prints of this worker."""
        # Not with --broker, which Celery puts into this process's environment, to stay there.
        runner = CliRunner(env={"CELERY_BROKER_URL": self.url})
        done = runner.invoke(celery, ["--app", __name__, *words, "--destination", self.node])
        assert done.exit_code == 0, (done.output, done.exception)
        return done.output


def commands(kind: str) -> list[str]:
    """All that Celery has, "inspect" or "control"."""
    return sorted(name for name, of in Panel.meta.items() if of.type == kind and of.visible)
