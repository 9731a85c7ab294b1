"""Tests for waking and waiting for the I/O thread, including under gevent and eventlet."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

from broker.client import Client
from tests.broker.client.loopback import Loopback
from tests.support.cluster import eventually, python_environment


def test_wakeup_just_before_sleep_is_not_lost() -> None:
    """A lost wake-up could delay a publisher that is blocked on its window by a second."""
    seen = []
    with Loopback() as node, Client(node.url) as client:
        io = client.io_thread()
        due, wait = io._next_wakeup_ms, io._link.wait

        def last_moment(now: int) -> int:
            seen.append("last moment")
            if len(seen) == 1:
                io.wake_up()
            return due(now)

        def sleep(timeout_ms: int) -> None:
            seen.append("sleep")
            wait(timeout_ms)

        def observe() -> None:
            io._link.wait, io._next_wakeup_ms = sleep, last_moment

        io.submit(observe)  # runs at a known point of the I/O thread's loop
        eventually(lambda: "sleep" in seen, 5, "the thread to sleep")
        assert seen[:3] == ["last moment", "last moment", "sleep"]


ALONE = """
from gevent import monkey; monkey.patch_all()
from broker.client.session.waiting import Platform
platform = Platform()
waiter = platform.waiter()
start = monkey.get_original("_thread", "start_new_thread")
pause = monkey.get_original("time", "sleep")
start(lambda: (pause(0.05), waiter.set()), ())
assert waiter.wait(None)
print("fine")
"""


@pytest.mark.slow
def test_sole_greenlet_can_wait_without_timeout() -> None:
    pytest.importorskip("gevent")
    done = subprocess.run(
        [sys.executable, "-c", ALONE],
        env=python_environment(),
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert done.stdout == b"fine\n", done.stderr.decode()


WITH_REAL_THREADS = """
import sys
from broker.client import Client
with Client(sys.argv[1], timeout=5) as client:
    client.publish(b"x", routing_key="q")
    client.channel().consume("q")
    assert client.next_event(5).payload == b"x"
print("fine")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "patch"),
    [
        ("gevent", "from gevent.monkey import patch_all; patch_all(thread=False)"),
        ("eventlet", "from eventlet import monkey_patch; monkey_patch(thread=False)"),
    ],
    ids=["gevent", "eventlet"],
)
def test_client_works_when_monkey_patching_excludes_threads(library: str, patch: str) -> None:
    if find_spec(library) is None:  # an import would install fork hooks in this process
        pytest.skip(f"{library} is not installed")
    with Loopback() as node:
        done = subprocess.run(
            [sys.executable, "-c", patch + WITH_REAL_THREADS, node.url],
            env=python_environment(),
            capture_output=True,
            timeout=60,
            check=False,
        )
    assert done.stdout == b"fine\n", done.stderr.decode()
