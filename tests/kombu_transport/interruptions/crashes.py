"""Runs a workflow whose first worker crashes at a chosen moment."""

from tests.kombu_transport.interruptions.site import WAIT_S
from tests.support.cluster import eventually

SHORT = {"session_grace": 1}
FAST = {"worker_lost_wait": 0.1}


def crash(site, moment, task, victim):
    (site.folder / f"crash-{moment}").write_text(f"{task} {victim}")


def run_through_crash(site, workflow, victim, **settings):
    """Send a workflow, and return its result once a second worker has joined and all is done."""
    first = site.worker(options=SHORT, settings=FAST | settings, queue="first")
    result = workflow.delay()
    site.wait_for("x")
    if victim == "worker":
        eventually(lambda: first.process.poll() is not None, WAIT_S, "the crash")
    site.worker("w2", pool="solo", queue="first,celery" if victim == "worker" else "celery")
    wait_until_idle(site)
    return result


def wait_until_idle(site):
    def is_idle():
        queue = site.cluster.queue("first")
        return not (queue.ready or queue.checked_out or queue.unfinalized)

    eventually(is_idle, WAIT_S, "the first task to be settled")
    site.wait_drained()
