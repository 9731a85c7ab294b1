"""Attributes the kept tasks to their steps, and retries them as an operator would."""

import json
import sys
from collections.abc import Iterable

from broker.tasks.selection import Selection, apply_action, remove
from broker.wire.queues import LOST_TASKS, MessageView
from kombu_transport.publishing.broker_requests import MESSAGE_FIELD
from tests.chaos.kept import kept_tasks
from tests.chaos.workflows.deployment import Deployment
from tests.chaos.workflows.history import Event, Loss, Run
from tests.support.cluster import NODES, python_environment

RETRY_S = 120.0


class Losses:
    """The tasks that the cluster has kept during one round."""

    def __init__(self, site: Deployment) -> None:
        self._site = site
        self._known: dict[int, Loss] = {}  #: by message ID
        self._retried: set[int] = set()

    def read(self, events: Iterable[Event]) -> list[Loss]:
        """Return the tasks that are kept or have been retried."""
        runs = [event for event in events if isinstance(event, Run)]
        kept = {each.id: each for each in self._kept()}
        for id in kept.keys() - self._known.keys():
            step, origin = self._step_of(kept[id], runs), kept[id].deaths[0][MESSAGE_FIELD]
            self._known[id] = Loss(step, kept[id].task_id, message_id=origin)
        retried = (self._known[id]._replace(is_retried=True) for id in self._retried)
        return [*retried, *(self._known[id] for id in kept)]

    def retry(self) -> bool:
        """Retry the tasks of the last `read`. Return whether any has left `celery.lost`."""
        before = {each.id for each in self._kept()} & self._known.keys()
        if not before:
            return False
        words = "task", "retry", "--state", "lost", "--yes", "--url", self._site.cluster.url
        command = self._site.clock.wrap([sys.executable, "-m", "broker.cli", *words])
        done = NODES.run(command, cwd=self._site.folder, env=python_environment(), timeout=RETRY_S)
        with (self._site.folder / "retries.log").open("a") as log:
            log.write(done.stdout + done.stderr)
        retried = before - {each.id for each in self._kept()}
        self._retried |= retried
        return bool(retried)

    def clear(self) -> None:
        if self._kept():
            client = self._site.client
            apply_action(client, Selection(LOST_TASKS), remove(client, LOST_TASKS))

    def _kept(self) -> list[MessageView]:
        return kept_tasks(self._site.client) if self._site.cluster else []

    def _step_of(self, message: MessageView, runs: list[Run]) -> str:
        """`celery.accumulate` belongs to the step that replaced itself with a group."""
        if not message.task.startswith("celery."):
            return json.loads(message.body)[1]["name"]
        steps = {run.task_id: run.step for run in runs if run.task_id}
        steps = {loss.task_id: loss.step for loss in self._known.values()} | steps
        return steps.get(message.task_id) or steps[message.headers["parent_id"]]
