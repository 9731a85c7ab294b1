"""Checks that the size benchmark can call every read route, and fills the node as it reports."""

import json
from types import SimpleNamespace

import pytest

from benchmarks.size import contents, operations
from benchmarks.size.contents import BACKLOG, TENANTS, Size
from benchmarks.size.system import running_system
from broker.http.node_handlers import NodeHandlers
from broker.http.openapi import document
from broker.http.overview import ClusterHandlers
from broker.http.routes import routes


def _document():
    return document(routes(NodeHandlers(SimpleNamespace()), ClusterHandlers(SimpleNamespace())))


def test_every_read_route_has_a_path():
    described = _document()
    measured = {name.split()[1].partition("?")[0] for name in operations.route_paths(described)}
    assert measured == {path for path, methods in described["paths"].items() if "get" in methods}
    assert operations.QUERIES.keys() <= measured


def test_route_with_unknown_parameter_is_reported():
    with pytest.raises(LookupError, match=r"\['order'\] for /orders/\{vhost\}/\{order\}"):
        operations.route_paths({"paths": {"/orders/{vhost}/{order}": {"get": {}}}})


@pytest.mark.slow
def test_grown_node_has_its_size_and_serves_every_operation(tmp_path, monkeypatch):
    monkeypatch.setattr(operations, "RETRIED", 5)
    with running_system(tmp_path, shards=2) as system:
        operations.create_samples(system)
        for size in (Size(2, 3, 1, 2, 1, 1, 1), Size(30, 20, 7, 9, 6, 5, 4)):
            contents.add_other_data(system.node.address, system.size, size)
            contents.send_all(system.node.address, contents.waiting_tasks(system.size, size))
            system.size = size
        queues = {each["name"]: each for each in json.loads(system.get("/queues"))}
        assert (queues[BACKLOG]["ready"], queues[TENANTS]["keys"]) == (30, 5)
        assert [queues[f"queue{number}"]["ready"] for number in range(4)] == [1] * 4
        assert system.client.tasks.size().tasks == 20 + 7 + 6
        assert len(system.client.tasks.numbers().tasks) == 6
        for operation in operations.all_operations(system):
            with operation.prepare(system) as call:
                call()
