"""Tests that a process exits without errors while it is still waiting for results."""

import subprocess
import sys

import pytest

from tests.broker.client.loopback import Loopback
from tests.support.cluster import ROOT, python_environment

pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, sys, threading, time
atexit.register(time.sleep, 1.2)  # done last: time enough to complain
from celery import Celery, exceptions
app = Celery(backend="kombu_transport.results:RaftMQBackend+" + sys.argv[1])
app.backend.client.open()  # a short wait logs an error if the session opens slowly
for _ in range(int(sys.argv[2])):
    threading.Thread(target=app.AsyncResult("never").get, daemon=True).start()
try:
    app.AsyncResult("never").get(timeout=0.5)
except exceptions.TimeoutError:
    print("waited")
"""

LISTENER = """
import atexit, sys, threading, time
atexit.register(time.sleep, 1.2)  # done last: time enough to complain
import kombu_transport
from kombu import Connection
def listen():
    with Connection(sys.argv[1]) as connection, connection.SimpleQueue("q") as queue:
        queue.consumer.consume()
        print("listens", flush=True)
        consuming.set()
        while True:
            connection.drain_events()
consuming = threading.Event()
threading.Thread(target=listen, daemon=True).start()
consuming.wait()
"""


def test_daemon_consumer_thread_exits_silently() -> None:
    """python-socketio runs such a thread, and it would log an error and reconnect."""
    with Loopback() as node:
        done = subprocess.run(
            [sys.executable, "-c", LISTENER, node.url],
            cwd=ROOT,
            env=python_environment(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert (done.stdout, done.stderr, done.returncode) == ("listens\n", "", 0)


@pytest.mark.parametrize(
    ("begin", "threads"), [("", 2), ("from gevent import monkey; monkey.patch_all()", 0)]
)
def test_process_waiting_for_results_exits_silently(begin: str, threads: int) -> None:
    with Loopback() as node:
        done = subprocess.run(
            [sys.executable, "-c", begin + PROGRAM, node.url, str(threads)],
            cwd=ROOT,
            env=python_environment(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert (done.stdout, done.stderr, done.returncode) == ("waited\n", "", 0)
