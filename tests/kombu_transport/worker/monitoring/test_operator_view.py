"""Tests what an operator sees and can stop while real workers hold tasks or reconnect."""

import json
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError, WorkerLostError
from celery.result import AsyncResult
from click.testing import CliRunner

from broker.actions.sessions import EndSession
from broker.actions.tasks.list_tasks import ListTasks
from broker.actions.tasks.revoke import RevokeTasks
from broker.cli import cli
from broker.client import Client
from tests.kombu_transport.results.support import app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow


class Scene:
    """A new virtual host, whose tasks run until their gates are opened."""

    def __init__(self, cluster: Cluster, app: Celery, client: Client, url: str, path: Path) -> None:
        self.cluster, self.app, self.client, self.url, self.path = cluster, app, client, url, path

    def worker(self, pool: str = "prefork", *, late: bool, slots: int = 2, **more: Any) -> Worker:
        settings = {"task_acks_late": late, "worker_prefetch_multiplier": 4, **more}
        return worker_of(
            self.url, self.path, "celery", pool=pool, concurrency=slots, configuration=settings
        )

    def hold(self, number: int) -> AsyncResult:
        arguments = (str(self.path / "lines"), number, str(self.path / f"gate{number}"))
        return tasks.hold.apply_async(arguments, queue="celery")

    def release(self, *numbers: int) -> None:
        for number in numbers:
            (self.path / f"gate{number}").touch()

    def started(self) -> set[int]:
        return {int(line[0]) for line in lines_of(self.path / "lines")}

    def is_marked_as_started(self, id: str) -> bool:
        in_flight = self.client.browse("celery", "checked_out", task_id=id).messages
        return any(message.running for message in in_flight)

    def rows(self, state: str, **filters: Any) -> list[tuple[str, str]]:
        page = ListTasks(state=state, **filters).act(self.client)
        return sorted((row.task_id, row.detail) for row in page.tasks)

    def wait_for_rows(self, state: str, *rows: tuple[str, str]) -> None:
        """Wait for exactly these rows, because the states depend on the worker's last report."""
        eventually(lambda: self.rows(state) == sorted(rows), 20, f"the {state} tasks {rows}")

    def command(self, *words: str) -> str:
        done = CliRunner().invoke(cli, [*words, "--url", self.url])
        assert done.exit_code == 0, done.output
        return done.output

    def worker_sessions(self) -> list[int]:
        vhost, sessions = self.client.address.vhost, self.client.inspect("sessions")
        return [s["id"] for s in sessions if s["vhost"] == vhost and "worker" in s["info"]]

    def disconnect_worker(self) -> None:
        (session,) = self.worker_sessions()
        EndSession(id=session).act(self.client)
        eventually(lambda: set(self.worker_sessions()) - {session}, 20, "a new session")

    def lost_warnings(self) -> list[dict[str, Any]]:
        findings = json.loads(self.cluster.node("n1").http("/overview")[1])["findings"]
        vhost = self.client.address.vhost
        lost = (each for each in findings if each["name"] == "RaftMQTasksLost")
        return [each for each in lost if (each.get("about") or {}).get("vhost", vhost) == vhost]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("operator"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def scene(cluster: Cluster, tmp_path: Path) -> Iterator[Scene]:
    url = f"{cluster.url.rstrip('/')}/{uuid.uuid4().hex}"
    with (
        entry_points_installed(tmp_path / "installed"),
        app_on_cluster(url) as app,
        Client(url) as client,
    ):
        yield Scene(cluster, app, client, url, tmp_path)


@pytest.mark.parametrize(
    ("pool", "late"),
    [("prefork", False), ("prefork", True), ("threads", False), ("gevent", True), ("solo", False)],
)
def test_revoked_reserved_task_does_not_run(scene: Scene, pool: str, late: bool) -> None:
    with scene.worker(pool, late=late, slots=1) as worker:
        worker.wait_ready()
        first, revoked, last = map(scene.hold, range(3))
        eventually(lambda: scene.started() and len(scene.rows("queued")) == 2, 20, "a full worker")
        assert "1 in flight" in scene.command("task", "revoke", revoked.id, "--yes")
        scene.wait_for_rows("queued", (revoked.id, "revoked"), (last.id, "reserved"))
        shown = scene.command("task", "show", revoked.id)
        assert "revoked: a revoked task does not start" in shown and "was revoked" in shown
        assert " reserved\n" in scene.command("task", "show", last.id)
        if pool == "prefork":
            inspect = scene.app.control.inspect(limit=1)
            eventually(lambda: inspect.revoked() == {"w1@test": [revoked.id]}, 10, "the ID")
        scene.release(0, 1, 2)
        assert (first.get(timeout=20), last.get(timeout=20)) == (0, 2)
        with pytest.raises(TaskRevokedError):
            revoked.get(timeout=20)
        assert scene.started() == {0, 2}
        eventually(lambda: scene.rows("revoked") == [(revoked.id, "")], 10, "one record")
        assert "Traceback" not in worker.log()


def test_revoked_running_task_is_listed_as_running_and_finishes(scene: Scene) -> None:
    with scene.worker(late=True) as worker:
        worker.wait_ready()
        result = scene.hold(0)
        eventually(scene.started, 20, "a running task")
        scene.client.revoke_tasks([result.id])
        scene.wait_for_rows("running", (result.id, ""))
        scene.release(0)
        assert result.get(timeout=20) == 0


def test_lost_task_warning_clears_on_reconnect_and_selects_only_lost_tasks(scene: Scene) -> None:
    options = {"broker_transport_options": {"crash_limit": 1}}
    with scene.worker(late=False, **options) as worker:
        worker.wait_ready()
        held = scene.hold(0)
        # Before its start mark is stored, the task would be redelivered as if it had not started.
        eventually(lambda: scene.is_marked_as_started(held.id), 20, "the start mark")
        scene.disconnect_worker()
        eventually(lambda: "still running" in worker.log(), 20, "the redelivery")
        eventually(lambda: not scene.lost_warnings(), 10, "the warning to clear")
        assert [each.lost for each in scene.client.tasks.gone_workers()] == [0]
        scene.wait_for_rows("running", (held.id, ""))
        worker.kill()
    with scene.worker(late=True, **options):
        poison = tasks.die.apply_async(queue="celery")
        for result in (held, poison):
            with pytest.raises(WorkerLostError):
                result.get(timeout=30)
        eventually(lambda: len(scene.rows("lost")) == 2, 10, "two records")
        (warning,) = eventually(scene.lost_warnings, 10, "the warning")
        filters = {name: value for name, value in warning["about"].items() if name != "vhost"}
        assert [id for id, _ in scene.rows(**filters)] == [held.id]
        waiting = tasks.add.apply_async((1, 2), queue="celery", countdown=600)
        eventually(lambda: scene.rows("scheduled"), 10, "a scheduled task")
        seen = RevokeTasks(task_ids=(poison.id, waiting.id), dry_run=True).act(scene.client)
        assert (seen.removed, seen.unfinished) == (2, [waiting.id])


def test_runs_from_before_reconnect_are_listed_and_occupy_their_slots(scene: Scene) -> None:
    with scene.worker(late=True) as worker:
        worker.wait_ready()
        results = [scene.hold(number) for number in range(3)]
        eventually(lambda: scene.started() == {0, 1}, 20, "two running tasks")
        scene.client.revoke_tasks([results[0].id])  # its message is dropped with the session
        scene.disconnect_worker()
        reserved = sorted((each.id, "reserved") for each in results[1:])
        running = sorted((each.id, "") for each in results[:2])
        scene.wait_for_rows("queued", *reserved)
        scene.wait_for_rows("running", *running)
        assert scene.rows("running", task="hold", queue="celery") == running
        assert scene.rows("running", task_id=results[0].id) == [(results[0].id, "")]
        assert scene.rows("running", queue="other") == scene.rows("running", task="add") == []
        scene.release(0, 1, 2)
