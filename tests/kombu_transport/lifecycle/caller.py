"""Client process that runs the matrix cells of one result backend and reports observations.

This is a separate process because Django can be configured only once per process.
"""

import json
import signal
import urllib.request
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from celery import chord, states
from click.testing import CliRunner

from broker.cli.commands.tasks import task as task_commands
from broker.client import Client, TaskFilter
from broker.wire.queues import LOST_TASKS
from kombu_transport import task_state
from tests.kombu_transport.lifecycle.app import SETTINGS, TASKS, app, errback, events_in, note, step
from tests.kombu_transport.lifecycle.expected import expected_for
from tests.kombu_transport.lifecycle.matrix import Cell, Setup
from tests.kombu_transport.lifecycle.nested import nested_workflows
from tests.kombu_transport.lifecycle.workers import MatrixWorker
from tests.support.cluster import ClusterError, eventually

WAIT_S = 40.0
SECOND_SIGNAL_S = 2.0
STOPS_WORKER = ("worker_killed", "warm_shutdown", "cold_shutdown", "interrupted")
STOPPED_IN_QUEUE = ("expired", "revoked", "purged", "dropped", "unique")


class Caller:
    def __init__(self, settings: dict[str, Any], http_url: str, folder: Path) -> None:
        self.settings, self.http_url, self.folder = settings, http_url, folder
        self.client = Client(SETTINGS["broker_url"])
        self.worker: MatrixWorker | None = None
        if "database" in settings:
            from django.core.management import call_command

            call_command("migrate", verbosity=0)

    def worker_for(self, setup: Setup) -> MatrixWorker:
        if self.worker is None or self.worker.setup != setup or self.worker.has_exited():
            self.stop_worker()
            self.worker = worker = MatrixWorker(setup, self.settings, self.folder)
            self.client.declare_queue(worker.queue)
            self.client.set_policy("one", "^main-[^-]*$", {"running-per-key": 1})
            worker.start()
        return self.worker

    def observe_nested(self, setup: Setup) -> dict[str, Any]:
        """Run `nested_workflows`, and return the state and errback count of each unsent task."""
        worker, folder = self.worker_for(setup), self.folder / uuid.uuid4().hex
        folder.mkdir()
        ids: dict[str, str] = {}

        def journal(name: str = "") -> str:
            (path := folder / (name or uuid.uuid4().hex)).touch()
            return str(path)

        def unsent(name: str) -> Any:
            ids[name] = str(uuid.uuid4())
            task = step.si(0, journal(name), "run").set(queue=worker.queue, task_id=ids[name])
            return task.on_error(errback.s(journal=journal(name)))

        def states_by_name() -> dict[str, str]:
            return {name: app.AsyncResult(id).state for name, id in ids.items()}

        for workflow in nested_workflows(
            lambda: TASKS["early"].si(journal(), "exception").set(queue=worker.queue),
            lambda: step.si(0, journal(), "run").set(queue=worker.queue),
            unsent,
        ):
            workflow.apply_async()
        with suppress(ClusterError):  # the test shows which ones are pending
            eventually(lambda: states.PENDING not in states_by_name().values(), WAIT_S, "states")
        events = {name: events_in(journal(name)) for name in ids}
        return {"states": states_by_name(), "events": events, "log": worker.log()}

    def observe(self, cell: Cell) -> dict[str, Any]:
        self.worker_for(cell.setup)
        logged = len(self.worker.log())
        run = CellRun(self, cell)
        try:
            run.execute()
        except ClusterError as error:
            run.problems.append(str(error))
        observed = {"problems": run.problems, "log": self.worker.log()[logged:]}
        if run.is_sent:
            observed |= run.observations()
        if run.problems:
            self.stop_worker()
        return observed

    def stop_worker(self) -> None:
        if self.worker is not None:
            self.worker.kill()
            self.worker = None


class CellRun:
    """Sends the task of one cell, triggers the cell's outcome and waits for the effects."""

    def __init__(self, caller: Caller, cell: Cell) -> None:
        self.caller, self.cell = caller, cell
        self.client, self.worker = caller.client, caller.worker
        self.id = str(uuid.uuid4())
        self.journal = str(caller.folder / self.id)
        Path(self.journal).touch()
        self.followers: dict[str, str] = {}  #: ids of the next chain task and the chord body
        self.problems: list[str] = []
        self.is_sent = False

    def execute(self) -> None:
        self.run_probe("ready")
        # Celery does not renew the database connections of spawned processes.
        if self.cell.backend == "django" and self.cell.pool != "spawn":
            close_idle_database_connections()
        if self.cell.outcome in STOPPED_IN_QUEUE:
            self.client.pause_queue(self.worker.queue)
        self.workflow().apply_async()
        self.is_sent = True
        self.intervene()
        expected = expected_for(self.cell)
        self.wait(lambda: len(self.history()) >= len(expected.history), "the history")
        self.wait(lambda: self.count("errback") >= expected.errbacks, "the errback")
        if expected.state == states.SUCCESS:
            self.wait(lambda: all(map(self.count, self.followers)), "the tasks that follow")
        if self.cell.backend != "none" and expected.state != states.PENDING:
            ids = [self.id, *self.followers.values()]
            self.wait(lambda: all(app.AsyncResult(id).ready() for id in ids), "final states")
        if "body" in self.followers and expected.state != states.PENDING:
            self.wait(lambda: self.history(self.followers["body"]), "the history of the body")
        kept = [LOST_TASKS] if expected.status == "lost" else []
        self.wait(
            lambda: [each.queue for each in self.client.trace_task(self.id)] == kept,
            "the message to be removed or kept",
        )
        # The probe shares the fairness key, so it runs only if the task has released its slot.
        self.run_probe("probe")

    # --- sending --------------------------------------------------------------------------

    def keyed(self, **headers: str) -> dict[str, Any]:
        return {"queue": self.worker.queue, "headers": {"x-key": self.id, **headers}}

    def run_probe(self, event: str) -> None:
        step.apply_async((0, self.journal, event), ignore_result=True, **self.keyed())
        self.wait(lambda: self.count(event) or self.worker.has_exited(), f"the task '{event}'")
        if self.worker.has_exited():
            raise ClusterError("the worker has exited")

    def subject(self) -> Any:
        outcome = self.cell.outcome
        task = TASKS[self.cell.ack].s(self.journal, outcome).set(**self.keyed())
        if outcome == "unknown":
            task = app.signature("unregistered", (self.journal,), **self.keyed())
        elif outcome == "interrupted":
            task = app.signature("resumable", task.args, **self.keyed())
        elif outcome == "merged":
            task.set(**self.keyed(**{"x-deduplication-id": self.id}))
            Path(other_journal := f"{self.journal}-first").touch()
            TASKS[self.cell.ack].apply_async((other_journal, outcome), **task.options)
        elif outcome == "unique":
            task.set(**self.keyed(**{"x-unique-task": self.id}))
        options = {
            "soft_time_limit": {"soft_time_limit": 3},
            "hard_time_limit": {"time_limit": 3},
            "expired": {"expiration": 0.05},
            "expired_prefetched": {"expires": 0.5},
        }
        task.set(task_id=self.id, **options.get(outcome, {}))
        return task.on_error(errback.s(journal=self.journal))

    def follower(self, event: str) -> Any:
        self.followers[event] = id = str(uuid.uuid4())
        return step.s(self.journal, event).set(queue=self.worker.side_queue, task_id=id)

    def workflow(self) -> Any:
        workflow = self.subject()
        if "chain" in self.cell.position:
            workflow |= self.follower("next")
        if "chord" in self.cell.position:
            sibling = step.s(1, self.journal, "sibling").set(queue=self.worker.side_queue)
            workflow = chord([sibling, workflow], self.follower("body"))
        return workflow

    # --- triggering the outcome -----------------------------------------------------------

    def intervene(self) -> None:
        outcome, client, worker = self.cell.outcome, self.client, self.worker
        if outcome in ("terminated", *STOPS_WORKER):
            self.wait(self.is_running, "the task to run")
        match outcome:
            case "expired":
                self.wait(self.history, "the task to expire")
            case "revoked":
                app.control.revoke(self.id)
            case "purged":
                client.purge_queue(worker.queue)
            case "dropped":
                client.set_policy("full", f"^{worker.queue}$", {"max-length": 0}, priority=1)
                self.wait(self.history, "the task to be dropped")
                client.delete_policy("full")
            case "unique":
                Path(other_journal := f"{self.journal}-newest").touch()
                options = self.keyed(**{"x-unique-task": self.id})
                TASKS[self.cell.ack].apply_async((other_journal, outcome), **options)
            case "terminated":
                app.control.revoke(self.id, terminate=True)
            case "warm_shutdown" | "interrupted":
                stops = worker.log().count("Warm shutdown")
                worker.signal(signal.SIGTERM)
                self.wait(lambda: worker.log().count("Warm shutdown") > stops, "the shutdown")
                note(self.journal, "continue")
                self.wait(worker.has_exited, "the worker to exit")
            case "cold_shutdown":
                # Some pools need a second signal, and the threads pool waits for its tasks anyway.
                for _ in range(2):
                    if not worker.has_exited():
                        worker.signal(signal.SIGQUIT)
                        worker.has_exited(SECOND_SIGNAL_S)
        if outcome in STOPPED_IN_QUEUE:
            client.resume_queue(worker.queue)
        elif outcome in STOPS_WORKER:
            worker.kill()
            worker.start()

    def is_running(self) -> bool:
        """Return whether the task has started and, with early ack, the broker has recorded it."""
        if not self.count("run"):
            return False
        if self.cell.ack == "early":
            held = self.client.browse(self.worker.queue, state="checked_out").messages
            return any(each.running and each.task_id == self.id for each in held)
        return True

    # --- observing ------------------------------------------------------------------------

    def wait(self, condition: Callable[[], Any], what: str) -> None:
        eventually(condition, WAIT_S, what)

    def count(self, event: str) -> int:
        return events_in(self.journal).count(event)

    def history(self, task_id: str = "") -> list[str]:
        runs = self.client.tasks.runs(TaskFilter(task_id=task_id or self.id))
        return [run.state for run in sorted(runs, key=lambda run: (run.sent_ms or 0, run.ended_ms))]

    def observations(self) -> dict[str, Any]:
        story = self.command("show", "--timeline")["timeline"]
        observed = {
            "events": {event: self.count(event) for event in ("run", "errback", *self.followers)},
            "history": tuple(self.history()),
            "timeline": [event["text"] for event in story["events"]],
            "interfaces": {
                "task_state": task_state(app, self.id).state,
                "task show": self.command("show")["state"],
                "http": self.over_http()["state"],
                "timeline": story["task"]["state"],
            },
        }
        if "body" in self.followers:
            observed["body history"] = self.history(self.followers["body"])
        if self.cell.backend != "none":
            ids = {"task": self.id, **self.followers}
            observed["results"] = {name: result_of(id) for name, id in ids.items()}
        return observed

    def command(self, name: str, *options: str) -> dict[str, Any]:
        words = [name, self.id, *options, "--json", "--url", SETTINGS["broker_url"]]
        return json.loads(CliRunner().invoke(task_commands, words, catch_exceptions=False).stdout)

    def over_http(self) -> dict[str, Any]:
        with urllib.request.urlopen(f"{self.caller.http_url}/tasks/{self.id}") as response:
            return json.load(response)


def close_idle_database_connections() -> None:
    """Close the worker's database connections, as an idle timeout or a pooler would."""
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute(
            "select pg_terminate_backend(pid) from pg_stat_activity"
            " where backend_type = 'client backend' and pid <> pg_backend_pid()"
        )


def result_of(task_id: str) -> tuple[str, Any]:
    """Return a task's state, with its value or the name of its exception."""
    result = app.AsyncResult(task_id)
    value = result.result
    return result.state, type(value).__name__ if isinstance(value, BaseException) else value


def serve(connection: Any, *arguments: Any) -> None:
    """Run each cell or setup received on a pipe and send back the observations, until EOF."""
    caller = Caller(*arguments)
    try:
        with suppress(EOFError):
            while True:
                request = connection.recv()
                observe = caller.observe if isinstance(request, Cell) else caller.observe_nested
                connection.send(observe(request))
    finally:
        caller.stop_worker()
