"""The Celery application of the incidents. Files in a shared directory control its faults."""

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery, chord, signals

from raftmq import safe_defaults
from tests.support.celery_app import CONFIGURATION, URL, append

FOLDER = Path(os.environ["TEST_FOLDER"])

app = Celery("shop", broker=os.environ[URL], backend=os.environ[URL])
app.conf.update(json.loads(os.environ[CONFIGURATION]))
if not app.conf.get("is_unsafe"):
    safe_defaults(app)


def note(word: str) -> None:
    append(str(FOLDER / "notes"), word)


@app.task(name="work", autoretry_for=(ConnectionError,), max_retries=None, default_retry_delay=0.5)
def work(word: str = "done") -> None:
    note("started")
    if (FOLDER / "bug").exists() or (FOLDER / f"bug-in-{word}").exists():
        raise KeyError("price")
    if (FOLDER / "outage").exists():
        raise ConnectionError("no response")
    if (FOLDER / "crash").exists():
        os.kill(os.getpid(), signal.SIGKILL)
    if (FOLDER / "slowdown").exists():
        time.sleep(3)
    while (FOLDER / "hang").exists():
        time.sleep(0.1)
    note(word)


@app.task(name="nightly")
def nightly() -> None:
    chord(work.si("part") for _ in range(2))(work.si("total") | work.si("report"))


@signals.before_task_publish.connect
def hang_before_publish(body, **_) -> None:
    for word in body[0][:1]:
        if (fault := FOLDER / f"hang-before-{word}").exists():
            note(f"sending-{word}")
        while fault.exists():
            time.sleep(0.1)


@app.task(name="flaky", bind=True, autoretry_for=(TimeoutError,), default_retry_delay=0.1)
def flaky(self) -> None:
    if self.request.retries < 2:
        raise TimeoutError
    note("retried")


@app.task(name="decline", throws=(ValueError,))
def decline() -> None:
    note("declined")
    raise ValueError("card declined")


if app.conf.get("has_new_task"):

    @app.task(name="new")
    def new() -> None:
        note("new")
