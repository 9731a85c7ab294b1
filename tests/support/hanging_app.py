"""A Celery application whose task hangs in the ways that real tasks do."""

import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from celery import Celery

from tests.support.celery_app import CONFIGURATION, URL

app = Celery("hanging", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(broker_connection_retry_on_startup=True, worker_prefetch_multiplier=2)
app.conf.broker_transport_options = {"hung_task_after": 0.5}
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


def read_socket() -> None:
    ours, _theirs = socket.socketpair()
    ours.recv(1)  # raftmq://shop:hunter2@db/ <b>


def take_lock() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


def sleep() -> None:
    time.sleep(3600)


def spin() -> None:
    while True:
        pass


def wait_for_child() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        child.wait()


def hold_gil() -> None:
    """Block in C with the GIL held. Any signal that reaches this thread ends the task."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    ctypes.PyDLL(None).pause()


def retry_after_anything() -> None:
    try:
        sleep()
    except BaseException as error:  # like a bare `except`
        raise sync.retry(exc=error, countdown=0) from error


def wait_for_signal() -> None:
    """Return normally, unless another thread of the process receives the signal."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    os.kill(os.getpid(), signal.SIGALRM)
    signal.sigwait({signal.SIGALRM})


def recurse(depth: int = 200) -> None:
    return recurse(depth - 1) if depth else sleep()


@app.task(name="shop.sync")  # type: ignore[untyped-decorator]
def sync(how: str = "", started: str = "") -> None:
    """Return immediately, or create the file `started` and call the function `how`."""
    if how:
        Path(started).touch()
        globals()[how]()
