"""Tests of the result backend with real workers and real nodes."""

import gc
import os
import socket
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chain, chord, group, states
from celery.exceptions import ChordError, TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from celery.result import AsyncResult, GroupResult

from broker.errors import ConfigError, InvalidArgument
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.results.chord_repair import ChordRepair
from kombu_transport.results.member_states import MemberStates
from tests.kombu_transport.results.support import Request, app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

SOON_S = 20.0


@pytest.fixture(scope="module")
def app(triple: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    """The worker's Celery application, configured to send tasks from this process."""
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        app_on_cluster(triple.url) as app,
    ):
        yield app


@pytest.fixture(scope="module")
def worker(
    triple: Cluster, app: Celery, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Worker]:
    """A two-process worker, shared by the tests that don't kill their worker."""
    folder = tmp_path_factory.mktemp("worker")
    with worker_of(triple.url, folder, app.conf.task_default_queue, concurrency=2) as worker:
        worker.wait_ready()
        yield worker


def backend_of(app: Celery, url: str, **options: Any) -> RaftMQBackend:
    """Return a new backend that doesn't share its client with any other backend."""
    other = Celery("other", broker=url, backend=url, set_as_current=False)
    other.conf.update(options)
    transport = dict(options.get("result_backend_transport_options") or {})
    transport.setdefault("connection_name", uuid.uuid4().hex)
    other.conf.result_backend_transport_options = transport
    return RaftMQBackend(other, url=url)


# --- storing ------------------------------------------------------------------------------


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_results_failures_and_groups_round_trip(
    app: Celery, triple: Cluster, serializer: str, compression: str | None
) -> None:
    backend = backend_of(
        app,
        triple.url,
        result_serializer=serializer,
        result_compression=compression,
        accept_content=["json", "pickle"],
    )
    good, bad, group_id = (uuid.uuid4().hex for _ in range(3))
    backend.mark_as_done(good, {"a": [1, "ü" * 100]})
    assert backend.get_result(good) == {"a": [1, "ü" * 100]}
    assert backend.get_state(good) == states.SUCCESS
    backend.mark_as_failure(bad, tasks.OwnError("why", 7), traceback="the traceback")
    error = backend.get_result(bad)
    assert (type(error), error.args) == (tasks.OwnError, ("why", 7))
    assert backend.get_traceback(bad) == "the traceback"
    results = GroupResult(group_id, [AsyncResult(id, backend, app=app) for id in (good, bad)])
    backend.save_group(group_id, results)
    restored = backend.restore_group(group_id, cache=False)
    assert [one.id for one in restored.results] == [good, bad]
    backend.delete_group(group_id)
    assert backend.restore_group(group_id, cache=False) is None
    backend.client.close()


def test_success_is_never_overwritten(app: Celery) -> None:
    backend, id = app.backend, uuid.uuid4().hex
    stored = []
    error = {states.RETRY: OSError("x"), states.FAILURE: OSError("x"), states.REVOKED: OSError("x")}
    for state in (states.STARTED, states.RETRY, states.FAILURE, states.SUCCESS):
        backend.store_result(id, error.get(state), state)
        stored.append(backend.get_task_meta(id, cache=False)["status"])
    assert stored == [states.STARTED, states.RETRY, states.FAILURE, states.SUCCESS]
    for state in (states.STARTED, states.RETRY, states.FAILURE, states.REVOKED):
        backend.store_result(id, error.get(state), state)
        assert backend.get_task_meta(id, cache=False)["status"] == states.SUCCESS


@pytest.mark.timing
def test_forgotten_and_expired_results_are_removed(app: Celery, triple: Cluster) -> None:
    backend = backend_of(app, triple.url, result_expires=1)
    ids = [uuid.uuid4().hex for _ in range(3)]
    for id in ids:
        backend.mark_as_done(id, 1)
    assert backend.expire(backend.get_key_for_task(ids[2]), 100)
    backend.forget(ids[0])
    assert backend.get_state(ids[0]) == states.PENDING
    eventually(
        lambda: backend.get_task_meta(ids[1], cache=False)["status"] == states.PENDING,
        10,
        "the result to expire",
    )
    assert backend.get_task_meta(ids[2], cache=False)["status"] == states.SUCCESS
    assert backend.incr("counter") == 1
    assert backend.incr("counter") == 2
    backend.client.close()


def test_failure_expires_before_an_earlier_success(app: Celery, triple: Cluster) -> None:
    backend = backend_of(app, triple.url, result_failure_expires=1)
    succeeded, failed = uuid.uuid4().hex, uuid.uuid4().hex
    backend.mark_as_done(succeeded, 1)
    backend.mark_as_failure(failed, ValueError())
    eventually(
        lambda: backend.get_task_meta(failed, cache=False)["status"] == states.PENDING,
        10,
        "the failure to expire",
    )
    assert backend.get_task_meta(succeeded, cache=False)["status"] == states.SUCCESS
    backend.client.close()


@pytest.mark.parametrize(("task_id", "text"), [("x" * 600, "617 bytes"), (7, "of type int")])
def test_invalid_task_id_is_rejected(app: Celery, task_id: Any, text: str) -> None:
    """Storing a result under such an id doesn't raise, so that a worker keeps running."""
    with pytest.raises(InvalidArgument, match=f"task_id is .*{text}"):
        tasks.add.apply_async((1, 1), task_id=task_id)
    result = AsyncResult(task_id, app=app)
    with pytest.raises(InvalidArgument, match="task_id"):
        result.get(timeout=1)
    with pytest.raises(InvalidArgument, match="task_id"):
        result.then(print)
    app.backend.mark_as_done(task_id, 1)
    fine = "an id with 'blanks', \n and 100 umlauts" + "ü" * 100
    app.backend.mark_as_done(fine, 1)
    assert AsyncResult(fine, app=app).get(timeout=SOON_S) == 1


def test_backend_masks_password_in_uri_and_rejects_invalid_options(app: Celery) -> None:
    backend = backend_of(app, "raftmq://me:se%40cret@h1,h2:7000/shop")
    assert backend.as_uri() == "raftmq://me:**@h1:7650/shop;raftmq://h2:7000/shop"
    assert (
        backend.as_uri(include_password=True)
        == "raftmq://me:se%40cret@h1:7650/shop;raftmq://h2:7000/shop"
    )
    both = backend_of(app, "raftmq://h1//;raftmq://h2//")
    assert both.link.address.nodes == ("h1:7650", "h2:7650")
    with pytest.raises(ConfigError, match="request_timeout"):
        backend_of(app, "raftmq://h", result_backend_transport_options={"request_timeout": "x"})
    with pytest.raises(ConfigError, match="port"):
        backend_of(app, "raftmq://h:port")


# --- waiting ------------------------------------------------------------------------------


def test_get_returns_value_or_raises_task_exception(app: Celery, worker: Worker) -> None:
    result = tasks.add.delay(1, 2)
    assert result.get(timeout=SOON_S) == 3
    assert (result.name, result.args) == (tasks.add.name, [1, 2])
    failed = tasks.fail.delay("why")
    with pytest.raises(tasks.OwnError) as caught:
        failed.get(timeout=SOON_S)
    assert caught.value.args == ("why", 7)
    assert "raise OwnError" in failed.traceback
    assert isinstance(failed.get(timeout=SOON_S, propagate=False), tasks.OwnError)


def shortest(call: Callable[[], None]) -> float:
    """Return the shortest of several durations of `call`, in seconds, to filter out noise."""
    took = []
    for _ in range(4):
        began = time.monotonic()
        call()
        took.append(time.monotonic() - began)
    return min(took)


def test_get_honors_timeout(app: Celery, worker: Worker) -> None:
    def wait() -> None:
        with pytest.raises(CeleryTimeoutError):
            app.AsyncResult(uuid.uuid4().hex).get(timeout=0.2)

    assert 0.2 <= shortest(wait) < 0.7


def test_finished_group_returns_immediately(app: Celery) -> None:
    ids = [uuid.uuid4().hex for _ in range(20)]
    for n, id in enumerate(ids):
        app.backend.mark_as_done(id, n)
    app.backend.client.open()

    def wait() -> None:
        results = GroupResult(uuid.uuid4().hex, [app.AsyncResult(id) for id in ids])
        assert results.get(timeout=SOON_S) == list(range(20))

    assert shortest(wait) < 0.4
    met = dict(app.backend.get_many([*ids, "unknown"], max_iterations=1))
    assert sorted(met) == sorted(ids)


def test_get_supports_groups_retries_and_children(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    assert group(tasks.add.s(n, n) for n in range(20))().get(timeout=SOON_S)[7] == 14
    seen: list[Any] = []
    result = tasks.flaky.delay(str(tmp_path / "lines"))
    assert result.get(timeout=SOON_S, on_message=seen.append) == "done"
    assert seen[-1]["status"] == states.SUCCESS
    assert len(lines_of(tmp_path / "lines")) == 2
    parent = tasks.children.delay()
    assert parent.get(timeout=SOON_S) == "parent"
    assert parent.children[0].get(timeout=SOON_S) == [1, 2]


def test_many_threads_share_one_session(app: Celery, worker: Worker) -> None:
    def run(number: int) -> list[int]:
        return [tasks.add.delay(number, n).get(timeout=SOON_S) for n in range(5)]

    before = app.backend.client.session
    with ThreadPoolExecutor(12) as pool:
        assert list(pool.map(run, range(12))) == [[n + i for i in range(5)] for n in range(12)]
    assert app.backend.client.session == before
    # A group sent by one thread can be awaited by two other threads at the same time.
    sent = group(tasks.slow.s(0.3, n) for n in range(4))()
    with ThreadPoolExecutor(2) as pool:
        joined = [pool.submit(sent.get, timeout=SOON_S) for _ in range(2)]
        assert [one.result() for one in joined] == [list(range(4))] * 2


def test_garbage_collected_results_are_unwatched(app: Celery, worker: Worker) -> None:
    backend = app.backend
    gc.collect()  # other tests' results
    # Celery keeps a result whose `get` timed out until its task finishes, so results of other tests
    # may remain.
    kept = dict(backend.result_consumer._watched)
    waiting = [app.AsyncResult(uuid.uuid4().hex) for _ in range(50)]
    for result in waiting:
        result.then(lambda _: None, weak=True)
    with pytest.raises(CeleryTimeoutError):
        GroupResult(uuid.uuid4().hex, waiting).get(timeout=0.1)
    assert len(backend.result_consumer._watched) >= 50
    circle: list[Any] = [waiting]
    circle.append(circle)  # a cycle, so the garbage collector frees them in any thread
    del waiting, result, circle
    gc.collect()
    assert backend.result_consumer._watched == kept
    assert tasks.add.delay(1, 1).get(timeout=SOON_S) == 2
    gc.collect()
    assert len(backend._pending_results.concrete) == len(kept)
    assert not backend._pending_results.weak


def test_chords_that_are_never_awaited_leak_no_results(app: Celery, worker: Worker) -> None:
    backend = app.backend
    gc.collect()  # other tests' results
    kept = dict(backend.result_consumer._watched)
    for _ in range(3):
        chord([tasks.add.s(1, 1), group(tasks.add.s(1, 1), tasks.add.s(1, 1))])(tasks.total.s())
    gc.collect()
    assert backend.result_consumer._watched == kept
    assert len(backend._pending_results.concrete) == len(kept)
    assert not backend._pending_results.weak


def test_timed_out_result_stays_registered_only_if_it_has_callback(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    concrete = app.backend._pending_results.concrete
    gate = tmp_path / "gate"
    slow, called = tasks.hold.delay(str(tmp_path / "lines"), 7, str(gate)), []
    try:
        with pytest.raises(CeleryTimeoutError):
            slow.get(timeout=0.1)
        assert slow.id not in concrete
        slow.then(lambda result: called.append(result.result))
        with pytest.raises(CeleryTimeoutError):
            slow.get(timeout=0.1)
        task_id = slow.id
        del slow
        gc.collect()
        assert task_id in concrete
    finally:
        gate.touch()
    other = AsyncResult(task_id, app=app)
    assert other.get(timeout=SOON_S) == 7
    assert called == [7]
    assert task_id not in concrete


@pytest.mark.timing
def test_get_honors_timeout_when_node_is_unresponsive(app: Celery) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        away = backend_of(
            app,
            f"raftmq://127.0.0.1:{silent.getsockname()[1]}//",
            result_backend_transport_options={"connect_timeout": 30.0},
        )
        began = time.monotonic()
        with pytest.raises(CeleryTimeoutError):
            AsyncResult(uuid.uuid4().hex, app=app, backend=away).get(timeout=1.5)
        assert time.monotonic() - began < 5


def test_forked_child_opens_separate_session(app: Celery, worker: Worker) -> None:
    waiting = tasks.slow.delay(1.0, "for the parent")
    session = app.backend.client.session
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            app.backend.mark_as_done("of the child", 5)
            value = app.AsyncResult("of the child").get(timeout=SOON_S)
            told = f"{value} {app.backend.client.session != session}"
        except BaseException as error:  # noqa: BLE001  for the parent's assertion
            told = repr(error)
        os.write(write, told.encode())
        os._exit(0)
    assert waiting.get(timeout=SOON_S) == "for the parent"
    os.waitpid(child, 0)
    assert os.read(read, 1000) == b"5 True"
    assert app.backend.client.session == session
    os.close(read)
    os.close(write)


def test_task_id_may_be_uuid(app: Celery, worker: Worker) -> None:
    id = uuid.uuid4()
    assert tasks.add.apply_async((1, 2), task_id=id).get(timeout=SOON_S) == 3
    assert app.AsyncResult(str(id)).get(timeout=SOON_S) == 3


# --- chords -------------------------------------------------------------------------------


def test_flat_nested_and_replaced_chords_complete(app: Celery, worker: Worker) -> None:
    grown = chord([tasks.grown.s(5), tasks.add.s(1, 1)], tasks.total.s())()
    one = chord([tasks.add.s(n, n) for n in range(10)], tasks.total.s())()
    inner = group(tasks.add.s(n, 0) for n in range(3))
    nested = chord([tasks.add.s(100, 0), inner], tasks.total.s())()
    deep = chord(
        [chord([tasks.add.s(1, 1), tasks.add.s(2, 2)], tasks.total.s())], tasks.total.s()
    )()
    in_chain = chain(
        tasks.add.s(1, 1),
        group(tasks.add.s(n) for n in range(3)),
        tasks.total.s(),
        tasks.add.s(1000),
    )()
    swapped = chord([tasks.replaced.s(1, 2), tasks.add.s(3, 4)], tasks.total.s())()
    assert one.get(timeout=SOON_S) == 90
    assert grown.get(timeout=SOON_S) == 112
    assert nested.get(timeout=SOON_S) == 103
    assert deep.get(timeout=SOON_S) == 6
    assert in_chain.get(timeout=SOON_S) == 1009
    assert swapped.get(timeout=SOON_S) == 10


def test_resent_chord_runs_body_again_if_part_finishes_before_size_is_set(
    app: Celery, worker: Worker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "lines"
    header = (tasks.add.s(n, n) for n in (1, 2))  # a list is sent only after its size is set
    again = chord(header, tasks.note.si(str(path), "body"))
    key = app.backend.get_key_for_chord(again.freeze().parent.id)
    set_size = app.backend.set_chord_size

    def progress() -> Any:
        return app.backend.ensured(lambda results: results.chord_progress(key))

    def set_size_late(group_id: str, size: int) -> None:
        """Celery sets the size just before it sends the last part."""
        eventually(lambda: (seen := progress()) and seen.count == 1, SOON_S, "the first part")
        set_size(group_id, size)

    monkeypatch.setattr(app.backend, "set_chord_size", set_size_late)
    for times in (1, 2):
        again.apply_async()
        eventually(lambda times=times: len(lines_of(path)) == times, SOON_S, "the body to run")  # type: ignore[misc]
        eventually(lambda: progress().ended, SOON_S, "the chord to end")


def test_resent_chord_does_not_use_the_repairs_of_its_earlier_call(app, worker, tmp_path):
    path = tmp_path / "lines"
    again = chord([tasks.add.s(1, 1), tasks.add.s(1, "a")], tasks.note.si(str(path), "body"))
    header = again.freeze().parent
    key, failing = app.backend.get_key_for_chord(header.id), header.results[1].id
    repair = ChordRepair(app.backend, header.id)

    def send_and_wait():
        again.apply_async()
        eventually(lambda: app.backend.client.results.chord_progress(key).ended, SOON_S, "its end")

    send_and_wait()
    repair.offer(failing, 2, 60.0)
    send_and_wait()
    assert (repair.gap_of(failing), lines_of(path)) == ([1], [])
    app.backend.apply_chord((header.id, header.results), again.body)
    assert repair.gap_of(failing) == []  # a retry would fill it, and be missing from the new call


def test_chord_with_a_generated_header_can_reuse_its_group_id(app, worker):
    key = app.backend.get_key_for_chord(group_id := uuid.uuid4().hex)
    for size in (5, 7):
        header = group((tasks.add.s(n, 0) for n in range(size)), task_id=group_id)
        body = tasks.total.s()
        assert chord(header, body).run(header, body, ()).get(timeout=SOON_S) == sum(range(size))
        eventually(lambda: app.backend.client.results.chord_progress(key).ended, SOON_S, "its end")


def test_chord_parts_run_while_header_is_still_generated(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path = tmp_path / "lines"

    def header() -> Iterator[Any]:
        for number in range(4):
            # Celery reads two items from a generator before it sends the first.
            if number == 3:
                eventually(lambda: lines_of(path), SOON_S, "the first part to run")
            yield chain(tasks.note.si(str(path), number), tasks.add.si(number, 0))

    assert chord(header(), tasks.total.s())().get(timeout=SOON_S) == 6


def test_chord_with_200_parts_completes(app: Celery, worker: Worker) -> None:
    result = chord([tasks.add.s(n, 0) for n in range(200)], tasks.total.s())()
    assert result.get(timeout=60) == sum(range(200))


def test_failed_part_fails_chord_and_calls_errback(
    app: Celery, worker: Worker, tmp_path: Path
) -> None:
    path = tmp_path / "lines"
    body = tasks.total.s().on_error(tasks.note_failure.s(str(path)))
    result = chord([tasks.add.s(1, 1), tasks.fail.s("why"), tasks.add.s(2, 2)], body)()
    with pytest.raises(ChordError, match="OwnError"):
        result.get(timeout=SOON_S, follow_parents=False)
    eventually(lambda: lines_of(path), SOON_S, "the errback to run")
    assert lines_of(path)[0][0] == "ChordError"


def test_chord_get_raises_error_of_failed_part(app: Celery, worker: Worker) -> None:
    """The part's error takes precedence over the ChordError that it causes in the body."""
    header = [tasks.add.s(1, 1), tasks.fail.s("why"), tasks.add.s(2, 2)]
    with pytest.raises(tasks.OwnError, match="why"):
        chord(header, tasks.total.s())().get(timeout=SOON_S)
    good = chord([tasks.add.s(1, 1)], tasks.fail.si("the body"))()
    with pytest.raises(tasks.OwnError, match="the body"):
        good.get(timeout=SOON_S)


def test_duplicate_chord_part_counts_once(app: Celery, worker: Worker, tmp_path: Path) -> None:
    path, id = tmp_path / "lines", uuid.uuid4().hex
    body = tasks.note.si(str(path), "body")
    body.freeze()
    app.backend.set_chord_size(id, 3)
    for index in (0, 0, 1, 1, 0, 2, 2, 1):
        app.backend.on_chord_part_return(Request(id, index, body), states.SUCCESS, index)
    eventually(lambda: lines_of(path), SOON_S, "the body to run")
    assert tasks.add.delay(1, 1).get(timeout=SOON_S) == 2
    assert len(lines_of(path)) == 1


def test_chord_claim_of_dead_worker_is_taken_over(
    app: Celery, worker: Worker, triple: Cluster, tmp_path: Path
) -> None:
    path, id = tmp_path / "lines", uuid.uuid4().hex
    body = tasks.note.si(str(path), "body")
    body.freeze()
    dying = backend_of(app, triple.url, result_backend_transport_options={"session_grace": 1})
    dying._finish = lambda *_: None  # type: ignore[method-assign]  # crashes before sending
    dying.set_chord_size(id, 2)
    for index in (0, 1):
        dying.on_chord_part_return(Request(id, index, body), states.SUCCESS, index)
    dying.client.collect()
    assert not lines_of(path)
    # The broker redelivers the last part to another worker before the session has expired.
    app.backend.on_chord_part_return(Request(id, 1, body), states.SUCCESS, 1)
    eventually(lambda: lines_of(path), SOON_S, "the body to run")


def test_chord_completes_after_worker_dies_in_header(
    app: Celery, triple: Cluster, tmp_path: Path
) -> None:
    path, queue = tmp_path / "lines", f"dies-{uuid.uuid4().hex}"
    header = [tasks.add.s(1, 1).set(queue=queue), tasks.hang_once.s(str(path), 40).set(queue=queue)]
    result = chord(header, tasks.total.s().set(queue=queue))()
    with worker_of(triple.url, tmp_path, queue, name="first", concurrency=2) as first:
        eventually(lambda: lines_of(path), 30, "the part that hangs")
        first.kill()
    with worker_of(triple.url, tmp_path, queue, name="second", pool="threads") as second:
        second.wait_ready()
        assert result.get(timeout=30) == 42
    assert [line[1] for line in lines_of(path)] == ["first", "again"]


def test_revoking_queued_part_fails_chord(app: Celery, triple: Cluster, tmp_path: Path) -> None:
    """The part is revoked while no worker runs. The next worker must not wait for its ETA."""
    path, queue = tmp_path / "lines", f"revoked-{uuid.uuid4().hex}"
    header = [
        tasks.add.s(1, 1).set(queue=queue, countdown=3600),
        tasks.add.s(2, 2).set(queue=queue),
    ]
    errback = tasks.note_failure.s(str(path)).set(queue=queue)
    result = chord(header, tasks.total.s().set(queue=queue).on_error(errback))()
    result.parent[0].revoke()
    with worker_of(triple.url, tmp_path, queue, name="late"):
        with pytest.raises(ChordError, match="revoked"):
            app.AsyncResult(result.id).get(timeout=30)
        eventually(lambda: lines_of(path), SOON_S, "the errback")
        assert result.parent[0].state == states.REVOKED
        eventually(
            lambda: triple.queue(queue).checked_out == 0, SOON_S, "the message to be acknowledged"
        )
    assert triple.queue(queue).ready == 0


def test_get_raises_for_expired_task(app: Celery, triple: Cluster, tmp_path: Path) -> None:
    queue = f"expired-{uuid.uuid4().hex}"
    alone = tasks.add.apply_async((1, 1), expires=0.1, queue=queue)
    part = tasks.add.s(1, 1).set(queue=queue, expires=0.1)
    body = chord([part, tasks.add.s(2, 2).set(queue=queue)])(tasks.total.s().set(queue=queue))
    with worker_of(triple.url, tmp_path, queue, name="late"):
        with pytest.raises(TaskRevokedError, match="expired"):
            alone.get(timeout=30)
        with pytest.raises(ChordError, match="expired"):
            app.AsyncResult(body.id).get(timeout=30)  # bypasses the part's error


def test_group_states_are_read_in_one_request(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "kombu_transport.results.member_states.PREFETCH_TTL_S", 60.0
    )  # a slow read is not repeated
    backend, asked = app.backend, []
    monkeypatch.setattr(backend, "_member_states", MemberStates(backend))  # with its full credit
    gc.collect()  # other tests' results
    results = [app.AsyncResult(uuid.uuid4().hex) for _ in range(30)]
    for result in results:
        backend.add_pending_result(result, weak=True)
    for result in results[:10]:
        backend.mark_as_done(result.id, result.id)
    read = backend.mget
    backend.mget = lambda keys: asked.append(len(list(keys))) or read(keys)
    try:
        assert [one.state for one in results] == [states.SUCCESS] * 10 + [states.PENDING] * 20
        assert [one.result for one in results[:10]] == [one.id for one in results[:10]]
        assert asked == [30]
        backend.mark_as_done(results[-1].id, 1)
        assert sum(one.ready() for one in results) == 11
        assert asked == [30, 20]
    finally:
        backend.mget = read
    assert not backend.result_consumer._watched.keys() & {
        backend.get_key_for_task(one.id) for one in results
    }, "reading a state must not start a watch"


@pytest.mark.parametrize("learns_by", ["waiting", "reading", "polling"])
def test_finished_group_members_are_not_reported_as_pending(app, monkeypatch, learns_by):
    monkeypatch.setattr("kombu_transport.results.member_states.PREFETCH_TTL_S", 60.0)
    body, *members = (app.AsyncResult(uuid.uuid4().hex) for _ in range(4))
    for each in members:
        app.backend.add_pending_result(each, weak=True)
    assert not members[0].ready()
    for each in (*members, body):
        app.backend.mark_as_done(each.id, 1)
    assert {"waiting": body.get, "reading": body.ready, "polling": members[0].ready}[learns_by]()
    assert [each.state for each in reversed(members)] == [states.SUCCESS] * 3


def test_get_with_zero_timeout_returns_a_stored_result(app):
    result = app.AsyncResult(uuid.uuid4().hex)
    with pytest.raises(CeleryTimeoutError):
        result.get(timeout=0)
    app.backend.mark_as_done(result.id, 7)
    assert result.get(timeout=0) == 7
