"""A helper that starts `shop_app` workers, sends tasks and waits for their final states."""

from pathlib import Path
from typing import Any

from celery import Celery

from broker.client import Client
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually


class Shop:
    """The sample application, running in the virtual host of the given URL."""

    def __init__(self, url: str, directory: Path) -> None:
        self.url, self.directory = url, directory
        self.fixed = directory / "fixed"
        self.app = Celery("shop", broker=url, backend=url, set_as_current=False)
        self.client = Client(url)

    def __enter__(self) -> Shop:
        return self

    def __exit__(self, *_: object) -> None:
        self.client.close()
        self.app.close()

    def worker(self, name: str = "w1", queue: str = "celery") -> Worker:
        return Worker(
            self.url,
            self.directory,
            name=name,
            queue=queue,
            pool="threads",
            concurrency=2,
            application="tests.browser.shop_app",
            arguments=("--without-gossip",),
            environment={"SHOP_FIXED": str(self.fixed)},
        )

    def send(self, task: str, *arguments: object, **options: Any) -> str:
        return str(self.app.send_task(task, arguments, **options).id)

    def run(self, *calls: tuple[Any, ...]) -> list[str]:
        """Send tasks, given as (name, *arguments), and return their ids once all finish."""
        wanted = self.runs() + len(calls)
        ids = [self.send(*call) for call in calls]
        self.wait_for(wanted)
        return ids

    def runs(self) -> int:
        return self.client.tasks.numbers().total.runs

    def wait_for(self, runs: int) -> None:
        eventually(lambda: self.runs() >= runs, 60.0, f"{runs} runs to end")
