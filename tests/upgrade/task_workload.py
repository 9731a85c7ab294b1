"""Exercises the task history, fairness keys and users with the code of any supported release.

python task_workload.py URL NAME

NAME becomes an admin, a deploy mark and a part of each task id. The user's password is `PASSWORD`.
"""

import os
import signal
import sys
import threading

from celery import Celery, signals

from broker.client import Client

PASSWORD = "a-password-from-before"
OUTCOMES = {"paid": "success", "declined": "failure", "shadowed": "success", "purged": "revoked"}
"""Expected final state of each task, keyed by the suffix of its id."""


def main(url: str, name: str) -> None:
    app = Celery("shop", broker=url, backend=url)

    @app.task(name="charge", autoretry_for=(ValueError,), max_retries=1, default_retry_delay=0)
    def charge(error: str = "") -> None:
        if error:
            raise ValueError(error)

    with Client(url) as client:
        client.add_user(name, {"*": "admin"}, PASSWORD)
        client.set_policy("limits", "^celery$", {"running": 1, "rate": "1000/s"})
        client.tasks.mark_deploy(name)
    charge.apply_async(task_id=f"{name}-purged", countdown=600)
    app.control.purge()
    results = [
        charge.apply_async(task_id=f"{name}-paid", headers={"x-key": "tenant"}, countdown=0.1),
        charge.apply_async(("no card for req_hKKb3Kks",), task_id=f"{name}-declined"),
        charge.apply_async(task_id=f"{name}-shadowed", shadow=f"charge for {name}"),
        app.AsyncResult(f"{name}-purged"),
    ]

    def stop_when_done() -> None:
        try:
            for result in results:
                result.get(timeout=60, propagate=False, disable_sync_subtasks=False)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    waiter = threading.Thread(target=stop_when_done)
    signals.worker_ready.connect(lambda **_: waiter.start(), weak=False)
    app.worker_main(["worker", "--pool", "solo", "--without-mingle", "--without-gossip"])


if __name__ == "__main__":
    main(*sys.argv[1:])
