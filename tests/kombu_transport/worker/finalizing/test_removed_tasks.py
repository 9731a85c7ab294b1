"""Tests that removed, merged, unknown and unreadable tasks reach a final state."""

import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chain, chord
from celery.exceptions import ChordError, InvalidTaskError, NotRegistered, TaskRevokedError
from kombu import Queue

from broker.client import Client
from broker.wire.tasks import TaskFilter
from kombu_transport import task_state
from tests.kombu_transport.lifecycle.support import lose_next_task
from tests.kombu_transport.results.support import app_on_cluster, early_ack_worker
from tests.support import results_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

END_S = 15.0
QUEUE = "removed"


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        app_on_cluster(single.url) as app,
    ):
        yield app


@pytest.fixture
def client(single: Cluster) -> Iterator[Client]:
    with Client(single.url) as client:
        yield client


def use(app: Celery, queue: str) -> None:
    app.conf.task_default_queue = queue
    app.__dict__.pop("amqp", None)


def deduplication_options() -> dict[str, Any]:
    return {"headers": {"x-deduplication-id": uuid.uuid4().hex}}


def runs(client: Client, result: Any) -> list[tuple[str, str]]:
    found = client.tasks.history(TaskFilter(task_id=result.id), within=None).runs
    return [(run.state, run.message) for run in found]


def raised(result: Any, kind: type[BaseException], text: str) -> None:
    error = result.get(timeout=END_S, propagate=False)
    assert isinstance(error, kind) and text in str(error), repr(error)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_queue_deletion_does_not_affect_tasks_of_other_queues(
    single: Cluster, app: Celery, client: Client, tmp_path: Path, pool: str
) -> None:
    path, gate, kept, deleted = tmp_path / "lines", tmp_path / "gate", f"kept-{pool}", f"del-{pool}"

    def sessions() -> set[int]:
        messages = client.browse(kept, "checked_out").messages
        return {each.holder.session for each in messages if each.holder}

    with early_ack_worker(single, tmp_path, app, f"{kept},{deleted}", pool=pool, concurrency=2):
        try:
            first = tasks.hold.apply_async((str(path), 1, str(gate)), queue=kept)
            eventually(lambda: len(lines_of(path)) == 1, END_S, "the first task to start")
            before = sessions()
            for _ in range(2):
                waiting = tasks.add.apply_async((1, 1), queue=deleted, countdown=600)
                client.delete_queue(deleted)
                raised(waiting, TaskRevokedError, "deleted with its queue by")
            assert tasks.add.apply_async((1, 1), queue=deleted).get(END_S) == 2
            tasks.hold.apply_async((str(path), 2, str(gate)), queue=kept)
            eventually(lambda: len(lines_of(path)) == 2, END_S, "the second task to start")
            assert before and sessions() == before
        finally:
            gate.touch()
        assert first.get(END_S) == 1


def test_first_worker_finalizes_tasks_removed_before_it_started(
    single: Cluster, app: Celery, client: Client, tmp_path: Path
) -> None:
    path, queue = tmp_path / "lines", "removed-before"
    use(app, queue)
    told = tasks.note_failure.s(str(path))
    purged = tasks.add.apply_async((1, 1), link_error=told, countdown=600)
    followed = chain(tasks.add.s(1, 1), tasks.add.s(1))()
    joined = chord([tasks.add.s(1, 1), tasks.add.s(2, 2)], tasks.total.s())()
    assert app.control.purge() == 4
    expired = tasks.add.apply_async((1, 1), link_error=told, expiration=0.001)
    deleted, revoked = (tasks.add.apply_async((1, 1), link_error=told) for _ in range(2))
    client.remove_messages(queue, [client.find_tasks([deleted.id])[deleted.id][0].id])
    revoked.revoke()
    once = deduplication_options()
    first = tasks.add.apply_async((20, 22), **once)
    merged = chain(tasks.add.s(0, 0).set(**once), tasks.add.s(1))()

    state = task_state(app, purged.id)
    assert (state.state, state.result_state, state.queue) == ("REVOKED", "PENDING", queue)
    assert state.reason.startswith("purged by guest@")
    state = task_state(app, merged.parent.id)
    assert (state.state, state.reason) == ("MERGED", f"merged into {first.id}")
    eventually(lambda: single.queue(queue).ready == 1, 20, "only the first call")

    with early_ack_worker(single, tmp_path, app, queue, pool="solo") as worker:
        worker.wait_ready()
        ends = [(purged, "purged by"), (expired, "expired"), (deleted, "deleted by")]
        for result, why in [*ends, (revoked, "revoked by")]:
            raised(result, TaskRevokedError, why)
            assert result.state == "REVOKED"
            eventually(lambda r=result: runs(client, r), END_S, "its run")
            assert runs(client, result) == [("revoked", str(result.result))]
        raised(followed, TaskRevokedError, "purged by")
        raised(joined, ChordError, "purged by")
        assert merged.get(timeout=END_S) == 43
        assert runs(client, merged.parent) == [("merged", f"merged into {first.id}")]
        eventually(lambda: len(lines_of(path)) >= len(ends), 20, "calls of link_error")
        assert sorted(line[1] for line in lines_of(path)) == ["deleted", "expired", "purged"]


@pytest.fixture(scope="class")
def running(single: Cluster, app: Celery, tmp_path_factory: Any) -> Iterator[Worker]:
    settings = {"broker_transport_options": {"unknown_task_wait": 0}}
    with early_ack_worker(
        single, tmp_path_factory.mktemp("worker"), app, QUEUE, concurrency=2, configuration=settings
    ) as worker:
        worker.wait_ready()
        yield worker


@pytest.mark.usefixtures("running")
class TestWithAWorker:
    def test_deduplicated_call_waits_for_original_run_and_its_retry(self, tmp_path: Path) -> None:
        path, gate, once, again = (
            tmp_path / "lines",
            tmp_path / "gate",
            deduplication_options(),
            deduplication_options(),
        )
        tasks.hold.apply_async((str(path), 7, str(gate)), **once)
        parts = [tasks.hold.s(str(path), 8, str(gate)).set(**once), tasks.add.s(1, 1)]
        joined = chord(parts, tasks.total.s())()
        _, retried = (tasks.flaky.apply_async((str(tmp_path / "runs"),), **again) for _ in "12")
        assert retried.get(timeout=END_S) == "done"
        assert not joined.ready()
        gate.touch()
        assert joined.get(timeout=END_S) == 9
        assert lines_of(path) == [["7"], ["7"]]

    def test_deduplicated_call_fails_with_error_of_original_task(self, tmp_path: Path) -> None:
        path, once = tmp_path / "lines", deduplication_options()
        tasks.fail.apply_async(("no money",), **once).get(timeout=END_S, propagate=False)
        merged = tasks.fail.apply_async(("?",), link_error=tasks.note_failure.s(str(path)), **once)
        raised(merged, tasks.OwnError, "no money")
        eventually(lambda: len(lines_of(path)) == 1, 20, "a call of link_error")

    def test_deduplicated_call_is_revoked_if_original_task_stored_no_result(
        self, tmp_path: Path
    ) -> None:
        path, once = tmp_path / "lines", deduplication_options()
        tasks.add.apply_async((1, 1), ignore_result=True, **once)
        linked = tasks.note.si(str(path), "continued")
        tasks.add.apply_async((1, 1), ignore_result=True, link=linked, **once)
        wants_it = tasks.add.apply_async((1, 1), **once)
        raised(wants_it, TaskRevokedError, "ended as success but has no stored result")
        eventually(lambda: lines_of(path) == [["continued"]], END_S, "the callback")

    def test_task_dropped_by_full_paused_queue_is_finalized(self, client: Client) -> None:
        client.set_policy("short", f"^{QUEUE}$", {"max-length": 1, "paused": True})
        try:
            dropped, kept = tasks.add.delay(1, 1), tasks.add.delay(2, 2)
            raised(dropped, TaskRevokedError, "dropped by a full queue")
        finally:
            client.delete_policy("short")
        assert kept.get(timeout=END_S) == 4

    def test_expired_dead_letter_is_revoked_but_can_be_redriven(self, client: Client) -> None:
        client.declare_queue("letters")
        dead = {"dead-letter-exchange": "", "dead-letter-routing-key": "letters", "paused": True}
        client.set_policy("dead", f"^{QUEUE}$", dead)
        try:
            late = tasks.add.apply_async((1, 1), expires=0.2)
            slow = tasks.add.apply_async((2, 2), expiration=0.001)
            for result in (late, slow):
                raised(result, TaskRevokedError, "expired, and kept as a dead letter")
        finally:
            client.delete_policy("dead")
        (letter,) = client.find_tasks([slow.id])[slow.id]
        client.move_messages("letters", [letter.id], "", QUEUE)
        eventually(lambda: len(runs(client, slow)) == 2, END_S, "a run")
        assert slow.backend.get_task_meta(slow.id, cache=False)["result"] == 4

    def test_unregistered_task_fails_its_chord(self, app: Celery, tmp_path: Path) -> None:
        path = tmp_path / "lines"
        joined = chord([app.signature("unknown.task"), tasks.add.s(1, 1)], tasks.total.s())()
        alone = app.send_task("unknown.task", link_error=tasks.note_failure.s(str(path)))
        raised(joined, ChordError, "unknown.task")
        raised(alone, NotRegistered, "unknown.task")
        eventually(lambda: [line[0] for line in lines_of(path)] == ["NotRegistered"], 20, "errback")

    def test_undecodable_task_fails(self, app: Celery, client: Client) -> None:
        refused = tasks.add.apply_async((1, 1), serializer="pickle")
        raised(refused, InvalidTaskError, "pickle")
        broken = app.AsyncResult(str(uuid.uuid4()))
        with app.producer_or_acquire() as producer:
            headers = {"task": tasks.add.name, "id": broken.id}
            producer.publish("[", QUEUE, headers=headers, content_type="application/json")
        raised(broken, InvalidTaskError, "cannot read it")
        for result in (refused, broken):
            eventually(
                lambda r=result: [s for s, _ in runs(client, r)] == ["rejected"], 20, "a row"
            )
        parts = [tasks.add.s(1, 1).set(serializer="pickle"), tasks.slow.s(0.5, 1)]
        raised(chord(parts, tasks.total.s())(), ChordError, "InvalidTaskError")

    def test_unregistered_tasks_in_added_queue_are_finalized(
        self, single: Cluster, app: Celery, client: Client
    ) -> None:
        added = Queue("added", routing_key="added")
        lost = app.send_task("unknown.task", queue=added)
        lose_next_task(single.url, "added")
        purged = app.send_task("unknown.task", queue=added, serializer="pickle", countdown=600)
        client.remove_messages("added", [client.find_tasks([purged.id])[purged.id][0].id])
        app.control.add_consumer("added", exchange=QUEUE, routing_key="added", reply=True)
        raised(lost, Exception, "was lost")
        raised(purged, TaskRevokedError, "deleted by")

    def test_worker_finalizes_tasks_of_deleted_queue(self, client: Client) -> None:
        """The worker redeclares the queue."""
        waiting = tasks.add.apply_async((1, 1), countdown=600)
        client.delete_queue(QUEUE)
        raised(waiting, TaskRevokedError, "deleted with its queue by")
