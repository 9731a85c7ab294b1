"""An application and a worker for the tests of timelines."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from celery import Celery, chord

from broker.actions.tasks.show_timeline import ShowStages, ShowTimeline
from broker.actions.tasks.stages_as_text import stages_text
from broker.client import Client
from broker.errors import NotFound, PreconditionFailed
from broker.tasks.workflow.stage_views import WorkflowStages
from broker.tasks.workflow.views import Story
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster
from tests.support.entry_points import python_path


class Shop:
    """An application and its worker, in a dedicated virtual host."""

    def __init__(
        self,
        cluster: Cluster,
        folder: Path,
        backend: str = "",
        *,
        acks_late: bool = False,
        pool: str = "threads",
    ) -> None:
        self.vhost = folder.name
        self.url = f"{cluster.url.rstrip('/')}/{self.vhost}"
        settings = {"result_backend": backend or self.url, "task_acks_late": acks_late}
        self.app = Celery("shop", broker=self.url, set_as_current=False)
        self.app.conf.update(settings)
        self.client = Client(self.url)
        self.worker = Worker(
            self.url,
            folder,
            pool=pool,
            concurrency=4,
            application="tests.kombu_transport.story_app",
            configuration={**settings, "broker_transport_options": {"unknown_task_wait": 0}},
            environment=python_path(folder / "installed"),
        )

    def __enter__(self) -> Shop:
        self.worker.start()
        self.worker.wait_ready()
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.end()
        self.client.close()
        self.app.close()

    def part(self, queue: str = "celery", *args: Any, **kwargs: Any) -> Any:
        return self.app.signature("shop.part", args, kwargs, queue=queue, immutable=True)

    def total(self) -> Any:
        return self.app.signature("shop.total")

    def chord(self, parts: list[Any]) -> Any:
        return chord(parts, self.total(), app=self.app).apply_async()

    def step(self, name: str, *args: Any, **kwargs: Any) -> Any:
        return self.app.signature(f"shop.{name}", args, kwargs, immutable=True)

    def disable_link_index(self, monkeypatch: Any) -> None:
        """Reject the client's searches by link, as a cluster with a node of 0.5.0 does."""

        def reject(*_: object) -> None:
            raise PreconditionFailed("node n2 runs an earlier version")

        monkeypatch.setattr(self.client, "_find_linked", reject)

    def stages(self, id: str, is_expected: Callable[[WorkflowStages], object]) -> WorkflowStages:
        """Wait for the stages of a workflow to meet a condition, and return them."""
        ends = time.monotonic() + 20
        while True:
            try:
                if is_expected(found := ShowStages(id).act(self.client)):
                    return found
                said = stages_text(found)
            except NotFound as error:
                said = str(error)
            assert time.monotonic() < ends, said

    def story(self, id: str, *words: str, limit: int = 1000, header: str = "") -> Story:
        """Wait for a task's timeline summary to contain all `words`, and return the timeline.

        The summary of its chord must also start with `header`.
        """
        ends = time.monotonic() + 20
        while True:
            try:
                story = ShowTimeline(id, limit).act(self.client)
                said = story.sentence
            except NotFound as error:
                said = str(error)
            else:
                of_chord = story.header.sentence if story.header else ""
                if all(word in said for word in words) and of_chord.startswith(header):
                    return story
                said += f" / {of_chord}"
            assert time.monotonic() < ends, said
