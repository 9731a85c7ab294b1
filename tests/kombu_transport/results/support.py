"""Applications and workers that use the result backend."""

import uuid
from pathlib import Path
from typing import Any

from celery import Celery
from kombu.pools import reset

from broker.client import Client
from kombu_transport.results.backend import RaftMQBackend
from tests.support import results_app as tasks
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import python_path

EARLY = {"task_acks_late": False, "worker_prefetch_multiplier": 4}


class app_on_cluster:
    """Context manager that points the test application at the cluster at `url`."""

    def __init__(self, url: str) -> None:
        self.url = url

    def __enter__(self) -> Celery:
        app = tasks.app
        app.conf.update(broker_url=self.url, result_backend=self.url)
        app.conf.task_default_queue = f"results-{uuid.uuid4().hex}"
        app.__dict__.pop("amqp", None)
        app._pool, app._backend_cache = None, None
        app.set_current()
        assert isinstance(app.backend, RaftMQBackend)
        return app

    def __exit__(self, *_: object) -> None:
        reset()  # Kombu's pools are global, and a closed pool would be reused
        tasks.app._pool = None
        tasks.app.backend.client.close()
        tasks.app._backend_cache = None


def worker_of(url: str, folder: Path, queue: str, **more: Any) -> Worker:
    return Worker(
        url,
        folder,
        queue=queue,
        application=more.pop("application", "tests.support.results_app"),
        configuration={"task_default_queue": queue, **more.pop("configuration", {})},
        environment=python_path(folder / "installed"),
        **more,
    )


class Request:
    """A task request with only the attributes that the backend reads for a chord part."""

    def __init__(self, group_id: str, index: int, body: Any) -> None:
        self.id, self.group, self.group_index = f"part-{index}", group_id, index
        self.chord = body


def early_ack_worker(
    cluster: Cluster, folder: Path, app: Celery, queue: str, **more: Any
) -> Worker:
    app.conf.task_default_queue = queue
    app.__dict__.pop("amqp", None)
    return worker_of(
        cluster.url, folder, queue, configuration=EARLY | more.pop("configuration", {}), **more
    )


def app_at(port: int, **options: Any) -> Celery:
    url = f"kombu_transport.results:RaftMQBackend+raftmq://127.0.0.1:{port}//"
    app = Celery(uuid.uuid4().hex, backend=url, set_as_current=False)
    app.conf.result_backend_transport_options = options
    return app


def unsettled(cluster, name):
    queue = cluster.queue(name)
    return queue.ready + queue.checked_out


def wait_for_start_marks(cluster, queue):
    """Wait until a kill would lose the queue's tasks in flight instead of redelivering them."""
    with Client(cluster.url) as client:

        def are_marked():
            held = client.browse(queue, state="checked_out").messages
            return held and all(each.running for each in held)

        eventually(are_marked, 20, "the start marks")
