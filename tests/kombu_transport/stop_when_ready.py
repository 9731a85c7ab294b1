"""Makes a worker receive SIGTERM just before it subscribes and its event loop starts."""

import signal

from celery.signals import worker_ready


@worker_ready.connect
def stop(**_):
    signal.raise_signal(signal.SIGTERM)
