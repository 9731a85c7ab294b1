"""A self-contained Celery application for workers and clients of any release.

Usage:
    python ends_app.py send WORD   schedule and purge a task; print id, state and code path
    python ends_app.py get ID      print the name of the task's exception
"""

import os
import sys

from celery import Celery

import kombu_transport

app = Celery("ends", broker=os.environ.get("ENDS_URL"), backend=os.environ.get("ENDS_URL"))
app.conf.update(task_default_queue="ends", broker_connection_retry_on_startup=True)


@app.task(name="note")
def note(word: str) -> str:
    """Append `word` to a file and return the path of the transport that ran the task."""
    with open("lines", "a") as lines:
        lines.write(f"{word}\n")
    return kombu_transport.__file__


if __name__ == "__main__":
    what, word = sys.argv[1:]
    if what == "send":
        id = note.apply_async((word,), countdown=600).id
        app.control.purge()
        print(id, kombu_transport.task_state(app, id).state, kombu_transport.__file__)
    else:
        print(type(app.AsyncResult(word).get(timeout=20, propagate=False)).__name__)
