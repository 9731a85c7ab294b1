"""An application that treats warnings as errors, and that uses greenlet, as SQLAlchemy does."""

import asyncio
import os
import sys
import threading
import warnings
from pathlib import Path

import greenlet
from celery import Celery
from celery.exceptions import SecurityWarning
from celery.signals import worker_init

from raftmq import async_task
from tests.support.celery_app import URL

app = Celery("strict", broker=os.environ.get(URL), backend=os.environ.get(URL))
kept = []
warnings.simplefilter("error")
warnings.simplefilter("ignore", SecurityWarning)  # about running as root


@worker_init.connect
def log_heap_searches_and_forks(**_):
    def log(event, _):
        if event == "gc.get_referrers":
            os.write(2, b"searching the heap\n")
        elif event == "os.fork":
            os.write(2, f"forking beside {[t.name for t in threading.enumerate()]}\n".encode())

    sys.addaudithook(log)


@app.task(name="fork")
def fork():
    """Return the ID of this process, once a child of it has exited."""
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)
    return os.getpid()


@app.task(name="keep_greenlet")
def keep_greenlet():
    kept.append(greenlet.getcurrent())


@app.task(name="wait")
@async_task
async def wait(path):
    await asyncio.to_thread(Path(path).touch)
    await asyncio.sleep(300)
