"""Tests that an application on another broker behaves as if RaftMQ were not installed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import python_environment

pytestmark = pytest.mark.slow


def observe(mode):
    command = [sys.executable, str(Path(__file__).with_name("other_broker_app.py")), mode]
    return json.loads(subprocess.check_output(command, env=python_environment()))


@pytest.fixture(scope="module")
def without_raftmq():
    observed = observe("absent")
    assert not observed["is_loaded"]
    return observed


@pytest.mark.parametrize("mode", ["installed", "beside"])
def test_application_behaves_as_without_raftmq(without_raftmq, mode):
    assert observe(mode) == {**without_raftmq, "is_loaded": True}
