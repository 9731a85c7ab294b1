"""Cluster fixtures for the Kombu transport tests. Tests must leave the cluster unchanged.

Clusters are module-scoped. A session-scoped cluster would keep running during all other tests,
costing a tenth of a core in each test process.
"""

import uuid
from collections.abc import Callable, Iterator

import pytest
from kombu import Connection, Queue

import kombu_transport  # noqa: F401  (registers the scheme)
from tests.kombu_transport.remote import RemoteControl
from tests.support.cluster import Cluster


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running single-node cluster."""
    with Cluster(tmp_path_factory.mktemp("single"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def triple(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running three-node cluster."""
    with Cluster(tmp_path_factory.mktemp("triple"), nodes=3) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def remote(triple: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RemoteControl]:
    """A worker on the three-node cluster, with helpers to send it control commands."""
    remote = RemoteControl(triple, tmp_path_factory.mktemp("remote"))
    with remote.worker as worker, remote.app:
        worker.wait_ready()
        yield remote


@pytest.fixture
def connect(single: Cluster) -> Iterator[Callable[..., Connection]]:
    """A factory for connections to the single node. They are released after the test."""
    made: list[Connection] = []

    def make(**options: object) -> Connection:
        made.append(Connection(single.url, transport_options=options))
        return made[-1]

    yield make
    for connection in made:
        connection.release()


@pytest.fixture
def connection(connect: Callable[..., Connection]) -> Connection:
    return connect()


@pytest.fixture
def queue(connection: Connection) -> Iterator[Queue]:
    """A declared queue that only this test uses."""
    name = f"test-{uuid.uuid4().hex}"
    queue = Queue(name, routing_key=name, max_priority=10)(connection.default_channel)
    queue.declare()
    yield queue
    with connection.clone() as other:
        queue(other.default_channel).delete()
