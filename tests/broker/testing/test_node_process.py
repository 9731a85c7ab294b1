"""Tests for starting the node of the pytest fixtures."""

import os
import resource
from contextlib import ExitStack

import pytest

from broker.client import Client
from broker.testing.node_process import serving_node

pytestmark = pytest.mark.slow


def test_node_starts_in_a_process_with_over_1024_open_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        files = stack.enter_context(ExitStack())
        while files.enter_context(open(os.devnull)).fileno() < 1024:
            pass
        address = stack.enter_context(serving_node())
        files.close()
        with Client(f"raftmq://{address}//") as client:
            client.results.put("key", b"value")
            assert client.results.get("key") == b"value"
