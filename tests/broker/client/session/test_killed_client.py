"""Tests that sent operations reach the node even if the client is killed immediately."""

import subprocess
import sys

import pytest

from tests.broker.client.loopback import Loopback
from tests.support.cluster import ROOT, eventually, python_environment

pytestmark = pytest.mark.slow

KILLED = 20

PROGRAM = """
import os, signal, sys
from broker.client import Client
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # one thread at a time
os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # a woken one waits for its turn
for number in range(int(sys.argv[2])):
    child = os.fork()
    if not child:
        client = Client(sys.argv[1])
        client.leaves_at_once = True
        client.open()
        client.results.put_nowait(str(number), b"value")
        client.results.wait_until_sent()
        os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
"""


def test_sent_operations_arrive_after_client_is_killed() -> None:
    with Loopback() as node:
        subprocess.run(
            [sys.executable, "-c", PROGRAM, node.url, str(KILLED)],
            cwd=ROOT,
            env=python_environment(),
            timeout=60,
            check=True,
        )
        wanted = {str(number) for number in range(KILLED)}
        eventually(lambda: set(node.stored) == wanted, 5, f"all values, not only {node.stored}")
