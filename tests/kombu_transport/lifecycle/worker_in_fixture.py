"""Starts the worker of the matrix with the `raftmq_worker` fixture. Run this file with pytest."""

import json
import os
import signal

import pytest

from tests.kombu_transport.lifecycle.app import app


@pytest.fixture
def raftmq_url():
    """Use the node of the matrix, which survives this process."""
    return app.conf.broker_url


def test_worker_runs_until_it_is_killed(raftmq_worker):
    raftmq_worker(app, **json.loads(os.environ["WORKER_OPTIONS"]))
    signal.pause()
