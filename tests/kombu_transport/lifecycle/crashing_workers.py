"""Starts and restarts workers for `crashing_app`."""

from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

LIMIT = 2


def worker_for(
    url, folder, pool, crash_limit=LIMIT, environment=None, concurrency=1, name="w1", **settings
):
    options = {"crash_limit": crash_limit, "session_grace": 1}
    settings |= {"worker_proc_alive_timeout": 60}
    return Worker(
        url,
        folder,
        name=name,
        pool=pool,
        concurrency=concurrency,
        environment=environment,
        application="tests.kombu_transport.lifecycle.crashing_app",
        configuration={"broker_transport_options": options, "worker_lost_wait": 0.1, **settings},
        arguments=("--without-gossip",),
    )


def restart_until(worker, condition):
    """Restart the worker whenever it exits, until the condition holds."""

    def holds():
        if worker.process.poll() is not None:
            worker.start()
        return condition()

    eventually(holds, 120, "the end of the crashes")
