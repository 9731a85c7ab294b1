"""Starts workers for `hanging_app`, and makes their task hang."""

import uuid
from pathlib import Path
from typing import Any

from tests.browser.shop import Shop
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

TASK = "shop.sync"


class HangingShop(Shop):
    """The application with the task that hangs. Each pool has a queue of its own name."""

    def pool_worker(self, pool: str, concurrency: int = 1, **configuration: Any) -> Worker:
        if pool == "spawn":
            configuration["worker_pool_start_method"] = "spawn"
        return Worker(
            self.url,
            self.directory,
            name=pool,
            queue=pool,
            pool="prefork" if pool == "spawn" else pool,
            concurrency=concurrency,
            application="tests.support.hanging_app",
            configuration=configuration,
            arguments=("--without-gossip",),
        )

    def run_normally(self, queue: str, times: int = 100) -> None:
        """Run the task often enough for it to have a usual run time."""
        wanted = self.runs() + times
        for _ in range(times):
            self.send(TASK, queue=queue)
        self.wait_for(wanted)

    def hang(self, queue: str, how: str) -> str:
        """Send a task that hangs in the function `how`, and return its ID once it has started."""
        started = Path(self.directory, uuid.uuid4().hex)
        id = self.send(TASK, how, str(started), queue=queue)
        eventually(started.exists, 60, "the task to start")
        eventually(lambda: self.client.find_tasks([id])[id], 20, "its message to be in flight")
        return id
