"""A Celery application that has no settings and does not import RaftMQ."""

from tests.systemd.machines import poll

SOURCE = """
import os, pathlib, time
from celery import Celery

app = Celery("shop")

@app.task
def double(number):
    return 2 * number

@app.task
def hang_once():
    if not os.path.exists("started"):
        pathlib.Path("started").touch()
        time.sleep(3600)
    pathlib.Path("finished").touch()
"""


class Application:
    def __init__(self, machine, url):
        self.machine = machine
        machine.path("shop.py").write_text(SOURCE)
        settings = f"CELERY_BROKER_URL='{url}'\nCELERY_RESULT_BACKEND='{url}'\n"
        machine.run("umask 077; cat > shop.env", settings)

    def evaluate(self, expression):
        program = f"from shop import *; print({expression})"
        return self.machine.run("set -a; . ./shop.env; python -", program)

    def send(self):
        """Queue a task, and return its ID."""
        return self.evaluate("double.delay(21).id")

    def result(self, task):
        return self.evaluate(f"app.AsyncResult({task!r}).get(timeout=90)")

    def start_worker(self):
        self.machine.run(
            "systemd-run --unit worker --same-dir -p EnvironmentFile=/root/shop.env "
            "-p Restart=on-abort celery --app shop worker --concurrency 1 --loglevel info"
        )

    def assert_runs(self, task):
        """Start the worker, and check that it runs a task from `send`."""
        self.start_worker()
        assert self.result(task) == "42"

    def assert_recovers_from_killed_worker(self, node):
        """The task fails and is kept, until the operator retries it on a node."""
        task = self.evaluate("hang_once.delay().id")
        poll(self.machine.path("started").exists, "the task to start")
        self.machine.run("systemctl kill --signal KILL worker")
        error = f"app.AsyncResult({task!r}).get(timeout=90, propagate=False)"
        assert self.evaluate(f"type({error}).__name__") == "WorkerLostError"
        assert not self.machine.path("finished").exists()
        node.run(f"raftmq task retry {task} --yes")
        poll(self.machine.path("finished").exists, "the retry to finish")
