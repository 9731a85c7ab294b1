"""Lets a test wake the event loop of a worker that has imported this module.

An idle Celery worker notices SIGTERM only when its next timer fires, which takes up to 2 s.
"""

import os
import signal

from celery import signals


@signals.worker_ready.connect
def wake_on_signal(sender, **_) -> None:
    """Use SIGURG, because workers without this handler ignore it."""
    if sender.hub is not None:
        reader, writer = os.pipe()
        sender.hub.add_reader(reader, os.read, reader, 100)
        signal.signal(signal.SIGURG, lambda *_: os.write(writer, b"."))
