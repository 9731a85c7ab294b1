"""A fixture that has run `archive_app`, so that every page has realistic data."""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tests.browser.archive_app import NAMES, OCR, QUEUES, SEARCH, queue_of, upload_plan
from tests.browser.shop import Shop
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster
from tests.support.entry_points import python_path

FAILURES = 12
TREE_SIZE = 60


@dataclass(frozen=True)
class Archive:
    shop: Shop
    upload_id: str  #: the root of the tree of tasks


@pytest.fixture(scope="module")
def archive(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Archive]:
    folder = tmp_path_factory.mktemp("archive")
    worker = Worker(
        cluster.url,
        folder,
        name="archive-worker-documents-7c9f8d6b5",
        pool="threads",
        concurrency=4,
        queue=",".join(QUEUES),
        application="tests.browser.archive_app",
        arguments=("--without-gossip",),
        environment=python_path(folder / "installed"),
    )
    with Shop(cluster.url, folder) as shop, worker:
        worker.wait_ready()
        calls = [*([name] for name in NAMES), *[[OCR, True], [SEARCH, True]] * FAILURES]
        *_, upload_id = [
            shop.send(name, *arguments, queue=queue_of(name))
            for name, *arguments in [*calls, upload_plan()]
        ]
        shop.wait_for(len(calls) + TREE_SIZE)
        yield Archive(shop, upload_id)
