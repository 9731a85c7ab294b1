"""A cluster with a worker for `shop_app`, whose tasks fill the history."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from broker.client import Client, TaskFilter, TaskRun
from tests.end_to_end.http_calls import done
from tests.end_to_end.queries import LIMIT_S, raftmq
from tests.end_to_end.tasks.shop_app import FOLDER
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path

PAY, SHIP = "shop.orders.pay", "shop.orders.ship"
ORDERS = itertools.count(4711)


@dataclass
class Shop:
    cluster: Cluster
    folder: Path
    app: Celery
    client: Client

    def worker(self, name: str, queue: str, **settings: object) -> Worker:
        return Worker(
            self.cluster.url,
            self.folder,
            name=name,
            queue=queue,
            pool="solo",
            application="tests.end_to_end.tasks.shop_app",
            configuration={"task_acks_late": False, "result_extended": False, **settings},
            environment={FOLDER: str(self.folder), **python_path(self.folder / "installed")},
        )

    def broken_order(self) -> int:
        order = next(ORDERS)
        (self.folder / f"broken-{order}").touch()
        return order

    def fix_orders(self) -> None:
        for mark in self.folder.glob("broken-*"):
            mark.unlink()

    def failed(self, key: str, count: int = 1, **options: Any) -> dict[str, int]:
        """Send failing payments with this fairness key. Return their orders by task ID."""
        orders = [self.broken_order() for _ in range(count)]
        headers = {"x-key": key, **options.pop("headers", {})}
        sent = {self.app.send_task(PAY, (o,), headers=headers, **options).id: o for o in orders}
        for id in sent:
            self.ended(task_id=id)
        return sent

    def ended(self, count: int = 1, **wanted: Any) -> list[TaskRun]:
        def runs() -> list[TaskRun]:
            found = list(self.client.tasks.runs(TaskFilter(**wanted)))
            return found if len(found) >= count else []

        return eventually(runs, LIMIT_S, f"{count} runs of {wanted}")

    def times(self, did: str, order: object) -> int:
        """Wait for all sent tasks, then count the tally entries for an action and order."""
        self.ended(task_id=self.app.send_task(SHIP, ("mark",)).id)
        return lines_of(self.folder / "tally").count([did, str(order)])

    def cli_output(self, *words: object, code: int = 0) -> str:
        return raftmq(self.cluster, *words, code=code, text=True)

    def json(self, *words: object, code: int = 0) -> Any:
        return raftmq(self.cluster, *words, code=code)

    def http(self, method: str, path: str, body: object = None) -> Any:
        return done(self.cluster.nodes[0], method, path, body)


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("shop")
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_settled()
        with (
            entry_points_installed(folder / "installed"),
            Celery("caller", broker=cluster.url, backend=cluster.url, set_as_current=False) as app,
            Client(cluster.url) as client,
        ):
            shop = Shop(cluster, folder, app, client)
            with shop.worker("w1", "celery") as worker:
                worker.wait_ready()
                yield shop
