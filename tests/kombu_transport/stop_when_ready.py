"""Makes a worker receive SIGTERM after it has subscribed, but before its event loop starts."""

import signal

from celery.signals import worker_ready


@worker_ready.connect
def stop(**_):
    signal.raise_signal(signal.SIGTERM)
