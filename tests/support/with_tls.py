"""A pytest plugin that enables TLS and authentication for every test cluster.

    pytest -p tests.support.with_tls tests/end_to_end

Celery workers log in with the app role, and all other clients as the admin.
"""

import atexit
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from broker.errors import PreconditionFailed
from broker.security.tls import CA_VARIABLE
from tests.support import cluster
from tests.support.certificates import PASSWORD, Authority, secured_by

FOLDER = Path(tempfile.mkdtemp(prefix="raftmq-tls-"))
atexit.register(shutil.rmtree, FOLDER, ignore_errors=True)
TRUST = Authority(FOLDER / "ca").issue("nodes", "127.0.0.1", "localhost")
LOGIN = {CA_VARIABLE: TRUST.ca, "RAFTMQ_USER": "admin", "RAFTMQ_PASSWORD": PASSWORD}
WORKER = "worker"

_begin = cluster.Cluster.__init__
_wait_ready = cluster.Cluster.wait_ready
_environment = cluster.python_environment


def _begin_secured(self: cluster.Cluster, directory: Path, *given: Any, **more: Any) -> None:
    more["settings"] = secured_by(TRUST) | (more.get("settings") or {})
    _begin(self, directory, *given, **more)


def _wait_ready_with_users(self: cluster.Cluster, *given: Any, **more: Any) -> None:
    _wait_ready(self, *given, **more)
    if not hasattr(self, "has_worker"):
        with (
            Client(self.url, connect_timeout=cluster.READY_S) as client,
            suppress(PreconditionFailed),
        ):
            client.add_user(WORKER, {"*": "app"}, PASSWORD)
        self.has_worker = True  # type: ignore[attr-defined]


def _environment_with_login(**more: str) -> dict[str, str]:
    return _environment(**LOGIN | more)


def _environment_of_workers(**more: str) -> dict[str, str]:
    return _environment_with_login(**{"RAFTMQ_USER": WORKER} | more)


def _url_of(self: cluster.Cluster, node: cluster.ClusterNode | str) -> str:
    return f"raftmqs://{self.node(node).address}//"


os.environ.update(LOGIN)
cluster.python_environment = _environment_with_login
cluster.Cluster.__init__ = _begin_secured  # type: ignore[method-assign]
cluster.Cluster.wait_ready = _wait_ready_with_users  # type: ignore[method-assign]
cluster.Cluster.url_of = _url_of  # type: ignore[method-assign]
cluster.Cluster.url = property(  # type: ignore[assignment, method-assign]
    lambda self: f"raftmqs://{','.join(node.address for node in self.nodes)}//"
)

from tests.support import celery_worker  # noqa: E402  after the names that it takes from `cluster`

celery_worker.python_environment = _environment_of_workers

EARLY = {"test_worker_can_start_before_cluster"}
"""Tests to skip, because their workers would log in before their user exists."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.name in EARLY:
            item.add_marker(pytest.mark.skip(reason="its worker starts before its user exists"))
