"""A task that uses the cluster from other threads, in a worker that also has a web thread."""

import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from asgiref.sync import async_to_sync
from celery import Celery, signals

from kombu_transport import app_cache
from kombu_transport.errors import NotQueued
from tests.kombu_transport.interruptions.app import FOLDER
from tests.support.celery_app import URL, append

app = Celery("threads", broker=os.environ[URL], backend=os.environ[URL])
app.conf.broker_transport_options = {"publish_timeout": 2, "connect_timeout": 1}
app.conf.result_backend_transport_options = {"connect_timeout": 1}
folder, prices = Path(os.environ[FOLDER]), app_cache(app, "prices")
record = partial(append, str(folder / "runs"))


def wait_for(gate):
    while not (folder / gate).exists():
        time.sleep(0.05)


def send():
    app.send_task("mail", queue="mail", ignore_result=True)


@async_to_sync
async def send_in_loop():
    send()


@app.task
def send_eagerly():
    send()


def outcome_of(call):
    try:
        call()
    except Exception as error:  # noqa: BLE001  the test shows it
        return repr(error)
    return "done"


@app.task(name="use_cluster")
def use_cluster():
    calls = {
        "thread": send,
        "result": lambda: app.AsyncResult("absent").state,
        "cache": lambda: prices.get_or_compute("tea", lambda: 4),
        "counter": lambda: prices.incr("sold"),
    }
    if "gevent" not in sys.modules and "eventlet" not in sys.modules:
        calls["async_to_sync"] = send_in_loop
    record("started")
    wait_for("outage")
    with ThreadPoolExecutor(len(calls)) as threads:
        waits = {name: threads.submit(outcome_of, call).result for name, call in calls.items()}
        if gevent := sys.modules.get("gevent"):
            waits["greenlet"] = gevent.spawn(outcome_of, send).get
        record("calling")
        eager = outcome_of(lambda: send_eagerly.apply(throw=True))
        return {"eager": eager, **{name: wait() for name, wait in waits.items()}}


def serve_request():
    wait_for("request")
    try:
        send()
    except NotQueued:
        record("web-gave-up")


@signals.worker_ready.connect
def start_web_thread(**_):
    threading.Thread(target=serve_request, daemon=True).start()
